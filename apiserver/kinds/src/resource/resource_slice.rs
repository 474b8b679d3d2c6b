//! ResourceSlice: validation and printer columns. The upstream counterpart is
//! `pkg/registry/resource/resourceslice`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::api::resource::v1::ResourceSlice;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::selectable_field::SelectableField;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<ResourceSlice>(|kind| {
    kind.not_enforced("dynamic resource allocation is not implemented")
        .generation(true)
        .selectable_fields([SelectableField::new("spec.nodeName"), SelectableField::new("spec.driver")])
        .strategy(ResourceSliceStrategy)
});

struct ResourceSliceStrategy;

impl Strategy for ResourceSliceStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        spec.get("driver").require_name(errors, |name| names::dns1123_subdomain(&name.to_lowercase()));
        spec.get2("pool", "name").require(errors);
        let count = spec.get2("pool", "resourceSliceCount");
        if count.int().unwrap_or(0) <= 0 {
            errors.push(FieldError::invalid(
                &count.path,
                count.int().unwrap_or(0),
                "must be greater than zero",
            ));
        }
        let node_selections = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];
        let given = node_selections.iter().filter(|name| !spec.get(name).is_zero()).count();
        let detail =
            "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
        match given {
            0 => spec.required(errors, detail),
            1 => {}
            _ => spec.invalid(errors, &format!("{detail}, but multiple fields are set")),
        }
        let mut seen = BTreeSet::new();
        for device in spec.get("devices").items() {
            let name = device.get("name");
            name.require_name(errors, names::dns1123_label);
            if !name.is_zero() && !seen.insert(name.text()) {
                errors.push(FieldError::duplicate(&device.path, name.text()));
            }
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        let (after, before) = (new.get("spec"), old.get("spec"));
        after.get("driver").require_unchanged(&before.get("driver"), errors);
        after.get2("pool", "name").require_unchanged(&before.get2("pool", "name"), errors);
        after.get("nodeName").require_unchanged(&before.get("nodeName"), errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            Column::name(),
            Column::string("Node"),
            Column::string("Driver"),
            Column::string("Pool"),
            Column::age(),
        ]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![
            row.name(),
            json!(row.text(&["spec", "nodeName"])),
            json!(row.text(&["spec", "driver"])),
            json!(row.text(&["spec", "pool", "name"])),
            row.age(),
        ]
    }
}
