//! Binds the generic Raft replica to the real disk and network.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use store_env::real::{RealDisk, RealEnv};
use store_raft::transport::grpc::{ANONYMOUS, PeerAuth, TonicNet};
use store_raft::{Replica, ReplicaConfig};
use store_sled::{SledConfig, SledHistory};
use tokio::time::Instant;

use crate::error::Error;

/// The subdirectory of the data directory that holds old revisions.
const HISTORY_DIR: &str = "history";
/// The time to wait for a locked data directory. Raft's background tasks hold the lock for a moment after a member
/// has shut down, and an immediate restart in the same process must not fail.
const LOCK_WAIT: Duration = Duration::from_secs(2);
const LOCK_POLL: Duration = Duration::from_millis(10);

pub(crate) type Env = RealEnv<TonicNet>;

/// Opens and locks a data directory, creating it if it does not exist.
pub(crate) fn open_data_dir(path: &Path) -> Result<RealDisk, Error> {
    RealDisk::open(path).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Error::DataDirInUse(path.to_owned()),
        _ => Error::io(path)(error),
    })
}

/// Like [`open_data_dir`], but waits up to [`LOCK_WAIT`] for the lock.
pub(crate) async fn wait_for_data_dir(path: &Path) -> Result<RealDisk, Error> {
    let deadline = Instant::now() + LOCK_WAIT;
    loop {
        match open_data_dir(path) {
            Err(Error::DataDirInUse(_)) if Instant::now() < deadline => tokio::time::sleep(LOCK_POLL).await,
            opened => return opened,
        }
    }
}

/// Returns an environment for offline work on a data directory. Its network is never used.
pub(crate) fn offline_env(disk: RealDisk) -> Env {
    RealEnv::new(disk, TonicNet::new(ANONYMOUS, PeerAuth::Plain))
}

/// Fails if `path` does not exist. Read-only operations call it first, because opening creates the directory.
pub(crate) fn ensure_exists(path: &Path) -> Result<(), Error> {
    std::fs::metadata(path).map(drop).map_err(Error::io(path))
}

/// Starts a replica without any bootstrap checks.
///
/// The future is boxed so that the replica's generic code is compiled once, in this crate.
pub(crate) fn start(
    disk: RealDisk,
    net: TonicNet,
    config: ReplicaConfig,
) -> BoxFuture<'static, Result<Replica<Env>, Error>> {
    Box::pin(async move {
        let path = disk.root().join(HISTORY_DIR);
        let history = SledHistory::open(&path, SledConfig::default()).map_err(Error::io(&path))?;
        Ok(Replica::start_with_history(RealEnv::new(disk, net), config, Arc::new(history)).await?)
    })
}
