//! The `certificates.k8s.io` API group. The upstream counterpart is `pkg/apis/certificates`.

mod certificate_signing_request;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[certificate_signing_request::KIND];
