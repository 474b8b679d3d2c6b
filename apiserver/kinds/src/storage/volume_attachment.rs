//! VolumeAttachment: defaults, validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/storage/volumeattachment`.

use apimachinery::FieldErrors;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::core::persistent_volume::set_volume_spec_defaults;
use crate::field_ref::FieldRef;
use crate::json::Fields;
use crate::storage::names::{validate_driver_name, validate_subdomain};
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<VolumeAttachment>(|kind| {
    kind.unconditional_update(false).strategy(VolumeAttachmentStrategy)
});

struct VolumeAttachmentStrategy;

impl Strategy for VolumeAttachmentStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        set_volume_spec_defaults(type_name, fields);
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        validate_driver_name(&spec.get("attacher"), errors);
        validate_subdomain(&spec.get("nodeName"), errors);
        let source = spec.get("source");
        let (inline, volume) = (source.get("inlineVolumeSpec"), source.get("persistentVolumeName"));
        let detail = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
        match (inline.is_absent(), volume.is_absent()) {
            (true, true) => source.required(errors, detail),
            (false, false) => source.forbidden(errors, detail),
            (true, false) if volume.is_zero() => {
                volume.required(errors, "must specify non empty persistentVolumeName");
            }
            _ => {}
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        new.get("spec").require_unchanged(&old.get("spec"), errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![
            Column::name(),
            Column { format: "name".into(), ..Column::string("Attacher") },
            Column::string("PV"),
            Column::string("Node"),
            Column::boolean("Attached"),
            Column::age(),
        ]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![
            row.name(),
            json!(row.text(&["spec", "attacher"])),
            json!(row.text(&["spec", "source", "persistentVolumeName"])),
            json!(row.text(&["spec", "nodeName"])),
            json!(row.is_true(&["status", "attached"])),
            row.age(),
        ]
    }
}
