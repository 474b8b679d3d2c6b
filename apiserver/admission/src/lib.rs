//! Admission: what happens to an object between authorization and the store. Mutating plugins fill in what the
//! cluster knows and the client does not; validating plugins refuse what the cluster does not want.
//!
//! Invariants:
//! - Plugins run in the fixed order of [`Admission::new`]; all mutating ones run before any validating one.
//! - A plugin reads the cluster only through [`View`], and no clock and no randomness at all: the time and a random
//!   suffix come with the request.
//! - Running the chain twice over its own result changes nothing.
//! - An error names the object and says why, in the words that upstream uses.
//!
//! - What a request uses of a quota is decided here and written by the caller, together with the object.
//!
//! Deliberately absent: webhooks and CEL policies, and defaults and validation that depend on the
//! object alone (those are in `kinds`).

mod certificates;
mod chain;
mod claim_resize;
mod default_classes;
mod default_toleration_seconds;
mod limit_ranger;
mod namespace_lifecycle;
mod node_restriction;
mod object_in_use;
mod pod_resources;
mod pod_security;
mod priority;
mod remarks;
mod request;
mod resource_quota;
mod runtime_class;
mod service_account;
mod taint_nodes;
mod topology_labels;
mod view;

pub use chain::Admission;
pub use priority::system_priority_classes;
pub use remarks::Diagnostics;
pub use request::{AdmissionRequest, Operation};
pub use view::View;
