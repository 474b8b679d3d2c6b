//! Files that the next kubelet reads. The upstream counterpart is `pkg/kubelet/checkpointmanager`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

/// Replaces a file durably. A power cut leaves either its old or its new contents.
pub(crate) fn write(path: &Path, contents: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(contents)?;
    file.sync_data()?;
    fs::rename(temporary, path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()
}

/// A JSON file with state that several tasks change.
pub(crate) struct Checkpoint {
    path: PathBuf,
    /// What this process has last written. The lock orders the writes.
    saved: Arc<Mutex<Vec<u8>>>,
}

impl Checkpoint {
    pub(crate) fn new(path: PathBuf) -> Checkpoint {
        Checkpoint { path, saved: Arc::default() }
    }

    /// Reads the state. An unreadable file counts as a missing one, and is logged with `remedy`.
    pub(crate) fn load<T: Default + DeserializeOwned>(&self, remedy: &str) -> T {
        let read = fs::read(&self.path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(%error, path = ?self.path, "ignoring the checkpoint; {remedy}");
            }
            T::default()
        })
    }

    /// Writes the state, unless it is unchanged. It is taken when all earlier writes have ended.
    pub(crate) async fn save<T: Serialize>(&self, state: impl FnOnce() -> T) -> io::Result<()> {
        let mut saved = self.saved.clone().lock_owned().await;
        let bytes = serde_json::to_vec(&state())?;
        if bytes == *saved {
            return Ok(());
        }
        let path = self.path.clone();
        let replace = move || {
            // After a failure, the file may have either contents.
            saved.clear();
            write(&path, &bytes)?;
            *saved = bytes;
            Ok(())
        };
        tokio::task::spawn_blocking(replace).await?
    }
}
