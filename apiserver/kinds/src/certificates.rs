//! The `certificates.k8s.io` API group. The upstream counterpart is `pkg/apis/certificates`.

mod certificate_signing_request;
mod cluster_trust_bundle;
mod pod_certificate_request;
pub(crate) mod signer;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] =
    &[certificate_signing_request::KIND, cluster_trust_bundle::KIND, pod_certificate_request::KIND];
