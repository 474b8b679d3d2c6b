//! Disk and wire formats: log entries, peer messages and the serialized forms of openraft's types.

pub(crate) mod codec;
pub(crate) mod envelope;
pub(crate) mod raft_types;
pub(crate) mod raft_values;
pub(crate) mod rpc;
