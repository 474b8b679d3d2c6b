//! The `node.k8s.io` API group. The upstream counterpart is `pkg/apis/node`. Node itself is in the core
//! group.

mod runtime_class;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[runtime_class::KIND];
