//! Replicas in one process, on real disks and clocks, with calls that can be cut.

mod backups;
mod cluster;
mod divergence;
mod failover;
mod levels;
mod members;
mod past;
mod storage;
mod writes;

pub(crate) use cluster::{Cluster, member};
