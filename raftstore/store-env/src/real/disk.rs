//! A folder of the file system as [`Disk`]. Every call is one hop to a blocking thread.

use std::fs::{self, File, OpenOptions, Permissions, TryLockError};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::statvfs::statvfs;
use openraft_rt::AsyncRuntime;

use super::runtime::TokioRuntime;
use crate::disk::{Disk, DiskFile, OpenMode};

/// What a file is filled with before it is used.
static ZERO_PAGE: [u8; 4096] = [0; 4096];

/// A data folder, locked against a second process for as long as a clone of this lives.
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
    /// The folder itself, held open for its lock.
    _lock: File,
}

impl RealDisk {
    /// Takes the folder at `root`, creating it if it is not there. Fails with
    /// [`io::ErrorKind::ResourceBusy`] while another process has it.
    pub fn open(root: &Path) -> io::Result<RealDisk> {
        create_dir_all_durably(root)?;
        let folder = File::open(root)?;
        match folder.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                return Err(io::Error::new(
                    io::ErrorKind::ResourceBusy,
                    format!("the data folder {} is in use by another process", root.display()),
                ));
            }
            Err(TryLockError::Error(error)) => return Err(error),
        }
        // What is in the store is for its owner alone. Some file systems know no permissions and go on without.
        folder.set_permissions(Permissions::from_mode(0o700)).ok();
        Ok(RealDisk { root: Arc::new(Root { path: root.to_owned(), _lock: folder }) })
    }

    /// Where the folder is, for messages and for what must name its files itself.
    pub fn root(&self) -> &Path {
        &self.root.path
    }

    async fn on_path<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let path = self.root.path.join(path);
        blocking(move || work(&path)).await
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
        self.on_path(dir, sync_folder).await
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
        // Page by page: a large write is cached in large folios, and each small write and sync into one
        // of these costs, and is accounted for, as if all of it had been written.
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
        // A file system that does not take the hint goes on answering from memory.
        self.with(|file| Ok(posix_fadvise(file, 0, 0, PosixFadviseAdvice::POSIX_FADV_DONTNEED)?)).await.ok();
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    TokioRuntime::spawn_blocking(work).await?
}

fn sync_folder(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Creates what is missing of `path` and syncs the folder above each name it made.
fn create_dir_all_durably(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let above = match path.parent() {
        Some(above) if above.as_os_str().is_empty() => Path::new("."),
        Some(above) => above,
        None => return Ok(()),
    };
    create_dir_all_durably(above)?;
    match fs::create_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => {}
        result => result?,
    }
    sync_folder(above)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_holds_what_was_written_under_its_last_name() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let disk = RealDisk::open(&folder.path().join("deep/member"))?;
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
        let gone = disk.open(&dir.join("two"), OpenMode::Read).await.expect_err("it was removed");
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
        Ok(())
    }

    #[test]
    fn nobody_else_looks_into_a_data_folder() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        for name in ["new", "there"] {
            let path = folder.path().join(name);
            if name == "there" {
                fs::create_dir(&path)?;
                fs::set_permissions(&path, Permissions::from_mode(0o755))?;
            }
            let disk = RealDisk::open(&path)?;
            assert_eq!(fs::metadata(disk.root())?.permissions().mode() & 0o777, 0o700, "{name}");
        }
        Ok(())
    }

    #[test]
    fn a_data_folder_has_one_owner() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let first = RealDisk::open(folder.path())?;
        let second = RealDisk::open(folder.path()).expect_err("the first still holds it");
        assert_eq!(second.kind(), io::ErrorKind::ResourceBusy);
        drop(first);
        RealDisk::open(folder.path())?;
        Ok(())
    }
}
