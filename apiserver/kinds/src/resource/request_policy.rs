//! Validation of the `requestPolicy` of a device's capacity, which says in what amounts claims may share it.

use apimachinery::{FieldError, FieldErrors};
use resources::Quantity;

use crate::field_ref::FieldRef;
use crate::resource::devices::bounded;

const VALUES_MAX: usize = 10;

pub(super) fn validate_request_policy(capacity: &FieldRef<'_>, errors: &mut FieldErrors) {
    let policy = capacity.get("requestPolicy");
    let (values, range) = (policy.get("validValues"), policy.get("validRange"));
    let total = capacity.get("value").quantity().unwrap_or_default();
    match (!values.is_empty(), !range.is_absent(), policy.get("default").quantity()) {
        (false, false, _) => {}
        (true, true, _) => policy.forbidden(
            errors,
            r#"exactly one policy can be specified, cannot specify "validValues" and "validRange" at the same time"#,
        ),
        (true, _, None) => policy.get("default").required(errors, "required when validValues is defined"),
        (_, true, None) => policy.get("default").required(errors, "required when validRange is defined"),
        (true, _, Some(default)) => validate_values(&values, default, total, errors),
        (_, true, Some(default)) => validate_range(&range, default, total, errors),
    }
}

fn validate_values(values: &FieldRef<'_>, default: Quantity, total: Quantity, errors: &mut FieldErrors) {
    let mut seen = Vec::new();
    for value in bounded(values, VALUES_MAX, errors) {
        let amount = value.quantity().unwrap_or_default();
        if seen.last().is_some_and(|last| *last > amount) {
            value.invalid(errors, "values must be sorted in ascending order");
        }
        if seen.contains(&amount) {
            value.duplicate(errors);
        }
        if amount > total {
            value.invalid(errors, &format!("option is larger than capacity value: {total}"));
        }
        seen.push(amount);
    }
    if !seen.contains(&default) {
        let detail = "default value is not valid according to the requestPolicy";
        errors.push(FieldError::invalid(&values.path, default.to_string(), detail));
    }
}

fn validate_range(range: &FieldRef<'_>, default: Quantity, total: Quantity, errors: &mut FieldErrors) {
    let Some(min) = range.get("min").quantity() else {
        return range.get("min").required(errors, "required when validRange is defined");
    };
    let mut require = |holds: bool, field: &str, value: Quantity, detail: String| {
        if !holds {
            errors.push(FieldError::invalid(&range.path.child(field), value.to_string(), detail));
        }
    };
    require(min <= total, "min", min, format!("min is larger than capacity value: {total}"));
    require(min <= default, "default", default, format!("default is less than min: {min}"));
    let max = range.get("max").quantity();
    if let Some(max) = max {
        require(min <= max, "max", min, format!("min is larger than max: {max}"));
        require(max <= total, "max", max, format!("max is larger than capacity value: {total}"));
        require(default <= max, "default", default, format!("default is more than max: {max}"));
    }
    let Some(step) = range.get("step").quantity() else { return };
    require(step > Quantity::default(), "step", step, "must be greater than zero".to_owned());
    let first = min.add(&step);
    require(first <= total, "step", step, format!("one step {first} is larger than capacity value: {total}"));
    for value in [default].into_iter().chain(max) {
        let detail = format!("value is not a multiple of a given step ({step}) from ({min})");
        require(value.rounded_to_step(&min, &step) == value, "step", value, detail);
    }
}
