//! How everything in `agents/` and `cli/` talks to the API server.
//!
//! # Invariants
//! - An agent never moves to a holder that led before one it has seen.
//! - When the leader lease moves, watches end and resume at the new holder from the last
//!   resourceVersion: nothing is listed again.
//! - Work that must not outlive the leader lease goes through an [`in_process::client`] with a fence:
//!   every write carries the term in which it was decided.
//!
//! # Deliberately absent
//! No retry of writes: whether a write may be repeated is the caller's knowledge. No store: agents
//! know the API only.
//!
//! Reading order: [`tls`] and [`transport`] (bytes to a master), [`leader`] (which master),
//! [`in_process`] and [`leading`] (the masters' own agents), [`informer`] and [`workqueue`] (what
//! reconcile loops stand on), [`recorder`] and [`events`] (CoreEvents), [`quantity`],
//! [`pod_resources`], [`node_selector`], [`node_fit`], [`volume_claims`] (what several agents must read
//! alike).

pub mod discovery;
pub mod event_queue;
pub mod event_recorder;
pub mod in_process;
pub mod informer;
pub mod leader_election;
pub mod node_fit;
pub mod node_selector;
pub mod pod_resources;
pub mod quantity;
pub mod quota;
mod resource_views;
pub mod tls;
pub mod transport;
pub mod volume_claims;
pub mod workqueue;

pub use event_queue::EventQueue;
pub use event_recorder::Recorder;
pub use informer::{Change, Informer, Informers, ObjectKey};
pub use k8s_openapi;
pub use kube;
pub use leader_election::runner::while_held;
pub use leader_election::{HeldLease, Leader};
pub use tls::{ClientTls, Trust};
pub use transport::{ConnectConfig, ConnectError, Connection};
pub use workqueue::{WorkItem, Workqueue, catch_panic};
