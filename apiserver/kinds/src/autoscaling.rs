//! The `autoscaling` API group. The upstream counterparts are `pkg/apis/autoscaling` and
//! `pkg/registry/autoscaling`.

mod horizontal_pod_autoscaler;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[horizontal_pod_autoscaler::V2, horizontal_pod_autoscaler::V1];
