//! The paths, requests and responses of Xebec's own endpoints below `/xebec/v1`, shared by the masters that serve
//! them and by their clients. The Kubernetes counterpart is `k8s.io/api`.
//!
//! The endpoints whose messages carry a cluster's PKI or configuration are defined next to those, in `cluster`.
//!
//! # Invariants
//! - The JSON form is stable. A new field has a default, so that masters and clients of adjacent releases interoperate.

pub mod drill;
pub mod leader;
pub mod members;
pub mod pressure;
pub mod status;

/// The request header with which a list or watch asks for only a part of each object. A master that does not know the
/// part sends whole objects.
pub const PROJECTION_HEADER: &str = "xebec-projection";
/// The part of Nodes and EndpointSlices that workers use. A release that needs more must ask under a new name.
pub const WORKER_PROJECTION: &str = "worker.v1";
