//! The pod scheduler, the counterpart of kube-scheduler (`pkg/scheduler`).
//!
//! # Invariants
//! - Decisions are pure: [`schedule`] takes a [`ClusterView`] and a pod, and returns a node or upstream's
//!   reasons why none fits.
//! - The scheduler acts only under the leader lease. Bindings carry the Raft term as a fencing token, and no
//!   decision is made before the informers have reached the term's first revision.
//! - The cache is updated incrementally, and only on the lease holder. Other pods are examined only if
//!   affinity, spread or volume rules require it.
//! - A pod counts against its node as soon as its binding is sent or its volumes are being provisioned.
//! - Capacity freed by preemption is reserved for the preemptor; only a higher-priority pod can take it.
//!
//! # Non-goals
//! Extenders, profiles and volume attach limits.

pub mod algorithm;
mod cache;
mod devices;
mod event_handlers;
mod metrics;
pub mod plugins;
pub mod pod_info;
pub mod preemption;
mod run;
pub mod snapshot;
mod storage_caches;

pub use algorithm::{Rotation, Unschedulable, schedule};
pub use run::{SchedulerConfig, run};
pub use snapshot::ClusterView;
