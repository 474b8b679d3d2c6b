//! The `discovery.k8s.io` API group. The upstream counterpart is `pkg/apis/discovery`.

mod endpoint_slice;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[endpoint_slice::KIND];
