//! Flag groups and value parsers that several subcommands share.

pub(crate) mod backup;
pub(crate) mod duration;
pub(crate) mod identity;
pub(crate) mod kubeconfig;
pub(crate) mod networking;
pub(crate) mod node;
pub(crate) mod node_monitor;
pub(crate) mod object;
pub(crate) mod point_in_time;
pub(crate) mod store_endpoint;
pub(crate) mod timeouts;
