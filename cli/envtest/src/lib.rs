//! A throwaway control plane for tests: a master's API server on a store in memory, in one process (ADR 27). The
//! counterparts are controller-runtime's `pkg/envtest` and the binaries that `setup-envtest` downloads.
//!
//! [`standalone`] serves tests in any language. [`assets`] writes the scripts through which envtest starts
//! [`kube_apiserver`] and [`etcd`]. Both kinds of control plane serve [`rollback`].
//!
//! # Invariants
//! - Only the store of this crate can roll back. It opens no data directory and has no peers.
//! - Revisions never decrease, not even in a rollback.
//! - Nothing needs root, a fixed port or a fixed path, and no process outlives its parent.

mod agents;
pub mod assets;
mod control_plane;
pub mod etcd;
mod hollow_nodes;
pub mod kube_apiserver;
mod lifetime;
mod memory_store;
pub mod rollback;
pub mod standalone;

pub use agents::AgentArgs;
