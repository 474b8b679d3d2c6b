//! The rules that keep a restored or recovered cluster from running beside the one that it supersedes (ADR 22). etcd
//! and kubeadm have no counterpart: they leave it to the operator.
//!
//! Masters exchange [`Announcement`]s. One that hears of a later cluster stops for good, and reports the voters that
//! it knows of. The later cluster serves once a majority of each such set has stopped. As in the first phase of Paxos,
//! two majorities share a master, which tells the earlier of two successors to stop, or the later one to wait for it.
//!
//! A master's state is its [`Records`], which determine its [`Phase`]. These events change them:
//!
//! | event | decision |
//! |---|---|
//! | the operator restores or recovers | [`Records::plan_successor`] |
//! | the operator declares masters lost | [`Pending::declare_lost`] |
//! | an announcement arrives, in a request or a response | [`Announcement::superseded_after`] |
//! | a round of requests ends on a waiting master | [`Succession::advance`] |
//! | a round ends on a serving master | [`Succession::find_running`] |
//!
//! # Invariants
//! - Everything here is pure, and `tests/model` checks it.
//! - The caller saves a changed record before it announces the change or acts on it.
//! - The caller announces `has_stopped` only in [`Phase::Superseded`], and only once its store has stopped.

mod announcement;
mod records;
mod successor;

pub use announcement::{Announcement, Generation, Peer, Superseded, VoterSets, list};
pub use records::{Phase, Records};
pub use successor::{Pending, Reply, Round, Succession, UnknownVoter};
