//! Cluster bootstrap: the configuration on disk, and how masters and workers join, rejoin or are restored.
//! The upstream counterpart is kubeadm.

pub(crate) mod endpoint;
pub(crate) mod host_certificates;
pub(crate) mod join_client;
pub(crate) mod local_cluster;
pub(crate) mod local_provisioning;
pub(crate) mod master_config;
pub(crate) mod master_join;
pub(crate) mod multi_host;
pub(crate) mod preflight;
pub(crate) mod restore;
pub(crate) mod wiped_master_rejoin;
pub(crate) mod worker_join;
