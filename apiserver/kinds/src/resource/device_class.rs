//! DeviceClass: validation and printer columns. The upstream counterpart is
//! `pkg/registry/resource/deviceclass`.

use apimachinery::FieldErrors;
use k8s_openapi::api::resource::v1::DeviceClass;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<DeviceClass>(|kind| {
    kind.not_enforced("dynamic resource allocation is not implemented")
        .generation(true)
        .strategy(DeviceClassStrategy)
});

struct DeviceClassStrategy;

impl Strategy for DeviceClassStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        validate_device_selectors(&object.get2("spec", "selectors"), errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![row.name(), row.age()]
    }
}

/// Requires a CEL expression in every device selector.
pub(crate) fn validate_device_selectors(selectors: &FieldRef<'_>, errors: &mut FieldErrors) {
    for selector in selectors.items() {
        if selector.get("cel").is_absent() {
            selector.get("cel").required(errors, "");
        } else {
            selector.get2("cel", "expression").require(errors);
        }
    }
}
