//! ResourceQuota evaluators: the usage of an object and the scopes that it matches. The upstream counterpart is
//! `pkg/quota/v1/evaluator/core`.
//!
//! Admission charges usage and the quota controller recalculates it, so both must use these functions.

pub mod devices;
pub mod scope;
pub mod usage;
