//! The file system abstraction: positioned reads and writes, fsync and rename.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

/// The mode in which a file is opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// Read-only. The file must exist.
    Read,
    /// Read-write. The file is created if it does not exist.
    Write,
    /// Read-write. The file must not exist.
    CreateNew,
}

/// A directory on a disk. All paths are relative to it.
pub trait Disk: Clone + Debug + Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;

    /// Opens a file. A newly created directory entry is durable only after [`Disk::sync_dir`].
    fn open(&self, path: &Path, mode: OpenMode) -> impl Future<Output = io::Result<Self::File>> + Send;
    /// Returns the sorted entry names of a directory.
    fn list(&self, dir: &Path) -> impl Future<Output = io::Result<Vec<PathBuf>>> + Send;
    /// Durably creates a directory and its missing parents.
    fn create_dir_all(&self, dir: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Renames a file, replacing any existing target. Durable only after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Removes a file. Durable only after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Returns the free space in bytes, or `u64::MAX` if it is unknown.
    fn free_bytes(&self) -> impl Future<Output = io::Result<u64>> + Send {
        async { Ok(u64::MAX) }
    }
    /// Makes the creations, renames and removals in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> impl Future<Output = io::Result<()>> + Send;
}

/// An open file. Calls may be concurrent, and the caller is responsible for ordering them.
///
/// A call whose future is dropped may still take effect: a write already submitted to the kernel cannot be
/// canceled.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Reads `len` bytes at `offset`. Returns fewer only at the end of the file.
    fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<Bytes>> + Send;
    /// Writes all of `data` at `offset`. Durable only after a sync.
    fn write_at(&self, offset: u64, data: Bytes) -> impl Future<Output = io::Result<()>> + Send;
    /// Writes `len` zero bytes at `offset`, to preallocate space for small writes. Durable only after a sync.
    fn write_zeroes(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<()>> + Send {
        self.write_at(offset, Bytes::from(vec![0; len]))
    }
    /// Performs `write_at` and `sync_data` as one blocking operation.
    fn write_at_and_sync(&self, offset: u64, data: Bytes) -> impl Future<Output = io::Result<()>> + Send;
    /// Makes all previous writes durable (fdatasync).
    fn sync_data(&self) -> impl Future<Output = io::Result<()>> + Send;
    /// Truncates the file or extends it with zeros. Durable only after a sync.
    fn set_len(&self, len: u64) -> impl Future<Output = io::Result<()>> + Send;
    /// Returns the file size in bytes.
    fn size(&self) -> impl Future<Output = io::Result<u64>> + Send;
    /// Evicts the file from the page cache, so that subsequent reads come from the disk. Dirty pages stay
    /// cached.
    fn drop_page_cache(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}
