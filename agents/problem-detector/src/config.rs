//! What the checks of one node test.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use network::Subnet;
use serde::{Deserialize, Serialize};

/// The settings of a worker that its checks depend on. It contains no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    /// The name of the Node.
    pub node_name: String,
    /// The address of the kubelet.
    pub node_ip: Ipv4Addr,
    /// The port of this kubelet, and of the others.
    pub kubelet_port: u16,
    /// The name of the worker's network namespace, if it is not that of the host.
    pub netns: Option<String>,
    /// The worker's directory, as an absolute path.
    pub dir: PathBuf,
    /// The directory of CNI configurations.
    pub cni_conf_dir: PathBuf,
    /// The directory of CNI plugins, or `None` if the runtime is not the worker's own.
    pub cni_bin_dir: Option<PathBuf>,
    /// The CIDR that contains every node's pod CIDR.
    pub pod_cidr: Subnet,
    /// The cluster IP of the `kubernetes` Service, or `None` if another program implements Services.
    pub api_service: Option<Ipv4Addr>,
    /// Cluster DNS, or `None` if another program serves it.
    pub dns: Option<ClusterDns>,
}

/// How pods use cluster DNS.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterDns {
    /// The name server of pods.
    pub address: Ipv4Addr,
    /// The cluster domain, such as `cluster.local`.
    pub domain: String,
}

impl Config {
    /// Returns the file in a worker's directory in which the worker leaves this configuration for `xebec doctor`.
    pub fn file(dir: &Path) -> PathBuf {
        dir.join("checks.json")
    }

    /// Writes that file. It needs no sync, because each start writes it again.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let (file, new) = (Config::file(&self.dir), self.dir.join("checks.json.new"));
        std::fs::write(&new, serde_json::to_vec_pretty(self)?)?;
        Ok(std::fs::rename(new, file)?)
    }
}
