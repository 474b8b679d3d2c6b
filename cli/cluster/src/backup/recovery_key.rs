//! The recovery key, an X25519 identity of the age format. The cluster keeps only the public half.

use std::fmt;
use std::io::{self, Write};
use std::path::Path;
use std::str::FromStr;

use age_core::primitives::{bech32_decode, bech32_encode};
use anyhow::{Context, Result, ensure};
use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey, X25519};
use bech32::Hrp;
use registry::encryption::RootKey;
use serde_json::{Value, json};

use crate::{files, systemd};

/// The store key of the cluster's [`Recipient`].
pub const STORE_KEY: &str = "/xebec/recovery-key";
/// The file in the PKI directory that holds the first recipient of a cluster, until a master has stored it.
const FILE: &str = "recovery-key.pub";
/// The Bech32 prefixes of the two halves, as `age-keygen` writes them.
const IDENTITY_PREFIX: Hrp = Hrp::parse_unchecked("age-secret-key-");
const RECIPIENT_PREFIX: Hrp = Hrp::parse_unchecked("age");
/// Where a service leaves the key. It is in memory, so it is on no disk and in no backup.
pub const SERVICE_FILE: &str = "/run/xebec/recovery-key";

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

/// The public half. It is stored and sent in hexadecimal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{}", hex::encode(_0))]
pub struct Recipient(pub(super) [u8; 32]);

impl RecoveryKey {
    /// Generates a random key.
    pub fn generate() -> RecoveryKey {
        RecoveryKey(rand::random())
    }

    /// Returns the key with which the masters that have `root` open backups.
    pub(super) fn derived_from(root: &RootKey) -> RecoveryKey {
        RecoveryKey(root.backup_secret())
    }

    fn encode(&self) -> String {
        bech32_encode(IDENTITY_PREFIX, &self.0).to_uppercase()
    }

    pub(super) fn to_age(&self) -> age::x25519::Identity {
        self.encode().parse().expect("invariant: any 32 bytes are an age identity")
    }

    fn private(&self) -> PrivateKey {
        PrivateKey::from_private_key(&X25519, &self.0).expect("invariant: any 32 bytes are an X25519 key")
    }

    /// Returns the public half.
    pub fn recipient(&self) -> Recipient {
        let public = self.private().compute_public_key().expect("invariant: an X25519 key has a public key");
        Recipient(public.as_ref().try_into().expect("invariant: an X25519 public key has 32 bytes"))
    }

    /// Returns the only message that ever shows the key. It is a valid identity file for `age -i`.
    pub fn announcement(&self) -> String {
        format!(
            "# recovery key {} (public key {})\n# Keep it off the masters and apart from the backups. It is not shown \
             again, and a restore onto new hosts needs it.\n{}",
            self.recipient().id(),
            self.recipient().to_age(),
            self.encode()
        )
    }

    /// Returns the key and its ID for `--output`.
    pub fn to_value(&self) -> Value {
        json!({"id": self.recipient().id(), "key": self.encode()})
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

    /// Returns the secret that this key shares with the owner of the public key `peer`, unless that is invalid.
    fn agree(&self, peer: &[u8]) -> Option<Vec<u8>> {
        let peer = UnparsedPublicKey::new(&X25519, peer);
        agreement::agree(&self.private(), peer, (), |shared| Ok(shared.to_vec())).ok()
    }
}

fn parse_bech32(prefix: Hrp, text: &str) -> Option<[u8; 32]> {
    let check_prefix = |found| if found == prefix { Ok(()) } else { Err(()) };
    let key = bech32_decode(text, drop, check_prefix, |_, bytes| Ok(bytes.collect::<Vec<u8>>()));
    key.ok()?.try_into().ok()
}

fn parse_hex(text: &str) -> Option<[u8; 32]> {
    hex::decode(text).ok()?.try_into().ok()
}

impl FromStr for RecoveryKey {
    type Err = anyhow::Error;

    /// Finds the key in `text`, which may be the whole announcement.
    fn from_str(text: &str) -> Result<RecoveryKey> {
        let key = text.split_whitespace().find_map(|word| parse_bech32(IDENTITY_PREFIX, word));
        key.map(RecoveryKey).context("expected AGE-SECRET-KEY-1 and 58 more characters (X25519)")
    }
}

impl Recipient {
    /// Returns the short name by which messages refer to the key pair.
    pub fn id(&self) -> String {
        hex::encode(&self.0[..4])
    }

    #[expect(deprecated, reason = "the recovery keys of existing clusters are X25519 keys")]
    pub(super) fn to_age(self) -> age::x25519::Recipient {
        bech32_encode(RECIPIENT_PREFIX, &self.0)
            .parse()
            .expect("invariant: any 32 bytes are an age recipient")
    }

    /// Makes this the first recipient of the cluster whose PKI directory is `pki`.
    pub fn write_initial(&self, pki: &Path) -> Result<()> {
        files::write(&pki.join(FILE), format!("{self}\n").as_bytes())
    }

    /// Returns the recipient in effect, given the value of [`STORE_KEY`].
    pub fn current(stored: Option<&[u8]>, pki: &Path) -> Result<Recipient> {
        match stored {
            Some(value) => String::from_utf8_lossy(value).parse(),
            None => files::read_to_string(&pki.join(FILE))
                .context("the cluster has no recovery key; run `xebec snapshot new-recovery-key`")?
                .parse(),
        }
    }
}

impl FromStr for Recipient {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Recipient> {
        let key = parse_hex(text.trim()).or_else(|| parse_bech32(RECIPIENT_PREFIX, text.trim()));
        let key =
            key.context("the public recovery key must be an X25519 age recipient or 64 hexadecimal digits")?;
        // Anyone could decrypt what is encrypted to a point of low order, and the `age` crate panics on one.
        ensure!(RecoveryKey([1; 32]).agree(&key).is_some(), "invalid X25519 public key");
        Ok(Recipient(key))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_of_a_key_is_the_same_age_identity() -> Result<()> {
        let key = RecoveryKey::generate();
        let recipient = key.recipient();
        assert_eq!(key.to_age().to_public(), recipient.to_age());
        assert_eq!(key.announcement().parse::<RecoveryKey>()?.recipient(), recipient);
        for text in [recipient.to_string(), recipient.to_age().to_string()] {
            assert_eq!(text.parse::<Recipient>()?, recipient);
            assert!(text.parse::<RecoveryKey>().is_err());
        }
        assert!("0".repeat(64).parse::<Recipient>().is_err(), "a point of low order");
        Ok(())
    }

    #[test]
    fn post_quantum_keys_are_refused() {
        let identity = bech32_encode(Hrp::parse_unchecked("age-secret-key-pq-"), &[1; 32]).to_uppercase();
        let error = identity.parse::<RecoveryKey>().expect_err("not an X25519 identity");
        assert!(error.to_string().contains("X25519"), "{error}");
        let recipient = bech32_encode(Hrp::parse_unchecked("age1pq"), &[1; 1216]);
        let error = recipient.parse::<Recipient>().expect_err("not an X25519 recipient");
        assert!(error.to_string().contains("X25519"), "{error}");
    }
}
