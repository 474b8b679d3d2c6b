//! Reads the cluster's keys from a backup of release 0.2.0, which is a plain snapshot with this attachment:
//!
//! ```text
//! recipient (32) | ephemeral X25519 public key (32) | AES-256-GCM ciphertext | tag (16)
//! ```
//!
//! The cipher's key is the HMAC-SHA256 of the shared secret under the first 64 bytes, and its nonce is zero. The
//! plaintext is a JSON object that maps paths to contents in base64.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context, Result};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::backup::cluster_keys::ClusterKeys;
use crate::backup::recovery_key::{Recipient, RecoveryKey};

/// Returns the ID of the recovery key that opens `attachment`, or `None` if it is empty.
pub(super) fn recovery_key(attachment: &[u8]) -> Option<String> {
    attachment.first_chunk().map(|public| Recipient(*public).id())
}

pub(super) fn open(attachment: &[u8], key: &RecoveryKey) -> Result<ClusterKeys> {
    let plaintext = decrypt(attachment, key).context("the keys in the backup are damaged")?;
    let encoded: BTreeMap<PathBuf, String> = serde_json::from_slice(&plaintext)?;
    let files = encoded.into_iter().map(|(path, text)| Ok((path, STANDARD.decode(text)?)));
    ClusterKeys::new(files.collect::<Result<_>>()?)
}

fn decrypt(attachment: &[u8], key: &RecoveryKey) -> Option<Vec<u8>> {
    let (header, body) = attachment.split_at_checked(64)?;
    let secret = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, header), &key.agree(&header[32..])?);
    let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, secret.as_ref()).ok()?);
    let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
    Some(cipher.open_in_place(nonce, Aad::empty(), &mut body.to_vec()).ok()?.to_vec())
}
