//! A file or directory of backups, on this host or in S3-compatible storage.

use std::io;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};
use object_store::{ObjectStore, ObjectStoreExt};
use tokio::fs;
use tokio::io::AsyncWriteExt;

use crate::backup::s3;

/// The amount written between two syncs. One large sync would stall the WAL on the same disk.
const SYNC_BYTES: usize = 4 << 20;
/// The start of the name of a file that is being written.
const PARTIAL: &str = ".xebec-partial-";
/// The time without a write after which such a file is taken to be left by a killed process.
const ABANDONED_AFTER: Duration = Duration::from_secs(3600);

/// A local path, or `s3://BUCKET/KEY`.
#[derive(Clone, Debug, derive_more::Display)]
pub enum Location {
    /// A path on this host.
    #[display("{}", _0.display())]
    Local(PathBuf),
    /// An object or a prefix in S3.
    #[display("s3://{bucket}/{key}")]
    S3 {
        /// The bucket's name.
        bucket: String,
        /// The key within the bucket.
        key: object_store::path::Path,
    },
}

impl FromStr for Location {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Location> {
        let Some((scheme, rest)) = text.split_once("://") else { return Ok(Location::Local(text.into())) };
        let (bucket, key) = rest.split_once('/').unwrap_or((rest, ""));
        ensure!(scheme == "s3" && !bucket.is_empty(), "expected a local path or s3://BUCKET/PATH");
        Ok(Location::S3 { bucket: bucket.to_owned(), key: object_store::path::Path::parse(key)? })
    }
}

/// Creates a client. Loading the system's CAs reads many files.
async fn client(bucket: &str) -> Result<Arc<dyn ObjectStore>> {
    let bucket = bucket.to_owned();
    tokio::task::spawn_blocking(move || s3::client(&bucket)).await?
}

impl Location {
    /// Returns the location of a file in this directory.
    pub fn join(&self, name: &str) -> Location {
        match self {
            Location::Local(path) => Location::Local(path.join(name)),
            Location::S3 { bucket, key } => {
                Location::S3 { bucket: bucket.clone(), key: key.clone().join(name) }
            }
        }
    }

    /// Returns whether this is a directory, or a prefix with backups below it.
    pub(crate) async fn is_dir(&self) -> Result<bool> {
        match self {
            Location::Local(path) => Ok(path.is_dir()),
            Location::S3 { key, .. } => Ok(key.as_ref().is_empty() || !self.list().await?.is_empty()),
        }
    }

    /// Lists the backups in this directory by name, which puts scheduled ones in chronological order.
    pub fn list(&self) -> BoxFuture<'_, Result<Vec<String>>> {
        Box::pin(async move {
            let listed = async {
                let mut names = Vec::new();
                match self {
                    Location::Local(path) => {
                        let mut entries = fs::read_dir(path).await?;
                        while let Some(entry) = entries.next_entry().await? {
                            names.extend(entry.file_name().into_string());
                        }
                    }
                    Location::S3 { bucket, key } => {
                        let found = client(bucket).await?.list_with_delimiter(Some(key)).await;
                        let objects = found.map_err(s3::explain)?.objects;
                        names.extend(
                            objects.iter().filter_map(|found| found.location.filename()).map(str::to_owned),
                        );
                    }
                }
                anyhow::Ok(names)
            };
            let mut names = listed.await.with_context(|| format!("failed to list {self}"))?;
            names.retain(|name| {
                // The directory `.xebec` has no extension.
                let extension =
                    std::path::Path::new(name).extension().and_then(|extension| extension.to_str());
                matches!(extension, Some("snapshot" | "xebec" | "db"))
            });
            names.sort();
            Ok(names)
        })
    }

    /// Reads the whole file.
    pub fn read(&self) -> BoxFuture<'_, Result<Vec<u8>>> {
        Box::pin(async move {
            let read = async {
                match self {
                    Location::Local(path) => anyhow::Ok(fs::read(path).await?),
                    Location::S3 { bucket, key } => {
                        let object = client(bucket).await?.get(key).await.map_err(s3::explain)?;
                        Ok(object.bytes().await.map_err(s3::explain)?.into())
                    }
                }
            };
            read.await.with_context(|| format!("failed to read {self}"))
        })
    }

    /// Writes the file atomically. A local file is readable only by its owner.
    pub fn write(&self, chunks: BoxStream<'static, io::Result<Bytes>>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let written = async {
                match self {
                    Location::Local(path) => Ok(write_file(&std::path::absolute(path)?, chunks).await?),
                    Location::S3 { bucket, key } => {
                        s3::upload(&*client(bucket).await?, key, chunks.fuse().boxed()).await
                    }
                }
            };
            written.await.with_context(|| format!("failed to write {self}"))
        })
    }

    /// Deletes the file.
    pub fn delete(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let deleted = async {
                match self {
                    Location::Local(path) => match fs::remove_file(path).await {
                        // Another master that shares the directory was first.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                        removed => Ok(removed?),
                    },
                    Location::S3 { bucket, key } => {
                        client(bucket).await?.delete(key).await.map_err(s3::explain)
                    }
                }
            };
            deleted.await.with_context(|| format!("failed to delete {self}"))
        })
    }
}

async fn write_file(path: &Path, mut chunks: BoxStream<'static, io::Result<Bytes>>) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::IsADirectory)?;
    fs::create_dir_all(dir).await?;
    // The file is removed if this future fails or is dropped.
    let (file, temporary) = tempfile::Builder::new().prefix(PARTIAL).tempfile_in(dir)?.into_parts();
    let (mut file, mut unsynced) = (fs::File::from_std(file), 0);
    while let Some(chunk) = chunks.try_next().await? {
        for piece in chunk.chunks(SYNC_BYTES) {
            file.write_all(piece).await?;
            unsynced += piece.len();
            if unsynced >= SYNC_BYTES {
                file.flush().await?;
                file.sync_data().await?;
                unsynced = 0;
            }
        }
    }
    file.flush().await?;
    file.sync_all().await?;
    temporary.persist(path)?;
    fs::File::open(dir).await?.sync_all().await?;
    remove_abandoned(dir).await
}

async fn remove_abandoned(dir: &Path) -> io::Result<()> {
    let mut entries = fs::read_dir(dir).await?;
    while let Some(entry) = entries.next_entry().await? {
        if entry.file_name().to_string_lossy().starts_with(PARTIAL)
            && let Ok(modified) = entry.metadata().await.and_then(|metadata| metadata.modified())
            && modified.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)
        {
            // A failure does not affect this backup, and the next one tries again.
            let _ = fs::remove_file(entry.path()).await;
        }
    }
    Ok(())
}
