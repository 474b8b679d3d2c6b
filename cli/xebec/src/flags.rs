//! Flag groups that several subcommands share.

pub(crate) mod cluster;
pub(crate) mod store_endpoint;
pub(crate) mod verify;

pub(crate) use ctl::point_in_time;
