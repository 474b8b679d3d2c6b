//! [`Disk`] backed by a local directory. Each call runs as one task on the blocking thread pool.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statvfs::statvfs;
use openraft_rt::AsyncRuntime;

use super::runtime::TokioRuntime;
use crate::disk::{Disk, DiskFile, OpenMode};

/// One page of zeros, for preallocating files.
static ZERO_PAGE: [u8; 4096] = [0; 4096];

/// Retry interval while the process has no free file descriptor.
const DESCRIPTOR_RETRY: Duration = Duration::from_millis(20);

/// A data directory, locked against other processes until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct RealDisk {
    root: Arc<Root>,
}

/// An open file of a [`RealDisk`].
#[derive(Debug)]
pub struct RealFile {
    file: Arc<File>,
}

#[derive(Debug)]
struct Root {
    path: PathBuf,
    /// The directory handle, kept open to hold the lock.
    _lock: File,
}

impl RealDisk {
    /// Opens and locks the directory `root`, creating it if necessary. Fails with
    /// [`io::ErrorKind::ResourceBusy`] if another process holds the lock.
    pub fn open(root: &Path) -> io::Result<RealDisk> {
        create_dir_all_durably(root)?;
        let directory = File::open(root)?;
        match directory.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    format!("data directory {} is in use by another process", root.display()),
                ));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // Restrict the data to its owner. This is best effort, since some file systems do not support
        // permissions.
        directory.set_permissions(Permissions::from_mode(0o700)).ok();
        Ok(RealDisk { root: Arc::new(Root { path: root.to_owned(), _lock: directory }) })
    }

    /// Returns the directory's path, for messages and for components that open their own files.
    pub fn root(&self) -> &Path {
        &self.root.path
    }

    /// Runs `work`, and repeats it while there is no free file descriptor. That shortage passes and says
    /// nothing about the disk, whereas an I/O error stops the member.
    async fn on_path<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Clone + Send + 'static,
    ) -> io::Result<T> {
        let mut logged = false;
        loop {
            let (work, full_path) = (work.clone(), self.root.path.join(path));
            match blocking(move || work(&full_path)).await {
                Err(error) if is_out_of_descriptors(&error) => {
                    if !std::mem::replace(&mut logged, true) {
                        let path = path.display();
                        tracing::warn!(%error, %path, "waiting for a file descriptor; raise the open file limit");
                    }
                    TokioRuntime::sleep(DESCRIPTOR_RETRY).await;
                }
                result => return result,
            }
        }
    }
}

impl Disk for RealDisk {
    type File = RealFile;

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<RealFile> {
        self.on_path(path, move |path| {
            let mut options = OpenOptions::new();
            options.read(true);
            match mode {
                OpenMode::Read => {}
                OpenMode::Write => {
                    options.write(true).create(true).truncate(false);
                }
                OpenMode::CreateNew => {
                    options.write(true).create_new(true);
                }
            }
            Ok(RealFile { file: Arc::new(options.open(path)?) })
        })
        .await
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.on_path(dir, |dir| {
            let mut names = fs::read_dir(dir)?
                .map(|entry| entry.map(|entry| PathBuf::from(entry.file_name())))
                .collect::<io::Result<Vec<PathBuf>>>()?;
            names.sort();
            Ok(names)
        })
        .await
    }

    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.on_path(dir, create_dir_all_durably).await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let to = self.root.path.join(to);
        self.on_path(from, move |from| fs::rename(from, to)).await
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.on_path(path, |path| fs::remove_file(path)).await
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.on_path(dir, sync_directory).await
    }

    async fn free_bytes(&self) -> io::Result<u64> {
        self.on_path(Path::new(""), |root| {
            let found = statvfs(root)?;
            Ok(found.blocks_available() as u64 * found.fragment_size() as u64)
        })
        .await
    }
}

impl RealFile {
    async fn with<T: Send + 'static>(
        &self,
        work: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = self.file.clone();
        blocking(move || work(&file)).await
    }
}

impl DiskFile for RealFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.with(move |file| {
            let mut buffer = vec![0; len];
            let mut filled = 0;
            while filled < len {
                match file.read_at(&mut buffer[filled..], offset + filled as u64) {
                    Ok(0) => break,
                    Ok(count) => filled += count,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Err(error) => return Err(error),
                }
            }
            buffer.truncate(filled);
            Ok(Bytes::from(buffer))
        })
        .await
    }

    async fn write_at(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.with(move |file| file.write_all_at(&data, offset)).await
    }

    async fn write_zeroes(&self, offset: u64, len: usize) -> io::Result<()> {
        // Write page by page. A large write is cached in large folios, and every later small write and sync
        // into such a folio costs, and is accounted as, a write of the whole folio.
        self.with(move |file| {
            let mut filled = 0;
            while filled < len {
                let count = (len - filled).min(ZERO_PAGE.len());
                file.write_all_at(&ZERO_PAGE[..count], offset + filled as u64)?;
                filled += count;
            }
            Ok(())
        })
        .await
    }

    async fn write_at_and_sync(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.with(move |file| {
            file.write_all_at(&data, offset)?;
            file.sync_data()
        })
        .await
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.with(File::sync_data).await
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.with(move |file| file.set_len(len)).await
    }

    async fn size(&self) -> io::Result<u64> {
        self.with(|file| Ok(file.metadata()?.len())).await
    }

    async fn drop_page_cache(&self) {
        // This is only a hint: a file system that ignores it keeps serving from the cache.
        self.with(|file| Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)).await.ok();
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    component_base::env::disk_operation(work).await?
}

fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error().map(Errno::from_raw), Some(Errno::EMFILE | Errno::ENFILE))
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates the missing components of `path` and syncs the parent of each.
fn create_dir_all_durably(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent = match path.parent() {
        Some(parent) if parent.as_os_str().is_empty() => Path::new("."),
        Some(parent) => parent,
        None => return Ok(()),
    };
    create_dir_all_durably(parent)?;
    // Open the parent first: if that failed after `path` was created, a retry would skip the sync.
    let parent = File::open(parent)?;
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        result => result?,
    }
    parent.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn renamed_file_keeps_its_contents() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let disk = RealDisk::open(&directory.path().join("deep/member"))?;
        let dir = Path::new("a/b");
        disk.create_dir_all(dir).await?;
        let file = disk.open(&dir.join("one"), OpenMode::CreateNew).await?;
        file.set_len(10).await?;
        file.write_at_and_sync(4, Bytes::from_static(b"xy")).await?;
        file.write_at(8, Bytes::from_static(b"longer")).await?;
        file.sync_data().await?;
        disk.rename(&dir.join("one"), &dir.join("two")).await?;
        disk.sync_dir(dir).await?;

        assert_eq!(disk.list(dir).await?, vec![PathBuf::from("two")]);
        let again = disk.open(&dir.join("two"), OpenMode::Read).await?;
        assert_eq!(again.size().await?, 14);
        again.drop_page_cache().await;
        assert_eq!(again.read_at(0, 100).await?, Bytes::from_static(b"\0\0\0\0xy\0\0longer"));
        assert_eq!(again.read_at(5, 2).await?, Bytes::from_static(b"y\0"));

        disk.remove(&dir.join("two")).await?;
        let gone = disk.open(&dir.join("two"), OpenMode::Read).await.expect_err("the file was removed");
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
        Ok(())
    }

    #[test]
    fn data_directory_is_private_to_its_owner() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        for name in ["new", "existing"] {
            let path = directory.path().join(name);
            if name == "existing" {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(0o755))?;
            }
            let disk = RealDisk::open(&path)?;
            assert_eq!(fs::metadata(disk.root())?.permissions().mode() & 0o777, 0o700, "{name}");
        }
        Ok(())
    }

    #[test]
    fn data_directory_is_locked_while_open() -> io::Result<()> {
        let directory = tempfile::tempdir()?;
        let first = RealDisk::open(directory.path())?;
        let second = RealDisk::open(directory.path()).expect_err("the lock is still held");
        assert_eq!(second.kind(), io::ErrorKind::ResourceBusy);
        drop(first);
        RealDisk::open(directory.path())?;
        Ok(())
    }
}
