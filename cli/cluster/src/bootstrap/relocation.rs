//! Moves a standalone master to another address. The etcd counterpart is `etcdctl member update`.
//!
//! A sole master keeps its data. One of several leaves the membership, and then joins like a master that has lost its
//! disk: the others would not follow a changed address of an initial member, because their configuration outranks the
//! membership. Each step can be repeated after a crash.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use futures::future::{LocalBoxFuture, select_ok};
use store::remote::RemoteCluster;
use store::{ANONYMOUS, Store, recovery};
use time::OffsetDateTime;

use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::networking::PEER_PORT;
use crate::pki::peer_tls;
use crate::succession::client::Client;

/// Moves the stopped master `name` in `dir` from `previous` to `address`.
///
/// # Errors
/// Fails without a change if the other masters have no quorum, or if the master still runs at `previous`.
pub fn relocate<'a>(
    dir: &'a Path,
    name: &'a str,
    previous: Ipv4Addr,
    address: Ipv4Addr,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let (shared, data_dir) = (multi_host::shared_dir(dir), multi_host::data_dir(dir));
        let mut cluster = SharedConfig::read(&shared)?;
        cluster.relocate(name, address)?;
        if cluster.current().len() > 1 && Store::builder(&data_dir).has_data().await? {
            leave(&shared, &cluster, name, previous)
                .await
                .with_context(|| format!("{name} cannot move from {previous} to {address}"))?;
            // If the others fail before this master has caught up, `xebec recover` needs this copy.
            let aside = data_dir.with_file_name("data.moved");
            if aside.exists() {
                fs::remove_dir_all(&aside)
                    .with_context(|| format!("failed to remove {}", aside.display()))?;
            }
            fs::rename(&data_dir, &aside)
                .with_context(|| format!("failed to rename {}", data_dir.display()))?;
            fs::File::open(multi_host::master_dir(dir))?.sync_all()?;
            tracing::info!(path = %aside.display(), "left the cluster to join it at the new address; kept the previous data");
        }
        cluster.write(&shared)
    })
}

/// Removes the member `name` at `previous`, unless that has been done.
async fn leave(shared: &Path, cluster: &SharedConfig, name: &str, previous: Ipv4Addr) -> Result<()> {
    const NEEDS_QUORUM: &str =
        "the other masters need a quorum without it; start them, or give this host its previous address back";
    let old = format!("{previous}:{PEER_PORT}");
    ensure!(
        !recovery::is_listening(&old).await,
        "a master is running at {previous}; stop it, or, if this host is a copy of that one, delete --dir and join with a token"
    );
    // A successor has the same CAs, and may have a member with this name.
    let client = Client::new(shared, cluster.networking.api_port, OffsetDateTime::now_utc())?;
    let others = cluster.current().iter().filter(|(other, _)| *other != name);
    let (peer, _) = select_ok(others.map(|(_, address)| client.ask(*address))).await.context(NEEDS_QUORUM)?;
    ensure!(
        peer.cluster.id == cluster.id && peer.superseded.is_none(),
        "its cluster was superseded; move `cluster` and `master` out of --dir, and join with a token"
    );
    let tls = peer_tls::issued(shared, ANONYMOUS, Ipv4Addr::LOCALHOST.into(), &[])?;
    let remote = RemoteCluster::connect(tls, &[format!("{}:{PEER_PORT}", peer.master.address)])
        .await
        .context(NEEDS_QUORUM)?;
    if let Some(member) = remote.members().iter().find(|member| member.name == name) {
        ensure!(member.peer_address == old, "another master named {name} is at {}", member.peer_address);
        remote.remove_member(member.id).await.context(NEEDS_QUORUM)?;
    }
    Ok(())
}
