//! A verified backup in memory.

use std::io::{self, Write};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use store::backup::{Backup, Format, State};

use crate::backup::location::Location;
use crate::backup::recovery_key::Recipient;
use crate::backup::series;

/// The bytes of a backup and its verified contents.
pub struct BackupFile {
    /// The whole file.
    pub bytes: Bytes,
    /// The store's state in it.
    pub content: Backup,
    /// The cluster's keys, encrypted to the recovery key. Empty if the backup has none.
    pub sealed_keys: Vec<u8>,
}

impl BackupFile {
    /// Verifies a backup. Without `hash_required`, an etcd file may lack its integrity hash.
    pub fn parse(bytes: Vec<u8>, hash_required: bool) -> Result<BackupFile> {
        ensure!(
            !bytes.starts_with(b"SQLite format 3\0"),
            "this is a SQLite database, not an etcd snapshot; restart k3s with --cluster-init to move it to etcd, \
             then run `k3s etcd-snapshot save`"
        );
        ensure!(!bytes.starts_with(b"PK\x03\x04"), "this is a ZIP archive; unzip it first");
        ensure!(!bytes.starts_with(b"\x1f\x8b"), "this is a gzip file; decompress it first");
        let (content, sealed_keys) = match Format::detect(&bytes) {
            Format::Native => State::parse_with_attachment(&bytes)
                .map(|(state, keys)| (state.latest(), keys))
                .context("neither an etcd snapshot nor a valid Xebec backup")?,
            Format::Etcd if hash_required => (Backup::parse(&bytes)?, Vec::new()),
            Format::Etcd => (Backup::parse_without_hash(&bytes)?, Vec::new()),
        };
        Ok(BackupFile { bytes: bytes.into(), content, sealed_keys })
    }

    /// Reads and verifies a backup.
    pub async fn read(file: &Location, hash_required: bool) -> Result<BackupFile> {
        BackupFile::parse(file.read().await?, hash_required).with_context(|| file.to_string())
    }

    /// Like [`BackupFile::read`], but if `location` is a directory, reads its newest scheduled backup.
    pub async fn read_newest(location: &Location, hash_required: bool) -> Result<BackupFile> {
        if !location.is_dir().await? {
            return BackupFile::read(location, hash_required).await;
        }
        let newest = location.list().await?.into_iter().rfind(|name| series::parse_name(name).is_some());
        let file = location
            .join(&newest.with_context(|| format!("{location} has no scheduled backup; name a file"))?);
        writeln!(io::stderr(), "using {file}")?;
        BackupFile::read(&file, hash_required).await
    }

    /// Writes the backup and returns a summary.
    pub async fn write(&self, file: &Location) -> Result<String> {
        file.write(stream::iter([Ok(self.bytes.clone())]).boxed()).await?;
        Ok(format!(
            "{file}: revision {}, {} keys, {} bytes, sha256 {}",
            self.content.revision(),
            self.content.key_count(),
            self.bytes.len(),
            self.sha256()
        ))
    }

    /// Describes the backup, which is kept in `file`, for `--output`.
    pub fn to_value(&self, file: &Location) -> Value {
        json!({
            "file": file.to_string(),
            "format": self.format(),
            "revision": self.content.revision().0,
            "keys": self.content.key_count(),
            "leases": self.content.lease_count(),
            "bytes": self.bytes.len(),
            "sha256": self.sha256(),
            "recoveryKey": self.recovery_key(),
        })
    }

    /// Returns the name of the file format, as in `--format`.
    pub fn format(&self) -> &'static str {
        match store::backup::Format::detect(&self.bytes) {
            store::backup::Format::Native => "xebec",
            store::backup::Format::Etcd => "etcd",
        }
    }

    /// Returns the ID of the recovery key that opens the backup's keys.
    pub fn recovery_key(&self) -> Option<String> {
        Recipient::of(&self.sealed_keys).map(|recipient| recipient.id())
    }

    /// Returns the SHA-256 digest of the file in hexadecimal.
    pub fn sha256(&self) -> String {
        hex::encode(Sha256::digest(&self.bytes))
    }
}
