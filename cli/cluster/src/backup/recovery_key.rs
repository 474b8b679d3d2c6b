//! The recovery key, an X25519 key pair. The cluster keeps only the public half, so it can write backups whose keys
//! it cannot read.
//!
//! ```text
//! sealed message: recipient (32) | ephemeral public key (32) | AES-256-GCM ciphertext | tag (16)
//! ```

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, ensure};
use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use aws_lc_rs::hmac;
use serde_json::{Value, json};

use crate::{files, systemd};

/// The store key of the cluster's [`Recipient`].
pub const STORE_KEY: &str = "/xebec/recovery-key";
/// The file in the PKI directory that holds the first recipient of a cluster, until a master has stored it.
const FILE: &str = "recovery-key.pub";
const PREFIX: &str = "xebec-recovery-";
/// Where a service leaves the key. It is in memory, so it is on no disk and in no backup.
const SERVICE_FILE: &str = "/run/xebec/recovery-key";

/// Gives the new cluster with the PKI directory `pki` its recovery key, which the caller must show.
pub fn create(pki: &Path) -> Result<RecoveryKey> {
    let key = RecoveryKey::generate();
    key.recipient().write_initial(pki)?;
    Ok(key)
}

/// The private half, which only the operator has.
pub struct RecoveryKey([u8; 32]);

impl fmt::Debug for RecoveryKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RecoveryKey").field(&self.recipient().id()).finish()
    }
}

/// The public half.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient([u8; 32]);

impl RecoveryKey {
    /// Generates a random key.
    pub fn generate() -> RecoveryKey {
        RecoveryKey(rand::random())
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_private_key(&X25519, &self.0).expect("invariant: any 32 bytes are an X25519 key")
    }

    /// Returns the public half.
    pub fn recipient(&self) -> Recipient {
        let public = self.private().compute_public_key().expect("invariant: an X25519 key has a public key");
        Recipient(public.as_ref().try_into().expect("invariant: an X25519 public key has 32 bytes"))
    }

    /// Returns the only message that ever shows the key.
    pub fn announcement(&self) -> String {
        format!(
            "recovery key {}: {PREFIX}{}\nKeep it off the masters and apart from the backups. It is not shown again, \
             and a restore onto new hosts needs it.",
            self.recipient().id(),
            hex::encode(self.0)
        )
    }

    /// Returns the key and its ID for `--output`.
    pub fn to_value(&self) -> Value {
        json!({"id": self.recipient().id(), "key": format!("{PREFIX}{}", hex::encode(self.0))})
    }

    /// Shows the key on standard output, unless that is systemd's journal.
    pub fn show(&self) -> Result<()> {
        if !systemd::is_stdout_journal() {
            return Ok(writeln!(io::stdout(), "{}", self.announcement())?);
        }
        match files::write_secret(Path::new(SERVICE_FILE), (self.announcement() + "\n").as_bytes()) {
            Ok(()) => tracing::warn!(
                path = SERVICE_FILE,
                "move the recovery key off this host before it reboots; a restore onto new hosts needs it"
            ),
            Err(error) => tracing::warn!(
                error = format!("{error:#}"),
                "failed to save the recovery key; run `xebec snapshot new-recovery-key`"
            ),
        }
        Ok(())
    }

    /// Returns the cipher that this key and the owner of `peer` share. `header` makes it specific to one message.
    fn cipher(&self, peer: &[u8], header: &[u8]) -> Result<LessSafeKey> {
        let derive = |shared: &[u8]| {
            let key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, header), shared);
            UnboundKey::new(&AES_256_GCM, key.as_ref()).map(LessSafeKey::new).map_err(drop)
        };
        agreement::agree(&self.private(), UnparsedPublicKey::new(&X25519, peer), (), derive)
            .map_err(|()| anyhow!("invalid X25519 public key"))
    }

    /// Decrypts the result of [`Recipient::seal`].
    pub fn open(&self, sealed: &[u8]) -> Result<Vec<u8>> {
        let damaged = || anyhow!("the keys in the backup are damaged");
        let (expected, own) = (Recipient::of(sealed).ok_or_else(damaged)?, self.recipient());
        ensure!(
            expected == own,
            "the backup is encrypted to recovery key {}, but the key given is {}",
            expected.id(),
            own.id()
        );
        let (header, body) = sealed.split_at_checked(64).ok_or_else(damaged)?;
        let mut body = body.to_vec();
        let opened = self.cipher(&header[32..], header)?.open_in_place(only_nonce(), Aad::empty(), &mut body);
        Ok(opened.map_err(|_| damaged())?.to_vec())
    }
}

/// Each cipher encrypts a single message, so a constant nonce is safe.
fn only_nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}

impl FromStr for RecoveryKey {
    type Err = anyhow::Error;

    /// Finds the key in `text`, which may be the whole announcement.
    fn from_str(text: &str) -> Result<RecoveryKey> {
        let key = text.split_whitespace().find_map(|word| parse_hex(word.strip_prefix(PREFIX)?));
        key.map(RecoveryKey).with_context(|| format!("a recovery key is {PREFIX} and 64 hexadecimal digits"))
    }
}

impl Recipient {
    /// Returns the recipient of a sealed message.
    pub(crate) fn of(sealed: &[u8]) -> Option<Recipient> {
        sealed.first_chunk().copied().map(Recipient)
    }

    /// Returns the short name by which messages refer to the key pair.
    pub fn id(&self) -> String {
        hex::encode(&self.0[..4])
    }

    /// Encrypts `plaintext` so that only the recovery key opens it.
    pub fn seal(&self, plaintext: &[u8]) -> Result<Vec<u8>> {
        let ephemeral = RecoveryKey::generate();
        let (header, mut body) = ([self.0, ephemeral.recipient().0].concat(), plaintext.to_vec());
        let cipher = ephemeral.cipher(&self.0, &header)?;
        cipher
            .seal_in_place_append_tag(only_nonce(), Aad::empty(), &mut body)
            .context("the cipher failed")?;
        Ok([header, body].concat())
    }

    /// Makes this the first recipient of the cluster whose PKI directory is `pki`.
    pub fn write_initial(&self, pki: &Path) -> Result<()> {
        files::write(&pki.join(FILE), format!("{self}\n").as_bytes())
    }

    /// Returns the recipient in effect, given the value of [`STORE_KEY`]. A cluster that an earlier release created
    /// has none.
    pub fn current(stored: Option<&[u8]>, pki: &Path) -> Result<Option<Recipient>> {
        match stored {
            Some(value) => String::from_utf8_lossy(value).parse().map(Some),
            None if pki.join(FILE).exists() => files::read_to_string(&pki.join(FILE))?.parse().map(Some),
            None => Ok(None),
        }
    }
}

impl FromStr for Recipient {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Recipient> {
        parse_hex(text.trim()).map(Recipient).context("the public recovery key must be 64 hexadecimal digits")
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_announced_key_opens_an_unmodified_message() -> Result<()> {
        let key: RecoveryKey = RecoveryKey::generate().announcement().parse()?;
        let sealed = key.recipient().to_string().parse::<Recipient>()?.seal(b"ca.key")?;
        assert_eq!(key.open(&sealed)?, b"ca.key");
        let error = RecoveryKey::generate().open(&sealed).expect_err("another key");
        assert!(error.to_string().contains(&key.recipient().id()), "{error}");
        for index in 0..sealed.len() {
            let mut modified = sealed.clone();
            modified[index] ^= 1;
            assert!(key.open(&modified).is_err() && key.open(&sealed[..index]).is_err(), "byte {index}");
        }
        Ok(())
    }
}
