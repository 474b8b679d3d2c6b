//! LimitRange: defaults and validation. The upstream counterpart is `pkg/registry/core/limitrange`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::api::core::v1::LimitRange;
use resources::Quantity;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::core::resource_list::{is_native, validate_container_resource_name};
use crate::field_ref::FieldRef;
use crate::json::{Fields, ensure_object, field, set_if_zero};
use crate::strategy::Strategy;

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<LimitRange>(|kind| kind.create_on_update(true).strategy(LimitRangeStrategy));

struct LimitRangeStrategy;

impl Strategy for LimitRangeStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        if type_name == "LimitRangeItem" && field(fields, "type") == "Container" {
            set_container_limit_defaults(fields);
        }
    }

    fn prepare_for_create(&self, fields: &mut Fields) {
        if let Some(metadata) = ensure_object(fields, &["metadata"]) {
            let uid = field(metadata, "uid").to_owned();
            set_if_zero(metadata, "name", uid);
        }
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let mut seen = BTreeSet::new();
        for item in object.get2("spec", "limits").items() {
            let limited = item.get("type");
            let name = limited.text();
            let messages = names::qualified_name(name);
            let known = name.contains('/') || ["Pod", "Container", "PersistentVolumeClaim"].contains(&name);
            if messages.is_empty() && !known {
                limited.invalid(errors, "must be a standard limit type or fully qualified");
            }
            errors.push_invalid(&limited.path, name, messages);
            if seen.contains(&name) {
                errors.push(FieldError::duplicate(&limited.path, name));
            }
            seen.insert(name);
            let sizes = [item.get2("min", "storage"), item.get2("max", "storage")];
            if name == "PersistentVolumeClaim" && sizes.iter().all(FieldRef::is_absent) {
                let detail = "either minimum or maximum storage value is required, but neither was provided";
                item.get("limits").required(errors, detail);
            }
            if name == "Pod" {
                for name in ["default", "defaultRequest"] {
                    if !item.get(name).is_empty() {
                        item.get(name).forbidden(errors, "may not be specified when `type` is 'Pod'");
                    }
                }
            }
            validate_ratios(&item, errors);
            for (resource, request) in item.get("defaultRequest").entries() {
                let limit = item.get2("default", resource);
                let may_overcommit = is_native(resource) && !resource.starts_with("hugepages-");
                if !may_overcommit && !limit.is_absent() && limit.quantity() != request.quantity() {
                    let (limit, value) = (limit.text(), request.text());
                    request.invalid(
                        errors,
                        &format!(
                            "default value {limit} must equal to defaultRequest value {value} in {resource}"
                        ),
                    );
                }
            }
            for list in ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"] {
                for (resource, amount) in item.get(list).entries() {
                    if matches!(name, "Pod" | "Container") {
                        validate_container_resource_name(resource, &amount, errors);
                    } else {
                        errors.push_invalid(&amount.path, resource, names::qualified_name(resource));
                    }
                }
            }
            let order = [
                ("min", "min", "max", "min value {} is greater than max value {}"),
                (
                    "defaultRequest",
                    "min",
                    "defaultRequest",
                    "min value {} is greater than default request value {}",
                ),
                (
                    "defaultRequest",
                    "defaultRequest",
                    "max",
                    "default request value {} is greater than max value {}",
                ),
                (
                    "defaultRequest",
                    "defaultRequest",
                    "default",
                    "default request value {} is greater than default limit value {}",
                ),
                ("default", "min", "default", "min value {} is greater than default value {}"),
                ("default", "default", "max", "default value {} is greater than max value {}"),
            ];
            for (reported, small, large, detail) in order {
                for (name, low) in item.get(small).entries() {
                    let high = item.get(large).get(name);
                    let amounts = (Quantity::from_value(low.value), Quantity::from_value(high.value));
                    if let (Some(a), Some(b)) = amounts
                        && a.millis() > b.millis()
                    {
                        let detail = detail.replacen("{}", low.text(), 1).replacen("{}", high.text(), 1);
                        // For some pairs, upstream reports the value being compared against.
                        let shown = if (reported == large) == (reported == "default") {
                            low.value
                        } else {
                            high.value
                        };
                        errors.push(FieldError::invalid(
                            &item.get(reported).path.key(name),
                            shown.clone(),
                            detail,
                        ));
                    }
                }
            }
        }
    }
}

/// Requires each `maxLimitRequestRatio` to be between 1 and `max / min`.
fn validate_ratios(item: &FieldRef<'_>, errors: &mut FieldErrors) {
    let amount = |field: &FieldRef<'_>| {
        Quantity::from_value(field.value).map(|amount| amount.millis() as f64 / 1000.0)
    };
    for (name, field) in item.get("maxLimitRequestRatio").entries() {
        let Some(ratio) = amount(&field) else { continue };
        if ratio < 1.0 {
            field.invalid(errors, &format!("ratio {} is less than 1", field.text()));
        }
        if let (Some(max), Some(min)) = (amount(&item.get2("max", name)), amount(&item.get2("min", name)))
            && ratio > max / min
        {
            field.invalid(
                errors,
                &format!("ratio {} is greater than max/min = {:.6}", field.text(), max / min),
            );
        }
    }
}

/// Defaults the limit to `max`, and the request to the default limit or else to `min`.
fn set_container_limit_defaults(fields: &mut Fields) {
    for (target, source) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
        let from = fields.get(source).and_then(Value::as_object).cloned().unwrap_or_default();
        if from.is_empty() {
            continue;
        }
        if let Some(to) = ensure_object(fields, &[target]) {
            for (name, quantity) in from {
                to.entry(name).or_insert(quantity);
            }
        }
    }
}
