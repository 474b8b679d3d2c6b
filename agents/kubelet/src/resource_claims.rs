//! Dynamic resource allocation: has drivers prepare the ResourceClaims of pods, and passes their CDI devices to the
//! runtime. The upstream counterpart is `pkg/kubelet/cm/dra`.
//!
//! # Invariants
//! - A pod gets no sandbox and no container until all its claims are reserved for it and prepared.
//! - A claim is in the checkpoint before a driver hears of it, and until every driver has unprepared it.
//! - A pod is neither reported as finished nor deleted while it has a claim here, because either frees its devices.

#[allow(unreachable_pub)]
mod api {
    tonic::include_proto!("dra");
}
pub(crate) mod drivers;
pub(crate) mod error;
pub(crate) mod manager;
