//! The `resource.k8s.io` API group: dynamic resource allocation (DRA).
//!
//! The upstream counterparts are `pkg/apis/resource` and `pkg/registry/resource`.

mod device_class;
mod device_taint_rule;
mod devices;
mod resource_claim;
mod resource_claim_template;
mod resource_slice;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[
    device_class::KIND,
    device_taint_rule::KIND,
    resource_claim::KIND,
    resource_claim_template::KIND,
    resource_slice::KIND,
];
