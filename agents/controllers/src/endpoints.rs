//! Where a Service's traffic goes: EndpointSlices, and the older Endpoints beside them.
//!
//! Reading order: [`targets`] (pods and ports), [`slices`], [`legacy`], [`mirroring`].

pub mod legacy;
pub mod mirroring;
pub mod slices;
pub mod targets;
