//! The `apiregistration.k8s.io` API group. The upstream counterpart is
//! `k8s.io/kube-aggregator/pkg/apis/apiregistration`.

mod api_service;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[api_service::KIND];
