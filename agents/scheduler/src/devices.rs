//! Dynamic resource allocation: chooses the devices of a pod's ResourceClaims. The upstream counterparts are the
//! `DynamicResources` plugin and `k8s.io/dynamic-resource-allocation/structured`.
//!
//! Everything but `binder` and `journal` is pure.
//!
//! # Invariants
//! - A device is never allocated twice. Each attempt counts the allocations in the cache, and those whose write may still
//!   take effect. A previous leader's writes are either in the cache or fenced.
//! - A pod is bound only after all its claims are allocated and reserved for it.
//! - The work of one attempt is bounded, by counting and not by a clock.

mod allocator;
pub(crate) mod binder;
pub(crate) mod error;
mod extended;
pub(crate) mod filter;
mod inventory;
mod journal;
mod request;
mod result;
#[cfg(test)]
mod tests;
