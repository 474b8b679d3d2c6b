//! A member of the store on real disks and networks, as masters, `xebec store` and the benchmark all have it.

use std::sync::Arc;

use anyhow::Result;
use bench::store::Started;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use store_env::real::{RealDisk, RealEnv};
use store_raft::transport::grpc::TonicNet;
use store_raft::{Replica, ReplicaConfig};
use store_sled::{SledConfig, SledHistory};

/// Where old revisions are in the data folder.
const HISTORY_DIR: &str = "history";

/// Starts it, with its history in the folder of `disk`, whose lock keeps a second process out.
pub(crate) async fn start(
    disk: RealDisk,
    net: TonicNet,
    config: ReplicaConfig,
) -> Result<Replica<RealEnv<TonicNet>>> {
    let history = SledHistory::open(&disk.root().join(HISTORY_DIR), SledConfig::default())?;
    Ok(Replica::start_with_history(RealEnv::new(disk, net), config, Arc::new(history)).await?)
}

/// [`start`] as a [`bench::store::Start`].
pub(crate) fn start_measured(
    disk: RealDisk,
    net: TonicNet,
    config: ReplicaConfig,
) -> LocalBoxFuture<'static, Result<Started>> {
    Box::pin(async {
        let replica = start(disk, net, config).await?;
        Ok(Started { store: replica.handle(), stop: async move { replica.shutdown().await }.boxed_local() })
    })
}
