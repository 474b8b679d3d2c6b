//! Fixtures for the live tests: a fake API server and a namespace topology.

pub(crate) mod api;
pub(crate) mod cluster;
