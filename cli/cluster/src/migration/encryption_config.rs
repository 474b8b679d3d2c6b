//! Decrypts what kube-apiserver encrypted at rest, given its `EncryptionConfiguration`. The upstream counterparts
//! are `encryptionconfig` and `storage/value/encrypt` in `k8s.io/apiserver`.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use apimachinery::json::items;
use aws_lc_rs::aead::{self, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{self, DecryptionContext, PaddedBlockDecryptingKey, UnboundCipherKey};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use crypto_secretbox::aead::Aead;
use crypto_secretbox::{KeyInit, XSalsa20Poly1305};
use serde_json::Value;

use crate::files;

const PREFIX: &str = "k8s:enc:";
/// Returns the plaintext, given the secret, the storage key and the ciphertext.
type Open = fn(&[u8], &[u8], &[u8]) -> Option<Vec<u8>>;
const PROVIDERS: [(&str, Open); 3] =
    [("aescbc", open_cbc), ("aesgcm", open_gcm), ("secretbox", open_secretbox)];

/// The keys of all resources and providers, each with the prefix of the values that it encrypted.
#[derive(Default)]
pub(super) struct EncryptionConfig(Vec<(String, Open, Vec<u8>)>);

impl EncryptionConfig {
    pub(super) fn load(path: &Path) -> Result<EncryptionConfig> {
        let parsed = EncryptionConfig::parse(&files::read_to_string(path)?);
        parsed.with_context(|| format!("invalid --encryption-provider-config {}", path.display()))
    }

    fn parse(text: &str) -> Result<EncryptionConfig> {
        let config: Value = yaml_serde::from_str(text)?;
        ensure!(config["resources"].is_array(), "expected an EncryptionConfiguration with `resources`");
        let mut keys = Vec::new();
        for provider in items(&config["resources"]).iter().flat_map(|resource| items(&resource["providers"]))
        {
            for (name, open) in PROVIDERS {
                for key in items(&provider[name]["keys"]) {
                    let [id, secret] =
                        ["name", "secret"].map(|field| key[field].as_str().unwrap_or_default());
                    let secret = STANDARD
                        .decode(secret.trim())
                        .with_context(|| format!("key {id:?} is not base64"))?;
                    keys.push((format!("{PREFIX}{name}:v1:{id}:"), open, secret));
                }
            }
        }
        Ok(EncryptionConfig(keys))
    }

    /// Returns the plaintext of the value of `key`.
    pub(super) fn decrypt(&self, key: &[u8], value: &Bytes) -> Result<Bytes> {
        let Some(rest) = value.strip_prefix(PREFIX.as_bytes()) else { return Ok(value.clone()) };
        let opened = self.0.iter().find_map(|(prefix, open, secret)| {
            let plain = open(secret, key, value.strip_prefix(prefix.as_bytes())?)?;
            // CBC is not authenticated, so a wrong key can yield valid padding.
            (plain.starts_with(b"k8s\0") || serde_json::from_slice::<Value>(&plain).is_ok()).then_some(plain)
        });
        if let Some(plain) = opened {
            return Ok(plain.into());
        }
        let mut parts = rest.split(|byte| *byte == b':').map(String::from_utf8_lossy);
        let (provider, name) = (parts.next().unwrap_or_default(), parts.nth(1).unwrap_or_default());
        let advice = if provider == "kms" {
            "KMS is not supported; rewrite the objects in the old cluster with another provider"
        } else if self.0.is_empty() {
            "pass kube-apiserver's file with --encryption-provider-config"
        } else {
            "--encryption-provider-config has no key that decrypts it"
        };
        bail!("{} is encrypted with {provider} key {name:?}: {advice}", String::from_utf8_lossy(key))
    }
}

fn open_cbc(secret: &[u8], _key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let algorithm = [&cipher::AES_128, &cipher::AES_192, &cipher::AES_256].into_iter().zip([16, 24, 32]);
    let (algorithm, _) = algorithm.into_iter().find(|(_, length)| *length == secret.len())?;
    let cipher = PaddedBlockDecryptingKey::cbc_pkcs7(UnboundCipherKey::new(algorithm, secret).ok()?).ok()?;
    let (iv, body) = data.split_first_chunk::<16>().filter(|(_, body)| !body.is_empty())?;
    Some(cipher.decrypt(&mut body.to_vec(), DecryptionContext::Iv128((*iv).into())).ok()?.to_vec())
}

fn open_gcm(secret: &[u8], key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let algorithms = [&aead::AES_128_GCM, &aead::AES_192_GCM, &aead::AES_256_GCM];
    let cipher = LessSafeKey::new(algorithms.into_iter().find_map(|aes| UnboundKey::new(aes, secret).ok())?);
    let (nonce, body) = data.split_first_chunk()?;
    let nonce = Nonce::assume_unique_for_key(*nonce);
    Some(cipher.open_in_place(nonce, Aad::from(key), &mut body.to_vec()).ok()?.to_vec())
}

fn open_secretbox(secret: &[u8], _key: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let (nonce, sealed) = data.split_first_chunk::<24>()?;
    XSalsa20Poly1305::new_from_slice(secret).ok()?.decrypt(nonce.into(), sealed).ok()
}
