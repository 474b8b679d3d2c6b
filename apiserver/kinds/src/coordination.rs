//! The `coordination.k8s.io` API group. The upstream counterpart is `pkg/apis/coordination`.

mod lease;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[lease::KIND];
