//! Communication between members.
//!
//! Raft RPCs are sent and handled over any [`store_env::PeerNet`]. [`grpc`] is the production implementation;
//! the simulator provides another.

pub(crate) mod backlog;
pub mod grpc;
pub(crate) mod peer_service;
pub(crate) mod raft_client;
pub(crate) mod snapshot_receiver;
