//! Member bootstrap: decides whether a member restarts under its ID, creates a cluster, joins one, or replaces
//! its wiped former self. The etcd counterpart is `server/etcdserver/bootstrap.go`.
//!
//! # Invariant
//! A member that has lost its data never runs under its old ID. It has forgotten its votes and the entries it
//! acknowledged, so it could help elect a leader that lacks committed writes.
//!
//! Peers recognize such a member by its client URL. The initial membership and newly added members have none,
//! and every member publishes its own once it has started (see [`publish`]).

pub(crate) mod cluster;
pub(crate) mod identity;
pub(crate) mod provisioned;
pub(crate) mod publish;
pub(crate) mod repair;
mod wiped_member;
