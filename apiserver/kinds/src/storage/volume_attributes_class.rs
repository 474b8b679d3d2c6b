//! VolumeAttributesClass: validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/storage/volumeattributesclass`.

use apimachinery::FieldErrors;
use k8s_openapi::api::storage::v1::VolumeAttributesClass;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::json::semantic_eq;
use crate::storage::names::{validate_parameters, validate_provisioner};
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<VolumeAttributesClass>(|kind| kind.strategy(VolumeAttributesClassStrategy));

struct VolumeAttributesClassStrategy;

impl Strategy for VolumeAttributesClassStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        validate_provisioner(&object.get("driverName"), errors);
        let parameters = object.get("parameters");
        validate_parameters(&parameters, errors);
        if parameters.is_empty() {
            parameters.required(errors, "must contain at least one key/value pair");
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        for name in ["driverName", "parameters"] {
            if !semantic_eq(new.get(name).value, old.get(name).value) {
                new.get(name).forbidden(errors, &format!("updates to {name} are forbidden."));
            }
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("DriverName"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![row.name(), json!(row.text(&["driverName"])), row.age()]
    }
}
