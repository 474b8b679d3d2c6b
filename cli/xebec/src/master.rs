//! The components of a master process. `commands/master.rs` starts and stops them.

pub(crate) mod agents;
pub(crate) mod api_server;
pub(crate) mod api_watchdog;
pub(crate) mod audit_log;
pub(crate) mod backups;
pub(crate) mod certificates_endpoint;
pub(crate) mod drill_endpoint;
pub(crate) mod etcd_api;
pub(crate) mod events;
pub(crate) mod join_endpoint;
pub(crate) mod kubelet_dialer;
pub(crate) mod loopback;
pub(crate) mod master_tokens;
pub(crate) mod member_endpoint;
pub(crate) mod node;
pub(crate) mod readiness;
pub(crate) mod runtimes;
pub(crate) mod secrets_encryption;
pub(crate) mod virtual_ip;
