//! Flag groups and value parsers that several subcommands share.

pub(crate) mod backup;
pub(crate) mod cluster;
pub(crate) mod components;
pub(crate) mod duration;
pub(crate) mod identity;
pub(crate) mod networking;
pub(crate) mod node;
pub(crate) mod node_monitor;
pub(crate) mod store_endpoint;
pub(crate) mod timeouts;

pub(crate) use ctl::point_in_time;
