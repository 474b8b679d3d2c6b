//! Files as the store uses them: positioned reads and writes, sync, rename.

use std::fmt::Debug;
use std::future::Future;
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;

/// How to open a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenMode {
    /// It must exist; for reading only.
    Read,
    /// Created if it does not exist; for reading and writing.
    Write,
    /// It must not exist; for reading and writing.
    CreateNew,
}

/// A folder on a disk. All paths are relative to it.
pub trait Disk: Clone + Debug + Send + Sync + 'static {
    /// An open file.
    type File: DiskFile;

    /// Opens a file. A name that this creates is durable only after [`Disk::sync_dir`].
    fn open(&self, path: &Path, mode: OpenMode) -> impl Future<Output = io::Result<Self::File>> + Send;
    /// The names in a folder, sorted.
    fn list(&self, dir: &Path) -> impl Future<Output = io::Result<Vec<PathBuf>>> + Send;
    /// Creates a folder and those above it, durably.
    fn create_dir_all(&self, dir: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Renames, replacing what was there; durable only after [`Disk::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// Removes a file; durable only after [`Disk::sync_dir`].
    fn remove(&self, path: &Path) -> impl Future<Output = io::Result<()>> + Send;
    /// How many bytes more it has room for; as many as there can be where that is not known.
    fn free_bytes(&self) -> impl Future<Output = io::Result<u64>> + Send {
        async { Ok(u64::MAX) }
    }
    /// Makes names created, renamed or removed in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> impl Future<Output = io::Result<()>> + Send;
}

/// An open file. Concurrent calls on one file are allowed; the caller orders what must be ordered.
///
/// A call whose future is dropped before it is done may still take effect: a write that was handed
/// to the kernel cannot be called back.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Bytes `offset..offset + len`; fewer only at the end of the file.
    fn read_at(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<Bytes>> + Send;
    /// Writes all of `data` at `offset`; durable only after a sync.
    fn write_at(&self, offset: u64, data: Bytes) -> impl Future<Output = io::Result<()>> + Send;
    /// Fills `len` bytes from `offset` with zeroes, for small writes to come; durable only after a sync.
    fn write_zeroes(&self, offset: u64, len: usize) -> impl Future<Output = io::Result<()>> + Send {
        self.write_at(offset, Bytes::from(vec![0; len]))
    }
    /// `write_at`, then `sync_data`, in one turn to the disk.
    fn write_at_and_sync(&self, offset: u64, data: Bytes) -> impl Future<Output = io::Result<()>> + Send;
    /// Makes what was written durable (fdatasync).
    fn sync_data(&self) -> impl Future<Output = io::Result<()>> + Send;
    /// Sets the length, zero-filling when it grows; durable only after a sync.
    fn set_len(&self, len: u64) -> impl Future<Output = io::Result<()>> + Send;
    /// Its length in bytes.
    fn size(&self) -> impl Future<Output = io::Result<u64>> + Send;
    /// Lets the system forget what it has in memory of this file, so that the next reads tell what the disk
    /// holds. What is not synced stays.
    fn drop_page_cache(&self) -> impl Future<Output = ()> + Send {
        async {}
    }
}
