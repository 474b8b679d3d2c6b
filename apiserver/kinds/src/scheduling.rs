//! The `scheduling.k8s.io` API group. The upstream counterpart is `pkg/apis/scheduling`.

mod priority_class;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[priority_class::KIND];
