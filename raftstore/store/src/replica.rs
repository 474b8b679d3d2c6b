//! Binds the generic Raft replica to the real disk and network.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures::future::BoxFuture;
use store_env::real::{RealDisk, RealEnv};
use store_raft::transport::grpc::{ANONYMOUS, PeerAuth, TonicNet};
use store_raft::{Replica, ReplicaConfig};
use store_sled::{SledConfig, SledHistory};

use crate::error::Error;

/// The subdirectory of the data directory that holds old revisions.
const HISTORY_DIR: &str = "history";

pub(crate) type Env = RealEnv<TonicNet>;

/// Opens and locks a data directory, creating it if it does not exist.
pub(crate) fn open_data_dir(path: &Path) -> Result<RealDisk, Error> {
    RealDisk::open(path).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Error::DataDirInUse(path.to_owned()),
        _ => Error::io(path)(error),
    })
}

/// Returns an environment for offline work on a data directory. Its network is never used.
pub(crate) fn offline_env(path: &Path) -> Result<Env, Error> {
    Ok(RealEnv::new(open_data_dir(path)?, TonicNet::new(ANONYMOUS, PeerAuth::Plain)))
}

/// Like [`offline_env`], but fails instead of creating a missing directory.
pub(crate) fn existing_offline_env(path: &Path) -> Result<Env, Error> {
    std::fs::metadata(path).map_err(Error::io(path))?;
    offline_env(path)
}

/// Starts a replica without any bootstrap checks. Exported only for the in-process benchmark.
///
/// The future is boxed so that the replica's generic code is compiled once, in this crate.
pub fn start(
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
