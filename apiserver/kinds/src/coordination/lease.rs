//! Lease: validation and printer columns. The upstream counterpart is `pkg/registry/coordination/lease`.

use apimachinery::FieldErrors;
use k8s_openapi::api::coordination::v1::Lease;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<Lease>(|kind| {
    kind.create_on_update(true).unconditional_update(false).plain_finalizers().strategy(LeaseStrategy)
});

struct LeaseStrategy;

impl Strategy for LeaseStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        let duration = spec.get("leaseDurationSeconds");
        if duration.int().is_some_and(|seconds| seconds <= 0) {
            duration.invalid(errors, "must be greater than 0");
        }
        spec.get("leaseTransitions").non_negative(errors);
    }

    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("Holder"), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![row.name(), json!(row.text(&["spec", "holderIdentity"])), row.age()]
    }
}
