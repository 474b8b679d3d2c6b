//! Where `Maintenance.Snapshot` gets its bytes.

use std::io;

use async_trait::async_trait;
use bytes::Bytes;
use futures::stream::BoxStream;

/// The form of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotFormat {
    /// As etcd has it on disk.
    Etcd,
    /// As members of the store have it, with which one can go back to any moment of its history.
    Native,
}

/// A snapshot on its way to a client.
pub struct SnapshotBlob {
    /// How many bytes it has.
    pub bytes: u64,
    /// The revision it was taken at.
    pub revision: u64,
    /// The bytes, in pieces of any size.
    pub pieces: BoxStream<'static, io::Result<Bytes>>,
}

/// Makes snapshots for clients.
#[async_trait]
pub trait SnapshotSource: Send + Sync + 'static {
    /// Takes one now. The error says, for the client, why there is none.
    async fn take(&self, form: SnapshotFormat) -> Result<SnapshotBlob, String>;
}
