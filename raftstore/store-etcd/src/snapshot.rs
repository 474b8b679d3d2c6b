//! The source of the data that `Maintenance.Snapshot` streams.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

/// The file format of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotFormat {
    /// etcd's bbolt database format.
    Etcd,
    /// The store's own format, which supports point-in-time restore.
    Native,
}

/// A snapshot that is being streamed to a client.
pub struct SnapshotBlob {
    /// The total size in bytes.
    pub bytes: u64,
    /// The revision at which it was taken.
    pub revision: u64,
    /// The contents, in chunks of any size.
    pub pieces: BoxStream<'static, io::Result<Bytes>>,
}

/// A producer of snapshots for clients.
#[async_trait]
pub trait SnapshotSource: Send + Sync + 'static {
    /// Takes a snapshot. The error message is returned to the client.
    async fn take(&self, format: SnapshotFormat) -> io::Result<SnapshotBlob>;
}
