//! Cluster bootstrap: the configuration on disk, and how masters and workers join, rejoin or are restored.
//! The upstream counterpart is kubeadm.

pub mod endpoint;
pub mod host_certificates;
pub mod join_client;
pub mod local_cluster;
pub mod local_provisioning;
pub mod master_config;
pub mod master_join;
pub mod multi_host;
pub mod preflight;
pub mod recovery;
pub mod relocation;
pub mod restore;
pub mod wiped_master_rejoin;
pub mod worker_join;
