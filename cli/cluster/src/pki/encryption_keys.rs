//! The file `encryption-keys` in the PKI directory: the root keys for Secrets at rest, one per line, oldest
//! first. The upstream counterpart is the `EncryptionConfiguration` file.

use std::path::Path;

use anyhow::{Context, Result};
use registry::encryption::{Keyring, RootKey};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use crate::files;

const FILE: &str = "encryption-keys";

/// Returns a new random root key.
pub fn generate() -> RootKey {
    RootKey::new(rand::random())
}

/// Returns whether the key file exists.
pub(crate) fn exist(pki: &Path) -> bool {
    pki.join(FILE).exists()
}

/// Loads the root keys. The masters of a cluster that starts from existing CAs cannot agree on a random key, so
/// every keyring has one that is derived from the peer CA's key, which they all have.
pub fn load(pki: &Path) -> Result<Keyring> {
    let path = pki.join("peer-ca.key");
    keyring(read(pki)?, &files::read_to_string(&path)?).with_context(|| path.display().to_string())
}

/// Like [`load`], for a PKI directory whose files `text` returns by name.
pub fn load_from<'a>(text: impl Fn(&str) -> Option<&'a str>) -> Result<Keyring> {
    keyring(parse(text(FILE).unwrap_or_default())?, text("peer-ca.key").context("peer-ca.key is missing")?)
}

fn keyring(mut roots: Vec<RootKey>, peer_ca_key: &str) -> Result<Keyring> {
    let peer_ca = PrivateKeyDer::from_pem_slice(peer_ca_key.as_bytes()).context("not a PEM private key")?;
    let derived = RootKey::derived_from(peer_ca.secret_der());
    if roots.iter().all(|root| root.id() != derived.id()) {
        roots.push(derived);
    }
    Ok(Keyring { roots })
}

/// Saves the key that is derived from the peer CA's, before that CA is replaced.
pub(crate) fn keep_derived(pki: &Path) -> Result<()> {
    load(pki)?.roots.into_iter().try_for_each(|root| add(pki, root))
}

/// Durably appends `key` to the file unless it is there already.
pub fn add(pki: &Path, key: RootKey) -> Result<()> {
    // The oldest key is in effect until a policy is stored, so a derived key that is in use must stay first.
    let is_derived = !exist(pki) && pki.join("peer-ca.key").exists();
    let mut keys = if is_derived { load(pki)?.roots } else { read(pki)? };
    if keys.iter().all(|known| known.id() != key.id()) {
        keys.push(key);
    } else if !is_derived {
        return Ok(());
    }
    let text: String = keys.iter().map(|key| format!("{} # {}\n", key.to_hex(), key.id())).collect();
    files::write_secret(&pki.join(FILE), text.as_bytes())
}

fn read(pki: &Path) -> Result<Vec<RootKey>> {
    let path = pki.join(FILE);
    if !path.try_exists().with_context(|| format!("failed to read {}", path.display()))? {
        return Ok(Vec::new());
    }
    parse(&files::read_to_string(&path)?).with_context(|| path.display().to_string())
}

fn parse(text: &str) -> Result<Vec<RootKey>> {
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default().trim()).zip(1..);
    lines
        .filter(|(line, _)| !line.is_empty())
        .map(|(line, number)| line.parse().with_context(|| format!("line {number}")))
        .collect()
}
