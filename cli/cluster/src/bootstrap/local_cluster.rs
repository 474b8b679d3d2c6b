//! The configuration of an `xebec up` cluster: its names, addresses and directory layout. It is chosen when
//! the cluster is created and stored in `cluster.json`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use anyhow::{Result, bail, ensure};
use serde::{Deserialize, Serialize};
use store::{Member, MemberId};

use crate::components::Components;
use crate::files;
use crate::networking::{API_PORT, Networking, PEER_PORT};

/// The maximum number of clusters on one host. A cluster's number is the third octet of its addresses.
pub const CLUSTERS_MAX: u8 = 64;

/// The contents of `cluster.json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    /// A random ID, used to reject data directories of other clusters.
    pub id: String,
    /// The cluster's index on this host, which determines its bridge and addresses.
    pub number: u8,
    /// The masters, whose number is fixed.
    pub masters: Vec<Master>,
    /// The workers.
    pub workers: Vec<Worker>,
    /// The cluster's CIDRs and DNS domain.
    #[serde(flatten)]
    pub networking: Networking,
    /// Whether the cluster has a bridge, which requires root.
    pub bridged: bool,
    /// Absent while the defaults apply; see [`Cluster::components`].
    #[serde(rename = "components")]
    pub saved_components: Option<Components>,
}

/// A master of an `xebec up` cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Master {
    /// The name, such as `master-1`.
    pub name: String,
    /// The initial store member ID.
    pub id: u64,
    /// The master's loopback address.
    pub loopback: Ipv4Addr,
    /// The master's address on the bridge.
    pub address: Option<Ipv4Addr>,
    /// The master's own network namespace, if it has one. Drills use it to partition masters from each other.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
}

/// A worker of an `xebec up` cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Worker {
    /// The node name, such as `worker-1`.
    pub name: String,
    /// The worker's address on the bridge.
    pub address: Ipv4Addr,
}

impl Master {
    /// Returns the API server's listen addresses: the bridge address, if any, and the loopback address.
    pub fn api_addresses(&self) -> Vec<SocketAddr> {
        let bridge = self.address.map(IpAddr::V4);
        bridge
            .into_iter()
            .chain([IpAddr::V4(self.loopback)])
            .map(|ip| SocketAddr::new(ip, API_PORT))
            .collect()
    }

    /// Returns the address for peer traffic. An isolated master uses the bridge, because loopback does not
    /// cross network namespaces.
    pub(crate) fn peer_ip(&self) -> Ipv4Addr {
        self.address.filter(|_| self.netns.is_some()).unwrap_or(self.loopback)
    }

    /// Returns the API server URL for workers and local clients.
    pub fn url(&self) -> String {
        format!("https://{}:{API_PORT}", self.address.unwrap_or(self.loopback))
    }

    /// Returns this master's store member record.
    pub fn member(&self) -> Member {
        Member {
            id: MemberId(self.id),
            name: self.name.clone(),
            peer_address: format!("{}:{PEER_PORT}", self.peer_ip()),
            client_url: self.url(),
        }
    }
}

impl Cluster {
    /// Reads `cluster.json` from a cluster directory.
    pub fn read(cluster_dir: &ClusterDir) -> Result<Cluster> {
        ensure!(
            cluster_dir.cluster().exists(),
            "no `xebec up` cluster found in {}; specify its directory with --dir",
            cluster_dir.path().display()
        );
        files::read_json(&cluster_dir.cluster())
    }

    /// Assigns the names and addresses of a new cluster.
    pub fn new(
        id: String,
        number: u8,
        masters: u8,
        workers: u8,
        networking: Networking,
        bridged: bool,
    ) -> Result<Cluster> {
        ensure!(masters >= 1, "--masters must be at least 1");
        ensure!(
            masters <= 7,
            "--masters must be at most 7, because larger clusters slow down every write; 3 or 5 is recommended"
        );
        ensure!(workers <= 100, "--workers {workers} exceeds the limit of 100 workers per host");
        ensure!(number < CLUSTERS_MAX, "at most {CLUSTERS_MAX} clusters can run on one host");
        let bridge = |host: u8| Ipv4Addr::new(10, 89, number, host);
        let masters = (1..=masters)
            .map(|n| Master {
                name: format!("master-{n}"),
                id: u64::from(n),
                loopback: Ipv4Addr::new(127, 0, number, n),
                address: bridged.then(|| bridge(n)),
                netns: None,
            })
            .collect();
        let mut cluster =
            Cluster { id, number, masters, workers: Vec::new(), networking, bridged, saved_components: None };
        cluster.set_workers(workers)?;
        Ok(cluster)
    }

    /// Assigns a separate network namespace to each master.
    pub fn isolate_masters(&mut self) -> Result<()> {
        ensure!(self.bridged, "isolating masters in network namespaces requires root");
        let bridge = self.bridge();
        for master in &mut self.masters {
            master.netns = Some(format!("{bridge}-{}", master.name));
        }
        Ok(())
    }

    /// Returns the host's address on the bridge, used when the masters are isolated.
    pub fn host_address(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 89, self.number, 254)
    }

    /// Returns the address that follows the holder of the leader lease. It requires root.
    pub fn virtual_ip(&self) -> Option<Ipv4Addr> {
        self.bridged.then(|| Ipv4Addr::new(10, 89, self.number, 100))
    }

    /// Returns the virtual IP if the masters share the host's network, where it cannot move and is redirected instead.
    pub fn redirected_ip(&self) -> Option<Ipv4Addr> {
        self.virtual_ip().filter(|_| self.masters.iter().all(|master| master.netns.is_none()))
    }

    /// Returns the settings of the built-in components. By default, the pool is the part of the bridge's subnet above
    /// the workers.
    pub fn components(&self) -> Components {
        let bridge = |host: u8| Ipv4Addr::new(10, 89, self.number, host);
        let load_balancer_pool = Vec::from_iter(self.bridged.then(|| bridge(201)..=bridge(250)));
        self.saved_components.clone().unwrap_or(Components { load_balancer_pool, ..Components::default() })
    }

    /// Returns the nftables table that redirects the virtual IP.
    pub fn virtual_ip_table(&self) -> String {
        format!("{}-vip", self.bridge())
    }

    /// Adds or removes workers at the end of the list.
    pub fn set_workers(&mut self, count: u8) -> Result<()> {
        if count > 0 && !self.bridged {
            bail!("workers require root; run as root or pass --workers 0");
        }
        let number = self.number;
        self.workers = (1..=count)
            .map(|n| Worker { name: format!("worker-{n}"), address: Ipv4Addr::new(10, 89, number, 100 + n) })
            .collect();
        Ok(())
    }

    /// Returns the name of the bridge.
    pub fn bridge(&self) -> String {
        format!("xebec{}", self.number)
    }

    /// Returns the name of a worker's network namespace.
    pub fn netns(&self, worker: &Worker) -> String {
        format!("{}-{}", self.bridge(), worker.name)
    }

    /// Returns the store member records of all masters.
    pub fn members(&self) -> Vec<Member> {
        self.masters.iter().map(Master::member).collect()
    }
}

/// The directory of an `xebec up` cluster, with accessors for the paths in it.
#[derive(Clone, Debug)]
pub struct ClusterDir(PathBuf);

impl ClusterDir {
    /// Resolves `dir` to an absolute path.
    pub fn new(dir: &Path) -> Result<ClusterDir> {
        Ok(ClusterDir(std::path::absolute(dir)?))
    }

    /// Returns the absolute path of the directory.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Fails if a new cluster would share the directory with other files, such as those of a host's master. `xebec up`
    /// could overwrite them, and `xebec down --purge` would delete them.
    pub fn check_no_foreign_files(&self) -> Result<()> {
        // A start that failed leaves these behind, and a user may prepare some of them to mount a disk or add images.
        const OWN: [&str; 7] =
            ["logs", "masters", "workers", "pki", "record", "supervisor.pid", "lost+found"];
        let mut names = self.0.read_dir().into_iter().flatten().flatten().map(|entry| entry.file_name());
        if !self.cluster().exists()
            && let Some(name) = names.find(|name| !OWN.iter().any(|own| name == own))
        {
            let dir = self.0.display();
            bail!("{dir} contains {name:?}, but no cluster of `xebec up`; choose an empty --dir");
        }
        Ok(())
    }

    /// The file that holds the [`Cluster`].
    pub fn cluster(&self) -> PathBuf {
        self.0.join("cluster.json")
    }

    /// The administrator's kubeconfig.
    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.0.join("admin.kubeconfig")
    }

    /// The directory with the CAs and the administrator's certificate.
    pub fn pki(&self) -> PathBuf {
        self.0.join("pki")
    }

    /// The file with the workers' join token.
    pub fn join_token(&self) -> PathBuf {
        self.0.join("join-token")
    }

    /// The directory with a log for each process.
    pub fn logs(&self) -> PathBuf {
        self.0.join("logs")
    }

    /// Returns a master's own directory, such as `masters/master-1`.
    pub fn master(&self, name: &str) -> PathBuf {
        self.0.join("masters").join(name)
    }

    /// The directory of the worker `name`.
    pub fn worker(&self, name: &str) -> PathBuf {
        self.0.join("workers").join(name)
    }

    /// Returns the supervisor's PID file, which the supervisor keeps locked while it runs.
    pub fn supervisor(&self) -> PathBuf {
        self.0.join("supervisor.pid")
    }

    /// Returns the readiness marker. It contains the supervisor's PID and is removed when a supervisor starts
    /// or stops.
    pub fn ready(&self) -> PathBuf {
        self.0.join("ready")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clusters_of_different_numbers_share_no_address() {
        let addresses = |number| {
            let cluster = Cluster::new("id".to_owned(), number, 3, 3, Networking::default(), true)
                .expect("valid cluster");
            let masters = cluster.masters.iter().flat_map(Master::api_addresses).map(|address| address.ip());
            masters.chain(cluster.workers.iter().map(|worker| IpAddr::V4(worker.address))).collect::<Vec<_>>()
        };
        let (first, second) = (addresses(0), addresses(1));
        assert!(first.iter().all(|address| !second.contains(address)));
    }
}
