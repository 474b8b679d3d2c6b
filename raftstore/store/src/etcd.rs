//! Serves a member over the etcd v3 API: gRPC, the JSON gateway, and the health and metrics endpoints.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let dir = tempfile::tempdir()?;
//! use store::Store;
//! use store::etcd::{self, Limits, Listen};
//!
//! let store = Store::builder(dir.path()).start().await?;
//! let listen = Listen { address: "127.0.0.1:0".parse()?, tls: None, metrics_only: false };
//! let server = etcd::serve(&store, vec![listen], Limits::default()).await?;
//!
//! server.shutdown().await;
//! store.shutdown().await;
//! # Ok(()) }
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
pub use store_etcd::{EtcdServer, Limits, Listen, ListenError, TlsSource};
use store_etcd::{Parts, SnapshotBlob, SnapshotFormat, SnapshotSource};
use store_raft::backup::{Backups, write_frames};

use crate::member::Store;

/// The size of the chunks in which a snapshot is streamed, as in etcd.
const CHUNK_BYTES: usize = 32 << 10;

/// Starts an etcd API server for `store`. Shut it down before the store.
///
/// Clients have full access unless the listener requires client certificates or etcd authentication is enabled.
pub async fn serve(store: &Store, listen: Vec<Listen>, limits: Limits) -> Result<EtcdServer, ListenError> {
    let snapshots = Snapshots { backups: store.replica.backups(), data_dir: store.data_dir.clone() };
    let parts = Parts {
        store: store.replica.handle(),
        operations: store.replica.operations(),
        snapshots: Some(Arc::new(snapshots)),
        cluster_id: store.etcd_cluster_id,
        member_id: store.member().id.0,
        peer_scheme: if store.peer_tls { "https" } else { "http" },
        limits,
    };
    EtcdServer::start(parts, listen).await
}

/// Serves `Maintenance.Snapshot`. Snapshots are spooled to a file in the data directory rather than held in memory.
struct Snapshots {
    backups: Arc<dyn Backups>,
    data_dir: PathBuf,
}

#[async_trait]
impl SnapshotSource for Snapshots {
    async fn take(&self, format: SnapshotFormat) -> io::Result<SnapshotBlob> {
        let (view, _pin) = self.backups.view();
        let revision = view.revision().0;
        let file = unlinked_file(&self.data_dir)?;
        let mut out = &file;
        let bytes = match format {
            SnapshotFormat::Etcd => store_backup::etcd::export(&view, out).await.map_err(io::Error::other)?,
            SnapshotFormat::Native => write_frames(&view, &mut out).await?,
        };
        let pieces = chunks(file)?;
        Ok(SnapshotBlob { bytes, revision, pieces })
    }
}

/// Creates a file and unlinks it, so that its space is freed when it is closed.
fn unlinked_file(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!("etcd-snapshot-{:016x}.temporary", rand::random::<u64>()));
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn chunks(mut file: File) -> io::Result<BoxStream<'static, io::Result<Bytes>>> {
    file.rewind()?;
    let chunks = stream::unfold(Some(file), |file| async move {
        let mut file = file?;
        let read = tokio::task::spawn_blocking(move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            let len = file.read(&mut chunk)?;
            chunk.truncate(len);
            Ok((file, chunk))
        });
        match read.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok((_, chunk)) if chunk.is_empty() => None,
            Ok((file, chunk)) => Some((Ok(Bytes::from(chunk)), Some(file))),
            Err(error) => Some((Err(error), None)),
        }
    });
    Ok(chunks.boxed())
}
