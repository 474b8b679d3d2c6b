//! The resolved configuration of one master. `xebec up` writes it to `config.json`; a standalone master
//! computes it at startup.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use store::{Member, ProvisionedCluster, Store};

use crate::components::Components;
use crate::networking::Networking;

/// A master's configuration, as stored in `config.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MasterConfig {
    /// The cluster ID. A data directory that belongs to another cluster is rejected.
    pub cluster_id: String,
    /// This master's store member record.
    pub member: Member,
    /// The initial members of the cluster, including this master.
    pub members: Vec<Member>,
    /// The API server's listen addresses.
    pub api_addresses: Vec<SocketAddr>,
    /// The directory for this master's certificates and data.
    pub dir: PathBuf,
    /// The directory with the CAs and the ServiceAccount signing key, shared by all masters.
    pub pki: PathBuf,
    /// The cluster's CIDRs and DNS domain.
    #[serde(rename = "ranges")]
    pub networking: Networking,
    /// Further DNS names and IP addresses in the serving certificate. No node may have one of these names.
    pub tls_sans: Vec<String>,
    /// The address that this master takes while it holds the leader lease.
    pub virtual_ip: Option<VirtualIp>,
    /// The built-in components that the cluster uses.
    pub components: Components,
    /// Whether the cluster is a rehearsal of a restore, which must contact nobody. One of `xebec up` never is.
    #[serde(skip)]
    pub is_rehearsal: bool,
}

/// An address at which clients reach the holder of the leader lease.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum VirtualIp {
    /// The holder adds the address to its link.
    OnLink(Ipv4Addr),
    /// The masters share a network namespace, so the holder redirects the address to its own in this nftables
    /// table.
    Redirected {
        /// The virtual IP.
        address: Ipv4Addr,
        /// The table's name.
        table: String,
    },
}

/// Returns the error context for a listener that failed to start.
pub fn listen_error_context(config: &MasterConfig) -> String {
    format!(
        "{} failed to start serving; if the address is in use, find the process with `ss -ltnp` and stop it",
        config.member.name
    )
}

impl MasterConfig {
    /// Returns the store's data directory.
    pub fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Returns whether the data directory has any content.
    pub fn has_data(&self) -> bool {
        std::fs::read_dir(self.data_dir()).is_ok_and(|mut entries| entries.next().is_some())
    }

    /// Returns the address at which the other masters reach this one.
    pub fn peer_address(&self) -> Result<SocketAddr> {
        let address = &self.member.peer_address;
        address.parse().with_context(|| format!("invalid peer address {address:?}: expected HOST:PORT"))
    }

    /// Returns the address at which clients and nodes reach this master.
    pub fn advertised_ip(&self) -> Result<Ipv4Addr> {
        let url = &self.member.client_url;
        let ip = url.parse::<http::Uri>().ok().and_then(|url| url.host()?.parse().ok());
        ip.with_context(|| format!("invalid client URL {url:?}: expected https://ADDRESS:PORT"))
    }

    /// Returns a builder for this master's store member, with its data in `data_dir`.
    pub(crate) fn store_builder(&self, data_dir: &Path) -> store::Builder {
        Store::builder(data_dir).provisioned_cluster(ProvisionedCluster {
            cluster_id: self.cluster_id.clone(),
            member: self.member.clone(),
            members: self.members.clone(),
            marker_dir: self.dir.clone(),
        })
    }
}
