//! The API client and controller building blocks shared by `agents/` and `cli/`. The upstream counterpart is
//! `k8s.io/client-go`.
//!
//! - Connections: [`tls`], [`transport`], [`in_process`], [`retry_budget`], [`discovery`] and [`leader_election`].
//! - Reconcile loops: [`informer`], [`workqueue`], [`quarantine`], [`event_recorder`], [`event_queue`] and
//!   [`metrics`].
//! - Rules on which several agents must agree (`k8s.io/component-helpers`): [`quantity`], [`pod_resources`],
//!   [`quota`], [`node_selector`], [`node_fit`], [`load_balancer`], [`resource_claims`] and [`volume_claims`].
//!
//! # Invariants
//! - An agent never switches to a leader older than one that it has already seen.
//! - When leadership changes, watches resume on the new leader from the last resourceVersion, without a
//!   relist.
//! - Work that must not outlive the leader lease uses a fenced [`in_process::client`], so every write carries
//!   the term in which it was decided.
//!
//! Writes are never retried here, because only the caller knows whether a write is idempotent. Agents use
//! only the API and have no access to the store.

pub mod discovery;
pub mod event_queue;
pub mod event_recorder;
pub mod in_process;
pub mod informer;
pub mod label_selector;
pub mod leader_election;
pub mod load_balancer;
pub mod metrics;
pub mod node_fit;
pub mod node_selector;
mod path_segment;
pub mod pod_resources;
pub mod quantity;
pub mod quarantine;
pub mod quota;
pub mod resource_claims;
mod resource_views;
mod rest_metrics;
pub mod retry_budget;
pub mod transport;
pub mod volume_claims;
pub mod workqueue;

pub use ::transport::tls;
pub use event_queue::EventQueue;
pub use event_recorder::Recorder;
pub use informer::{Change, Informer, Informers, ObjectKey};
pub use k8s_openapi;
pub use kube;
pub use leader_election::runner::while_held;
pub use leader_election::{HeldLease, Leader};
pub use path_segment::path_segment;
pub use resources::{duration, json, methods, service_limits, version, zero_values};
pub use tls::{ClientTls, Trust};
pub use transport::{ConnectConfig, ConnectError, Connection};
pub use workqueue::{QueueGroup, WorkItem, Workqueue, catch_panic};
