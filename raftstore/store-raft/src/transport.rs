//! Peer transport.

pub mod grpc;
