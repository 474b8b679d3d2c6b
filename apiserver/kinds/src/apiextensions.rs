//! The `apiextensions.k8s.io` API group. The upstream counterpart is
//! `k8s.io/apiextensions-apiserver/pkg/apis/apiextensions`.

mod custom_resource_definition;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[custom_resource_definition::KIND];
