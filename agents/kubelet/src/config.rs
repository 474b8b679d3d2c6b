//! What a kubelet is told. Checked by the command line; below it plain values.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Taint;
use network::Subnet;
use tokio::sync::watch;

/// Everything one kubelet needs to know. The process is in the node's network namespace already.
#[derive(Clone, Debug)]
pub struct KubeletConfig {
    /// The Node's name.
    pub node_name: String,
    /// The Node's InternalIP, where masters dial the kubelet.
    pub node_ip: Ipv4Addr,
    /// Labels to register the Node with, beside the well-known ones.
    pub node_labels: BTreeMap<String, String>,
    /// Taints to register the Node with.
    pub node_taints: Vec<Taint>,
    /// The node's share of the pod range; `None` waits for the Node's `spec.podCIDR`.
    pub pod_cidr: Option<Subnet>,
    /// The address of the cluster DNS Service.
    pub cluster_dns: Ipv4Addr,
    /// As `cluster.local`.
    pub cluster_domain: String,
    /// Where volumes and the managed containerd's data live. Survives restarts.
    pub root_dir: PathBuf,
    /// Where pods' logs are, each pod's in a folder `NAMESPACE_NAME_UID` of its own; upstream's
    /// `podLogsDir`. Workers of one machine may share it.
    pub pod_logs_dir: PathBuf,
    /// Which containerd to use.
    pub containerd: Containerd,
    /// Who makes the pod network.
    pub pod_network: PodNetwork,
    /// The HTTPS server for logs and exec.
    pub server: ServerConfig,
    /// The most pods the Node says it takes.
    pub pods_max: u32,
    /// The cgroup under which all pods' cgroups are, as `/kubepods`. Unique per worker on a machine.
    pub cgroup_root: String,
    /// How often the Node's Lease is renewed.
    pub lease_renew_interval: Duration,
    /// How long a Lease counts without renewal.
    pub lease_duration: Duration,
    /// How often the Node's status is computed; an unchanged one is written every five minutes only.
    pub node_status_interval: Duration,
    /// A folder of JSON or YAML files with pods of the node's own; `None`: there are none.
    pub static_pods_dir: Option<PathBuf>,
    /// When pods are evicted, as `memory.available<100Mi,nodefs.available<10%`.
    pub eviction_hard: String,
    /// When pods are evicted once it has lasted, in the same words.
    pub eviction_soft: String,
    /// How long each soft threshold has to last, as `memory.available=1m30s`. Every one needs it.
    pub eviction_soft_grace_period: String,
    /// The longest that a pod may take to end which a soft threshold evicts.
    pub eviction_pod_grace_max: Duration,
    /// What is kept from pods for the kubelet and its runtime, as `cpu=100m,memory=200Mi`.
    pub kube_reserved: String,
    /// What is kept from pods for the rest of the system.
    pub system_reserved: String,
    /// Unused images go when the disk is fuller than this; 100 keeps them.
    pub image_gc_high_percent: u8,
    /// They go until the disk is no fuller than this.
    pub image_gc_low_percent: u8,
    /// An image stays at least this long after the kubelet saw it first, however full the disk is.
    pub image_gc_age_min: Duration,
}

/// Which containerd serves the node.
#[derive(Clone, Debug)]
pub enum Containerd {
    /// One that the kubelet starts, configures and supervises.
    Managed(ManagedContainerd),
    /// One that runs already, by its socket. Its sandbox image and CNI folders are its own affair.
    Endpoint(PathBuf),
}

/// How to run a containerd of our own.
#[derive(Clone, Debug)]
pub struct ManagedContainerd {
    /// The program, as `containerd` or a path.
    pub binary: PathBuf,
    /// Sockets and running state: short (socket paths have 107 bytes) and not surviving a reboot, as
    /// `/run/xebec/<cluster>/<node>`.
    pub state_dir: PathBuf,
    /// Where the CNI plugins are.
    pub cni_bin_dir: PathBuf,
    /// Registries, as `10.0.0.1:5000`, that speak plain HTTP.
    pub plain_http_registries: Vec<String>,
    /// The snapshotter: `overlayfs` unless the file system cannot.
    pub snapshotter: String,
}

/// Who makes the pod network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PodNetwork {
    /// The kubelet: CNI bridge configuration and routes to the other nodes.
    Bridge {
        /// The bridge's name in the node's namespace.
        bridge: String,
        /// The links' MTU; 0 leaves the kernel's.
        mtu: u32,
    },
    /// Somebody else writes the CNI configuration and the routes.
    External,
}

/// The kubelet's HTTPS server.
#[derive(Clone, Debug)]
pub struct ServerConfig {
    /// 10250 unless there is a reason.
    pub port: u16,
    /// The serving certificate chain and its private key, PEM. New connections get the newest.
    pub certificate_pem: watch::Receiver<String>,
    /// The authority of client certificates, PEM.
    pub client_ca_pem: String,
}

impl KubeletConfig {
    /// A configuration with the usual intervals and limits.
    pub fn new(
        node_name: impl Into<String>,
        node_ip: Ipv4Addr,
        root_dir: impl Into<PathBuf>,
        containerd: Containerd,
        server: ServerConfig,
    ) -> KubeletConfig {
        let root_dir = root_dir.into();
        KubeletConfig {
            node_name: node_name.into(),
            node_ip,
            node_labels: BTreeMap::new(),
            node_taints: Vec::new(),
            pod_cidr: None,
            cluster_dns: Ipv4Addr::new(10, 96, 0, 10),
            cluster_domain: "cluster.local".to_owned(),
            pod_logs_dir: root_dir.join("logs"),
            root_dir,
            containerd,
            pod_network: PodNetwork::Bridge { bridge: "cni0".to_owned(), mtu: 0 },
            server,
            pods_max: 110,
            cgroup_root: "/kubepods".to_owned(),
            lease_renew_interval: Duration::from_secs(10),
            lease_duration: Duration::from_secs(40),
            node_status_interval: Duration::from_secs(10),
            static_pods_dir: None,
            eviction_hard: crate::eviction::thresholds::USUAL.to_owned(),
            eviction_soft: String::new(),
            eviction_soft_grace_period: String::new(),
            eviction_pod_grace_max: Duration::ZERO,
            kube_reserved: String::new(),
            system_reserved: String::new(),
            image_gc_high_percent: 85,
            image_gc_low_percent: 80,
            image_gc_age_min: Duration::from_secs(120),
        }
    }

    pub(crate) fn pod_folder(&self, uid: &str) -> PathBuf {
        self.root_dir.join("pods").join(uid)
    }

    /// Where local-path volumes on this node are; it is told to others, so that it has to be absolute.
    pub(crate) fn local_path_folder(&self) -> PathBuf {
        let root = std::path::absolute(&self.root_dir).unwrap_or_else(|_| self.root_dir.clone());
        root.join("local-path")
    }

    /// Where the pipes of commands in containers are: not where a full disk would keep them from being made.
    pub(crate) fn exec_folder(&self) -> PathBuf {
        match &self.containerd {
            Containerd::Managed(managed) => managed.state_dir.join("exec"),
            Containerd::Endpoint(_) => self.root_dir.join("exec"),
        }
    }

    pub(crate) fn cni_conf_folder(&self) -> PathBuf {
        self.root_dir.join("cni/net.d")
    }

    pub(crate) fn cni_data_folder(&self) -> PathBuf {
        self.root_dir.join("cni/networks")
    }

    pub(crate) fn containerd_root(&self) -> PathBuf {
        self.root_dir.join("containerd")
    }
}

impl ManagedContainerd {
    /// A Debian installation's paths, with state under `state_dir`.
    pub fn debian(state_dir: impl Into<PathBuf>) -> ManagedContainerd {
        ManagedContainerd {
            binary: "containerd".into(),
            state_dir: state_dir.into(),
            cni_bin_dir: "/usr/lib/cni".into(),
            plain_http_registries: Vec::new(),
            snapshotter: "overlayfs".to_owned(),
        }
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.state_dir.join("containerd.sock")
    }
}
