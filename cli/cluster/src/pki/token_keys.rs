//! The file `service-account.key` in the PKI directory: the private keys of ServiceAccount tokens, in PEM. The first
//! signs, and the others only verify while a rotation is in progress. The counterpart is k3s's `service.key`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use auth::{TokenSigner, private_key_blocks};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde::{Deserialize, Serialize};

use crate::files;

/// Each key adds a signature check to the rejection of a token. Only interrupted rotations leave more than two.
const KEYS_MAX: usize = 8;

/// One step of a rotation. Every master must have taken it before any takes the next. Repeating one has no effect.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Step {
    /// Accepts the tokens of this key, in PEM.
    Trust(String),
    /// Signs with the trusted key that has this ID.
    Sign(String),
    /// Drops all keys but the one with this ID, which must sign.
    Finish(String),
}

/// Returns the path of the file.
pub fn path(pki: &Path) -> PathBuf {
    pki.join("service-account.key")
}

/// Returns a new key in PEM.
pub fn generate() -> Result<String> {
    Ok(KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?.serialize_pem())
}

pub(crate) fn create_if_missing(pki: &Path) -> Result<()> {
    if path(pki).exists() { Ok(()) } else { files::write_secret(&path(pki), generate()?.as_bytes()) }
}

/// Returns the `kid` of each key in `pem`.
pub fn ids(pem: &str) -> Result<Vec<String>> {
    Ok(TokenSigner::from_pem(pem.as_bytes(), auth::ISSUER, Vec::new())?.key_ids())
}

/// Returns the IDs of the keys in `pki`, and the time since they last changed.
pub fn describe(pki: &Path) -> Result<(Vec<String>, Duration)> {
    let ids = ids(&files::read_to_string(&path(pki))?)?;
    // After the clock was set back, the age is unknown.
    Ok((ids, path(pki).metadata()?.modified()?.elapsed().unwrap_or(Duration::ZERO)))
}

/// Takes a step in `pki`.
pub fn apply(pki: &Path, step: &Step) -> Result<()> {
    let saved = files::read_to_string(&path(pki))?;
    let (known, mut keys) = (ids(&saved)?, private_key_blocks(&saved));
    let position = |id: &String| {
        let found = known.iter().position(|known| known == id);
        found.context("this master missed the start of the key rotation; run `xebec certs rotate --service-account` again")
    };
    match step {
        Step::Trust(key) => {
            if !ids(key)?.iter().all(|id| known.contains(id)) {
                keys.extend(private_key_blocks(key));
            }
            ensure!(
                keys.len() <= KEYS_MAX,
                "too many keys; run `xebec certs rotate --service-account --finish` first"
            );
        }
        Step::Sign(id) => keys[..=position(id)?].rotate_right(1),
        Step::Finish(id) => {
            ensure!(
                position(id)? == 0,
                "this master signs with another key; run `xebec certs rotate --service-account` again"
            );
            keys.truncate(1);
        }
    }
    files::write_secret(&path(pki), (keys.join("\n") + "\n").as_bytes())
}
