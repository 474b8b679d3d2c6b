//! Named network namespaces, kept alive by a bind mount in the same way as `ip netns` does.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// The directory in which `ip netns` keeps named namespaces.
pub const DEFAULT_DIR: &str = "/run/netns";

/// A network namespace, identified by the file it is mounted on. Dropping the value does not delete the
/// namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Namespace {
    path: PathBuf,
}

/// An error from a namespace operation.
#[derive(Debug, thiserror::Error)]
pub enum NamespaceError {
    /// A namespace with this name already exists.
    #[error("network namespace {path:?} already exists")]
    Exists {
        /// The namespace file.
        path: PathBuf,
    },
    /// The namespace does not exist.
    #[error("network namespace {path:?} not found")]
    Missing {
        /// The namespace file.
        path: PathBuf,
    },
    /// A system call failed.
    #[error("failed to {operation} network namespace {path:?}")]
    System {
        /// The attempted operation.
        operation: &'static str,
        /// The namespace file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl Namespace {
    /// Creates a namespace mounted on `dir/name`. Its loopback interface is down.
    pub fn create(dir: &Path, name: &str) -> Result<Namespace, NamespaceError> {
        let path = dir.join(name);
        let failed = |operation| {
            let path = path.clone();
            move |source: io::Error| NamespaceError::System { operation, path, source }
        };
        fs::create_dir_all(dir).map_err(failed("create the directory for"))?;
        match OpenOptions::new().write(true).create_new(true).open(&path) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                return Err(NamespaceError::Exists { path });
            }
            Err(error) => return Err(failed("create")(error)),
        }
        let target = path.clone();
        let created = on_own_thread(move || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            mount(Some("/proc/thread-self/ns/net"), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        });
        if let Err(error) = created {
            // Best-effort cleanup of the empty mount point; the original error is the one to report.
            let _ = fs::remove_file(&path);
            return Err(failed("create")(error.into()));
        }
        Ok(Namespace { path })
    }

    /// Opens an existing namespace: a file created by [`Namespace::create`], or `/proc/<pid>/ns/net`.
    pub fn open(path: &Path) -> Result<Namespace, NamespaceError> {
        if !path.exists() {
            return Err(NamespaceError::Missing { path: path.to_owned() });
        }
        Ok(Namespace { path: path.to_owned() })
    }

    /// Returns the sorted names of the namespaces in `dir`, or none if `dir` does not exist.
    pub fn list(dir: &Path) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error),
        };
        let mut names = Vec::new();
        for entry in entries {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    /// Returns the namespace file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Unmounts and removes the namespace file. The kernel destroys the namespace when its last process
    /// exits. Succeeds if the file does not exist.
    pub fn delete(&self) -> Result<(), NamespaceError> {
        let failed = |source| NamespaceError::System { operation: "delete", path: self.path.clone(), source };
        match umount2(&self.path, MntFlags::MNT_DETACH) {
            // EINVAL means a leftover file that is not a mount point.
            Ok(()) | Err(Errno::ENOENT | Errno::EINVAL) => {}
            Err(error) => return Err(failed(error.into())),
        }
        match fs::remove_file(&self.path) {
            Ok(()) => Ok(()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(failed(error)),
        }
    }

    /// Moves the calling thread, and any thread or process it later starts, into the namespace. Call this at
    /// program start, before the runtime spawns threads.
    pub fn enter(&self) -> Result<(), NamespaceError> {
        let file = self.open_file()?;
        setns(&file, CloneFlags::CLONE_NEWNET).map_err(|error| self.failed("enter")(error.into()))
    }

    /// Runs `work` on a dedicated thread inside the namespace. Blocks the caller, so it is only suitable for
    /// short operations such as opening a socket.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, NamespaceError> {
        let file = self.open_file()?;
        on_own_thread(move || {
            setns(&file, CloneFlags::CLONE_NEWNET)?;
            Ok(work())
        })
        .map_err(|error| self.failed("enter")(error.into()))
    }

    /// Opens a TCP connection from inside the namespace. A socket stays in the namespace in which it was
    /// created, so only its creation needs a dedicated thread.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        self.socket(to)?.connect(to).await
    }

    /// Opens a TCP listener inside the namespace.
    pub async fn listen(&self, on: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.socket(on)?;
        socket.set_reuseaddr(true)?;
        socket.bind(on)?;
        socket.listen(1024)
    }

    fn socket(&self, like: SocketAddr) -> io::Result<TcpSocket> {
        self.run(|| if like.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() })
            .map_err(io::Error::other)?
    }

    fn open_file(&self) -> Result<File, NamespaceError> {
        File::open(&self.path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => NamespaceError::Missing { path: self.path.clone() },
            _ => self.failed("open")(error),
        })
    }

    fn failed(&self, operation: &'static str) -> impl FnOnce(io::Error) -> NamespaceError {
        let path = self.path.clone();
        move |source| NamespaceError::System { operation, path, source }
    }
}

/// Runs `work` on a short-lived thread, because `setns` and `unshare` permanently affect the calling thread.
fn on_own_thread<T: Send>(work: impl FnOnce() -> Result<T, Errno> + Send) -> Result<T, Errno> {
    thread::scope(|scope| match scope.spawn(work).join() {
        Ok(result) => result,
        Err(panic) => std::panic::resume_unwind(panic),
    })
}
