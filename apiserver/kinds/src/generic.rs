//! Defaulting, normalization and validation that apply to every kind.
//!
//! The upstream counterparts are `BeforeCreate` and `BeforeUpdate` in `k8s.io/apiserver/pkg/registry/rest`.

pub(crate) mod conditions;
pub(crate) mod defaults;
pub(crate) mod object_meta;
pub(crate) mod prepare;
pub(crate) mod required;
