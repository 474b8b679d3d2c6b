//! Keys and the format of an encrypted value: AES-256-GCM, like upstream's `aesgcm` provider.
//!
//! ```text
//! "xebec:enc:v1:" | root key ID (8) | generation (8) | nonce (12) | ciphertext | tag (16)
//! ```
//!
//! The associated data is everything before the nonce and the storage key, so a value cannot be moved to
//! another Secret.

use std::fmt;
use std::str::FromStr;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::{hmac, rand};
use serde::{Deserialize, Serialize};

/// Plaintext values are JSON objects, so none starts like this.
const MAGIC: &[u8] = b"xebec:enc:v1:";
const HEADER_BYTES: usize = MAGIC.len() + 16;

/// A failure to encrypt or decrypt.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncryptionError {
    /// The root key is not in this master's keyring.
    #[error(
        "Secrets are encrypted with root key {0}, which is missing; add the lines of `encryption-keys` from \
         another master, or from the copy kept with the backup, to that file in this master's PKI directory"
    )]
    MissingKey(RootKeyId),
    /// The value was modified, or moved from another key.
    #[error("failed to decrypt {0}: the value is damaged or belongs to another key")]
    Inauthentic(String),
    /// The keyring is empty.
    #[error("there is no root key for Secrets")]
    NoKeys,
    /// The stored policy is malformed.
    #[error("the encryption policy in the store is invalid")]
    InvalidPolicy,
    /// A root key is malformed.
    #[error("a root key must be 64 hexadecimal digits")]
    InvalidKey,
    /// The cryptographic library failed.
    #[error("the cipher or the random number generator failed")]
    Cipher,
}

/// The fingerprint of a root key. It is not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootKeyId([u8; 8]);

impl fmt::Display for RootKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

/// The name of a data key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataKeyId {
    /// The root key that it is derived from.
    pub root: RootKeyId,
    /// A number that each rotation increases.
    pub generation: u64,
}

impl fmt::Display for DataKeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.root, self.generation)
    }
}

/// A secret from which data keys are derived.
#[derive(Clone)]
pub struct RootKey {
    id: RootKeyId,
    secret: [u8; 32],
}

impl RootKey {
    /// Wraps 32 random bytes.
    pub fn new(secret: [u8; 32]) -> RootKey {
        let mut id = [0; 8];
        id.copy_from_slice(&derive(&secret, b"xebec root key id")[..8]);
        RootKey { id: RootKeyId(id), secret }
    }

    /// Derives a root key from another secret, which it does not reveal.
    pub fn derived_from(secret: &[u8]) -> RootKey {
        RootKey::new(derive(secret, b"xebec root key"))
    }

    /// Returns the secret with which the holders of this key open backups. It does not reveal this key.
    pub fn backup_secret(&self) -> [u8; 32] {
        derive(&self.secret, b"xebec backup key")
    }

    /// Returns the key's fingerprint.
    pub fn id(&self) -> RootKeyId {
        self.id
    }

    /// Returns the secret in the form that [`RootKey::from_str`] parses.
    pub fn to_hex(&self) -> String {
        hex::encode(self.secret)
    }
}

impl FromStr for RootKey {
    type Err = EncryptionError;

    fn from_str(text: &str) -> Result<RootKey, EncryptionError> {
        let mut secret = [0; 32];
        hex::decode_to_slice(text, &mut secret).map_err(|_| EncryptionError::InvalidKey)?;
        Ok(RootKey::new(secret))
    }
}

impl fmt::Debug for RootKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "RootKey({})", self.id)
    }
}

fn derive(secret: &[u8], label: &[u8]) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), label);
    tag.as_ref().try_into().expect("invariant: HMAC-SHA256 has 32 bytes")
}

fn cipher(roots: &[RootKey], id: DataKeyId) -> Result<LessSafeKey, EncryptionError> {
    let root = roots.iter().find(|root| root.id == id.root).ok_or(EncryptionError::MissingKey(id.root))?;
    let secret = derive(&root.secret, &[&b"xebec data key"[..], &id.generation.to_be_bytes()].concat());
    Ok(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &secret).map_err(|_| EncryptionError::Cipher)?))
}

/// Returns the data key of an encrypted value, or `None` for plaintext.
pub(super) fn data_key_of(value: &[u8]) -> Option<DataKeyId> {
    let (root, rest) = value.strip_prefix(MAGIC)?.split_first_chunk()?;
    Some(DataKeyId { root: RootKeyId(*root), generation: u64::from_be_bytes(*rest.first_chunk()?) })
}

/// Encrypts the value of the storage key `key`.
pub(super) fn seal(
    roots: &[RootKey],
    id: DataKeyId,
    key: &[u8],
    plaintext: &[u8],
) -> Result<Vec<u8>, EncryptionError> {
    let mut nonce = [0; NONCE_LEN];
    rand::fill(&mut nonce).map_err(|_| EncryptionError::Cipher)?;
    let header = [MAGIC, &id.root.0, &id.generation.to_be_bytes()].concat();
    let (aad, mut body) = (Aad::from([&header, key].concat()), plaintext.to_vec());
    let tag = cipher(roots, id)?
        .seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), aad, &mut body)
        .map_err(|_| EncryptionError::Cipher)?;
    Ok([&header[..], &nonce, &body, tag.as_ref()].concat())
}

/// Decrypts the value of the storage key `key`.
pub(super) fn open(roots: &[RootKey], key: &[u8], value: &[u8]) -> Result<Vec<u8>, EncryptionError> {
    let inauthentic = || EncryptionError::Inauthentic(String::from_utf8_lossy(key).into_owned());
    let cipher = cipher(roots, data_key_of(value).ok_or_else(inauthentic)?)?;
    let (header, rest) = value.split_at(HEADER_BYTES);
    let (nonce, body) = rest.split_first_chunk().ok_or_else(inauthentic)?;
    let (aad, mut body) = (Aad::from([header, key].concat()), body.to_vec());
    let opened = cipher.open_in_place(Nonce::assume_unique_for_key(*nonce), aad, &mut body);
    let length = opened.map_err(|_| inauthentic())?.len();
    body.truncate(length);
    Ok(body)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_opens_only_unmodified_under_its_own_key() {
        let roots = [RootKey::new([1; 32]), RootKey::new([2; 32])];
        let id = DataKeyId { root: roots[1].id(), generation: 7 };
        let sealed = seal(&roots, id, b"/a", b"password").expect("seals");
        assert_eq!(data_key_of(&sealed), Some(id));
        assert_eq!(open(&roots, b"/a", &sealed), Ok(b"password".to_vec()));
        assert_ne!(seal(&roots, id, b"/a", b"password"), Ok(sealed.clone()), "the nonce is reused");
        assert_eq!(open(&roots, b"/b", &sealed), Err(EncryptionError::Inauthentic("/b".into())));
        assert_eq!(open(&roots[..1], b"/a", &sealed), Err(EncryptionError::MissingKey(id.root)));
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert!(open(&roots, b"/a", &modified).is_err(), "byte {index} is not authenticated");
            assert!(open(&roots, b"/a", &sealed[..index]).is_err(), "truncated to {index}");
        }
    }
}
