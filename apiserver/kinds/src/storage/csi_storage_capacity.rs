//! CSIStorageCapacity: validation and printer columns.
//!
//! The upstream counterpart is `pkg/registry/storage/csistoragecapacity`.

use apimachinery::FieldErrors;
use k8s_openapi::api::storage::v1::CSIStorageCapacity;
use resources::Quantity;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::storage::names::validate_subdomain;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<CSIStorageCapacity>(|kind| {
    kind.not_enforced("the scheduler ignores storage capacity")
        .unconditional_update(false)
        .strategy(CSIStorageCapacityStrategy)
});

struct CSIStorageCapacityStrategy;

impl Strategy for CSIStorageCapacityStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        validate_subdomain(&object.get("storageClassName"), errors);
        object.get("nodeTopology").selector(errors);
        let capacity = object.get("capacity");
        if Quantity::from_value(capacity.value).is_some_and(|amount| amount.is_negative()) {
            capacity.invalid(errors, "must be greater than or equal to 0");
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        for name in ["nodeTopology", "storageClassName"] {
            new.get(name).require_unchanged(&old.get(name), errors);
        }
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("StorageClassName"), Column::string("Capacity")]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![row.name(), json!(row.text(&["storageClassName"])), json!(row.text_or(&["capacity"], "<unset>"))]
    }
}
