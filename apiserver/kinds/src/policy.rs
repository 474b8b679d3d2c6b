//! The `policy` API group. The upstream counterpart is `pkg/apis/policy`.

mod pod_disruption_budget;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[pod_disruption_budget::KIND];
