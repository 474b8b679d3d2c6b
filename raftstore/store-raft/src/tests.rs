//! Tests of in-process clusters with real disks and clocks, and a network that can be partitioned.

mod backups;
mod clones;
mod cluster;
mod corruption_check;
mod damage;
mod failover;
mod feature_levels;
mod key_history;
mod lost_messages;
mod membership;
mod peer_identity;
mod storage;
mod writes;

pub(crate) use cluster::{Cluster, member};
