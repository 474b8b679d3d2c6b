//! DeviceTaintRule. The upstream counterpart is `pkg/registry/resource/devicetaintrule`.

use k8s_openapi::api::resource::v1::DeviceTaintRule;

use crate::builtin_kind::BuiltinKind;

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<DeviceTaintRule>(|kind| {
    kind.not_enforced("dynamic resource allocation is not implemented")
});
