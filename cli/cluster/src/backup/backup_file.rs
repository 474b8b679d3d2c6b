//! A backup in memory, in any of the formats that Xebec reads.

use std::io::{self, Write};
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use component_base::env;
use futures::stream::{self, StreamExt};
use registry::migration::Layout;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::backup::{Backup, Format, State};

use crate::backup::cluster_keys::ClusterKeys;
use crate::backup::location::Location;
use crate::backup::recovery_key::RecoveryKey;
use crate::backup::sealed::{self, Summary};
use crate::backup::series;
use crate::pki::encryption_keys;

/// How to open a backup.
#[derive(Debug, Default)]
pub struct ReadOptions {
    /// The operator's key. A backup that is encrypted to another one is an error.
    pub recovery_key: Option<RecoveryKey>,
    /// A PKI directory whose root keys are tried if there is no recovery key. It need not exist or be readable.
    pub pki: Option<PathBuf>,
    /// Whether an etcd file may lack its integrity hash.
    pub skip_hash_check: bool,
}

/// The bytes of a backup, and its contents unless it is encrypted to a key that is not at hand.
pub struct BackupFile {
    /// The whole file.
    pub bytes: Bytes,
    /// Its description. Unless [`BackupFile::is_verified`], only the length of the file has been checked against it.
    pub summary: Summary,
    contents: Option<Contents>,
}

/// The verified contents of a backup.
pub struct Contents {
    /// The store's latest state.
    pub backup: Backup,
    /// That state with its history, which etcd's format lacks.
    pub history: Option<State>,
    /// The cluster's keys, if the backup has them and the recovery key was given.
    pub keys: Option<ClusterKeys>,
    /// Whether it was opened by the root keys of a PKI directory with other CAs. It is then the backup of another
    /// cluster, or the CAs were replaced in between.
    pub has_other_cas: bool,
}

impl Contents {
    fn native(state: State, keys: Option<ClusterKeys>) -> Contents {
        Contents { backup: state.latest(), history: Some(state), keys, has_other_cas: false }
    }
}

fn ensure_recipient(id: &str, key: &RecoveryKey) -> Result<()> {
    let given = key.recipient().id();
    ensure!(id == given, "the backup is encrypted to recovery key {id}, but the key given is {given}");
    Ok(())
}

impl BackupFile {
    /// Verifies a backup as far as the keys in `options` allow.
    pub fn parse(bytes: Vec<u8>, options: &ReadOptions) -> Result<BackupFile> {
        ensure!(
            !bytes.starts_with(b"SQLite format 3\0"),
            "this is a SQLite database, not an etcd snapshot; restart k3s with --cluster-init to move it to etcd, \
             then run `k3s etcd-snapshot save`"
        );
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "this is a ZIP archive; unzip it first");
        ensure!(!bytes.starts_with(b"\x1f\x8b"), "this is a gzip file; decompress it first");
        if bytes.starts_with(sealed::MAGIC) {
            return BackupFile::parse_sealed(bytes, options);
        }
        if Format::detect(&bytes) == Format::Etcd {
            let parse = if options.skip_hash_check { Backup::parse_without_hash } else { Backup::parse };
            let contents =
                Contents { backup: parse(&bytes)?, history: None, keys: None, has_other_cas: false };
            return Ok(BackupFile::verified(bytes, contents, None));
        }
        let state = State::parse(&bytes).context("neither an etcd snapshot nor a valid Xebec backup")?;
        Ok(BackupFile::verified(bytes, Contents::native(state, None), None))
    }

    fn parse_sealed(bytes: Vec<u8>, options: &ReadOptions) -> Result<BackupFile> {
        let summary = sealed::summary(&bytes)?;
        let id = summary.as_ref().and_then(|summary| summary.recovery_key.clone());
        if let Some(key) = &options.recovery_key {
            if let Some(id) = &id {
                ensure_recipient(id, key)?;
            }
            let opened = sealed::open(&bytes, std::slice::from_ref(key))?;
            let (state, keys) = opened.context("the recovery key does not open the backup")?;
            let contents = Contents::native(state, Some(keys));
            return Ok(BackupFile::verified(bytes, contents, Some(key.recipient().id())));
        }
        let keyring =
            options.pki.as_deref().and_then(|pki| encryption_keys::load(pki).ok()).unwrap_or_default();
        let candidates: Vec<_> = keyring.roots.iter().map(RecoveryKey::derived_from).collect();
        match sealed::open(&bytes, &candidates)? {
            Some((state, keys)) => {
                let mut contents = Contents::native(state, None);
                if let Some(pki) = &options.pki {
                    contents.has_other_cas = !keys.has_cas_of(pki)?;
                }
                Ok(BackupFile::verified(bytes, contents, id))
            }
            None => {
                let summary =
                    summary.context("this file is encrypted; pass its key with --recovery-key-file")?;
                Ok(BackupFile { bytes: bytes.into(), summary, contents: None })
            }
        }
    }

    fn verified(bytes: Vec<u8>, contents: Contents, recovery_key: Option<String>) -> BackupFile {
        let summary = Summary {
            revision: contents.backup.revision(),
            keys: contents.backup.key_count() as u64,
            leases: contents.backup.lease_count() as u64,
            recovery_key,
        };
        BackupFile { bytes: bytes.into(), summary, contents: Some(contents) }
    }

    /// Reads and verifies a backup.
    pub async fn read(file: &Location, options: &ReadOptions) -> Result<BackupFile> {
        BackupFile::parse(file.read().await?, options).with_context(|| file.to_string())
    }

    /// Like [`BackupFile::read`], but if `location` is a directory, reads its newest scheduled backup.
    pub async fn read_newest(location: &Location, options: &ReadOptions) -> Result<BackupFile> {
        if !location.is_dir().await? {
            return BackupFile::read(location, options).await;
        }
        let names = location.list().await?;
        let newest = series::newest(&names, env::now().as_second().unsigned_abs());
        let file = location
            .join(newest.with_context(|| format!("{location} has no scheduled backup; name a file"))?);
        writeln!(io::stderr(), "using {}", file.to_string().escape_debug())?;
        BackupFile::read(&file, options).await
    }

    /// Returns whether the contents have been read and verified.
    pub fn is_verified(&self) -> bool {
        self.contents.is_some()
    }

    /// Returns which API server wrote the keys, if any.
    pub fn layout(&self) -> Option<Layout> {
        match &self.contents {
            Some(contents) => Layout::detect(contents.backup.key_values()),
            // Only a cluster's backups are encrypted.
            None => Some(Layout::Xebec),
        }
    }

    /// Returns the contents, or an error that names the missing key.
    pub fn into_contents(self) -> Result<Contents> {
        let id = self.summary.recovery_key.unwrap_or_default();
        self.contents.with_context(|| {
            format!(
                "the backup is encrypted; pass recovery key {id} with --recovery-key-file, or choose a --dir whose \
                 `encryption-keys` has the root keys of the backup's cluster"
            )
        })
    }

    /// Writes the backup and returns a summary.
    pub async fn write(&self, file: &Location) -> Result<String> {
        file.write(stream::iter([Ok(self.bytes.clone())]).boxed()).await?;
        let Summary { revision, keys, .. } = self.summary;
        Ok(format!(
            "{file}: revision {revision}, {keys} keys, {} bytes, sha256 {}",
            self.bytes.len(),
            self.sha256()
        ))
    }

    /// Describes the backup, which is kept in `file`, for `--output`.
    pub fn to_value(&self, file: &Location) -> Value {
        json!({
            "file": file.to_string(),
            "format": self.format(),
            "revision": self.summary.revision.0,
            "keys": self.summary.keys,
            "leases": self.summary.leases,
            "bytes": self.bytes.len(),
            "sha256": self.sha256(),
            "recoveryKey": self.summary.recovery_key,
            "verified": self.is_verified(),
        })
    }

    /// Returns the name of the file format, as in `--format`.
    pub fn format(&self) -> &'static str {
        match Format::detect(&self.bytes) {
            Format::Native => "xebec",
            Format::Etcd => "etcd",
        }
    }

    /// Returns the SHA-256 digest of the file in hexadecimal.
    pub fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.bytes))
    }
}
