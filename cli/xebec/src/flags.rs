//! Flag groups that several subcommands share.

pub(crate) mod backup_source;
pub(crate) mod cluster;
pub(crate) mod store_endpoint;

pub(crate) use ctl::point_in_time;
