//! The `networking.k8s.io` API group. The upstream counterparts are `pkg/apis/networking` and
//! `pkg/registry/networking`.

mod ingress;
mod ingress_class;
mod ip_address;
mod network_policy;
mod service_cidr;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] =
    &[ingress::KIND, ingress_class::KIND, ip_address::KIND, network_policy::KIND, service_cidr::KIND];
