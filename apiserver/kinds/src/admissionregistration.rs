//! The `admissionregistration.k8s.io` API group: admission webhooks and CEL admission policies.
//!
//! The upstream counterparts are `pkg/apis/admissionregistration` and `pkg/registry/admissionregistration`.

mod admission_policy;
mod admission_policy_binding;
mod match_resources;
pub(crate) mod policy_expressions;
mod webhook_configuration;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[
    admission_policy::VALIDATING,
    admission_policy::MUTATING,
    admission_policy_binding::VALIDATING,
    admission_policy_binding::MUTATING,
    webhook_configuration::VALIDATING,
    webhook_configuration::MUTATING,
];
