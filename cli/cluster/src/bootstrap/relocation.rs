//! Moves a standalone master to another address. The etcd counterpart is `etcdctl member update`.
//!
//! A sole master keeps its data. One of several leaves the membership, and then joins like a master that has lost its
//! disk: the others would not follow a changed address of an initial member, because their configuration outranks the
//! membership. Each step can be repeated after a crash.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures::future::{LocalBoxFuture, join_all, select_ok};
use store::remote::RemoteCluster;
use store::{ANONYMOUS, Store, recovery};
use tokio::net::TcpSocket;

use crate::bootstrap::endpoint::Endpoint;
use crate::bootstrap::multi_host::{self, SharedConfig};
use crate::files;
use crate::networking::PEER_PORT;
use crate::pki::peer_tls;
use crate::succession::client::Client;

/// The start of the name under which a master keeps its data when it moves. The previous address follows.
pub(crate) const KEPT_DATA_PREFIX: &str = "data.moved-from-";
/// The file that exists from before a master leaves until it has set its data aside.
const LEAVING_MARKER: &str = "leaving";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const NEEDS_QUORUM: &str =
    "the other masters need a quorum without it; start them, or give this host its previous address back";
const IS_COPY: &str = "stop it, or, if this host is a copy of that one, delete --dir and join with a token";

/// Moves the stopped master `name` in `dir` from `previous` to `address`.
///
/// # Errors
/// Fails without a change if the master still runs elsewhere or has been removed, or if the other masters have no quorum
/// or cannot reach `address`.
pub fn relocate<'a>(
    dir: &'a Path,
    name: &'a str,
    previous: Ipv4Addr,
    address: Ipv4Addr,
) -> LocalBoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let shared = multi_host::shared_dir(dir);
        let mut cluster = SharedConfig::read(&shared)?;
        cluster.relocate(name, address)?;
        let client = Client::new(&shared, cluster.networking.api_port, crate::pki::now())?;
        let change = Change { dir, name, previous, address, cluster: &cluster, client };
        change.apply().await.with_context(|| format!("{name} cannot move from {previous} to {address}"))?;
        cluster.write(&shared)
    })
}

struct Change<'a> {
    dir: &'a Path,
    name: &'a str,
    previous: Ipv4Addr,
    address: Ipv4Addr,
    /// The cluster with the new address.
    cluster: &'a SharedConfig,
    client: Client,
}

impl Change<'_> {
    async fn apply(&self) -> Result<()> {
        if self.cluster.current().len() == 1 {
            return self.ensure_alone().await;
        }
        let data_dir = multi_host::data_dir(self.dir);
        if !Store::builder(&data_dir).has_data().await? {
            return Ok(());
        }
        let marker = data_dir.with_file_name(LEAVING_MARKER);
        self.leave(&marker).await?;
        // If the others fail before this master has caught up, `xebec recover` needs this copy.
        let kept = data_dir.with_file_name(format!("{KEPT_DATA_PREFIX}{}", self.previous));
        if kept.exists() {
            fs::remove_dir_all(&kept).with_context(|| format!("failed to remove {}", kept.display()))?;
        }
        fs::rename(&data_dir, &kept).with_context(|| format!("failed to rename {}", data_dir.display()))?;
        fs::remove_file(marker)?;
        fs::File::open(multi_host::master_dir(self.dir))?.sync_all()?;
        tracing::info!(path = %kept.display(), "left the cluster to join it at the new address; kept the previous data");
        Ok(())
    }

    /// A copy of a sole master's directory would be a second cluster with the same ID and virtual IP.
    async fn ensure_alone(&self) -> Result<()> {
        // A restored master is not a copy and stops the former ones, and a rehearsal contacts nobody.
        if self.cluster.pending().is_some() || self.cluster.is_rehearsal {
            return Ok(());
        }
        let endpoint = Endpoint::read(&multi_host::shared_dir(self.dir))?;
        let mut addresses = endpoint.addresses(self.cluster.networking.api_port).await;
        addresses.push(self.previous);
        let responses = join_all(addresses.into_iter().map(|address| self.client.ask(address))).await;
        match responses.into_iter().flatten().find(|response| response.cluster.id == self.cluster.id) {
            Some(running) => bail!("this cluster is running on {}; {IS_COPY}", running.master),
            None => Ok(()),
        }
    }

    /// Removes this master from the membership, unless an earlier attempt has done that after it created `marker`.
    async fn leave(&self, marker: &Path) -> Result<()> {
        let Change { name, previous, .. } = *self;
        let old = format!("{previous}:{PEER_PORT}");
        ensure!(!recovery::is_listening(&old).await, "a master is running at {previous}; {IS_COPY}");
        // A successor has the same CAs, and may have a member with this name.
        let others = self.cluster.current().iter().filter(|(other, _)| *other != name);
        let (peer, _) =
            select_ok(others.map(|(_, address)| self.client.ask(*address))).await.context(NEEDS_QUORUM)?;
        ensure!(
            peer.cluster.id == self.cluster.id && peer.superseded.is_none(),
            "its cluster was superseded; move `cluster` and `master` out of --dir, and join with a token"
        );
        self.connect_from_new_address(peer.master.address)
            .await
            .with_context(|| format!("{} does not respond to that address; choose another", peer.master))?;
        let tls =
            peer_tls::issued(&multi_host::shared_dir(self.dir), ANONYMOUS, Ipv4Addr::LOCALHOST.into(), &[])?;
        let remote = RemoteCluster::connect(tls, &[format!("{}:{PEER_PORT}", peer.master.address)])
            .await
            .context(NEEDS_QUORUM)?;
        let Some(member) = remote.members().iter().find(|member| member.name == name) else {
            ensure!(
                marker.exists(),
                "it was removed from the cluster; move `cluster` and `master` out of --dir, and join with a token"
            );
            return Ok(());
        };
        ensure!(member.peer_address == old, "another master named {name} is at {}", member.peer_address);
        files::write(marker, b"")?;
        remote.remove_member(member.id).await.context(NEEDS_QUORUM).map(drop)
    }

    /// The handshake completes only if `peer` has a route to the new address.
    async fn connect_from_new_address(&self, peer: Ipv4Addr) -> Result<()> {
        let socket = TcpSocket::new_v4()?;
        socket.bind((self.address, 0).into())?;
        tokio::time::timeout(CONNECT_TIMEOUT, socket.connect((peer, PEER_PORT).into())).await??;
        Ok(())
    }
}
