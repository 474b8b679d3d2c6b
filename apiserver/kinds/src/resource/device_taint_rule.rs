//! DeviceTaintRule: validation and printer columns. The upstream counterpart is
//! `pkg/registry/resource/devicetaintrule`.

use apimachinery::{FieldErrors, names};
use k8s_openapi::api::resource::v1::DeviceTaintRule;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::generic::conditions::validate_conditions;
use crate::resource::devices::{CONDITIONS_MAX, validate_pool_name, validate_taint};
use crate::storage::names::validate_driver_name;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<DeviceTaintRule>(|kind| {
    kind.generation(true).unconditional_update(false).strategy(DeviceTaintRuleStrategy)
});

struct DeviceTaintRuleStrategy;

impl Strategy for DeviceTaintRuleStrategy {
    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let selector = object.get2("spec", "deviceSelector");
        if !selector.get("driver").is_absent() {
            validate_driver_name(&selector.get("driver"), errors);
        }
        if !selector.get("pool").is_absent() {
            validate_pool_name(&selector.get("pool"), errors);
        }
        selector.get("device").check_given_name(errors, names::dns1123_label);
        validate_taint(&object.get2("spec", "taint"), errors);
    }

    fn validate_status_update(&self, new: &FieldRef<'_>, _old: &FieldRef<'_>, errors: &mut FieldErrors) {
        let conditions = new.get2("status", "conditions");
        validate_conditions(&conditions, errors);
        conditions.at_most(errors, CONDITIONS_MAX);
    }

    fn columns(&self) -> Vec<Column> {
        let taint = ["Key", "Value", "Effect", "TimeAdded"].map(Column::string);
        [Column::name()].into_iter().chain(taint).chain([Column::age()]).collect()
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        let taint = |field| json!(row.text(&["spec", "taint", field]));
        let added = json!(row.since(&["spec", "taint", "timeAdded"]));
        vec![row.name(), taint("key"), taint("value"), taint("effect"), added, row.age()]
    }
}
