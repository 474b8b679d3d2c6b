//! Backups of the store of this process, for those who ask it: a master's administrator, and etcd's
//! clients.

use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use apimachinery::ApiError;
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use serde_json::{Value, json};
use store_etcd::{SnapshotBlob, SnapshotFormat, SnapshotSource};
use store_raft::backup::{self, Backups};

/// The path of a master's endpoint: a POST has a snapshot written to its data folder.
pub(crate) const SNAPSHOT_PATH: &str = "/xebec/v1/snapshot";
/// How many bytes a client gets at a time, as etcd has it.
const PIECE_BYTES: usize = 32 << 10;

/// Answers at [`SNAPSHOT_PATH`].
pub(crate) struct SnapshotHandler {
    pub(crate) backups: Arc<dyn Backups>,
}

impl ExtensionHandler for SnapshotHandler {
    fn handle(&self, _body: &[u8]) -> Result<Value, ApiError> {
        Ok(json!({"covers": self.backups.request_snapshot().0}))
    }
}

/// Makes snapshots for clients, through a file in the data folder.
pub(crate) struct EtcdSnapshots {
    pub(crate) backups: Arc<dyn Backups>,
    pub(crate) folder: PathBuf,
}

#[async_trait]
impl SnapshotSource for EtcdSnapshots {
    async fn take(&self, form: SnapshotFormat) -> Result<SnapshotBlob, String> {
        let (view, _pin) = self.backups.view();
        let revision = view.revision().0;
        let file = unnamed(&self.folder).map_err(|error| error.to_string())?;
        let mut written = &file;
        let bytes = match form {
            SnapshotFormat::Etcd => {
                store_backup::etcd::export(&view, written).await.map_err(|error| error.to_string())
            }
            SnapshotFormat::Native => {
                backup::write_frames(&view, &mut written).await.map_err(|error| error.to_string())
            }
        };
        let bytes = bytes?;
        let pieces = pieces(file).map_err(|error| error.to_string())?;
        Ok(SnapshotBlob { bytes, revision, pieces })
    }
}

/// A file that is gone when nobody has it open any more.
fn unnamed(folder: &Path) -> io::Result<File> {
    let path = folder.join(format!("etcd-snapshot-{:016x}.temporary", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn pieces(mut file: File) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    file.seek(SeekFrom::Start(0))?;
    let pieces = stream::unfold(Some(file), |file| async move {
        let mut file = file?;
        let read = tokio::task::spawn_blocking(move || {
            let mut piece = vec![0; PIECE_BYTES];
            let read = file.read(&mut piece)?;
            piece.truncate(read);
            Ok((file, piece))
        });
        match read.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok((_, piece)) if piece.is_empty() => None,
            Ok((file, piece)) => Some((Ok(Bytes::from(piece)), Some(file))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(pieces.boxed())
}
