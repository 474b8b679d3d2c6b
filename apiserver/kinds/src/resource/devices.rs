//! Validation that the kinds of dynamic resource allocation share. The upstream counterpart is
//! `pkg/apis/resource/validation`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use cel::{PER_CALL_LIMIT, Type};

use crate::field_ref::FieldRef;
use crate::storage::names::validate_driver_name;

/// The limit on most lists: requests, selectors, constraints and configurations.
pub(super) const ITEMS_MAX: usize = 32;
/// The limit on the conditions of a rule or an allocated device.
pub(super) const CONDITIONS_MAX: usize = 8;
const BINDING_CONDITIONS_MAX: usize = 4;
const EXPRESSION_BYTES_MAX: usize = 10 * 1024;
const PARAMETERS_BYTES_MAX: usize = 10 * 1024;
const IDENTIFIER_BYTES_MAX: usize = 32;
/// The effects of a device taint.
pub(super) const TAINT_EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Returns the items of a list, or none if it has more than `max`.
pub(super) fn bounded<'a>(list: &FieldRef<'a>, max: usize, errors: &mut FieldErrors) -> Vec<FieldRef<'a>> {
    list.at_most(errors, max);
    if list.len() > max { Vec::new() } else { list.items() }
}

/// Like [`bounded`], and requires the field `key` of the items to be unique.
pub(super) fn unique<'a>(
    list: &FieldRef<'a>,
    max: usize,
    key: &str,
    errors: &mut FieldErrors,
) -> Vec<FieldRef<'a>> {
    let (items, mut seen) = (bounded(list, max, errors), BTreeSet::new());
    for item in items.iter().filter(|item| !seen.insert(item.get(key).text())) {
        errors.push(FieldError::duplicate(&item.path, item.get(key).text()));
    }
    items
}

/// Like [`bounded`], for a set of strings.
pub(super) fn distinct<'a>(list: &FieldRef<'a>, max: usize, errors: &mut FieldErrors) -> Vec<FieldRef<'a>> {
    let (items, mut seen) = (bounded(list, max, errors), BTreeSet::new());
    for item in items.iter().filter(|item| !seen.insert(item.text())) {
        item.duplicate(errors);
    }
    items
}

pub(super) fn validate_taint(taint: &FieldRef<'_>, errors: &mut FieldErrors) {
    taint.get("key").valid_name(errors, names::qualified_name);
    taint.get("value").check_name(errors, names::label_value);
    taint.get("effect").require_one_of(errors, TAINT_EFFECTS);
}

/// Validates the conditions that a device, or its allocation, makes the scheduler wait for.
pub(super) fn validate_binding_conditions(device: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (success, failure) = ("bindingConditions", "bindingFailureConditions");
    let [successes, failures] = [(success, failure), (failure, success)].map(|(name, other)| {
        if device.get(name).is_empty() && !device.get(other).is_empty() {
            device.get(name).invalid(errors, &format!("{name} are required to use {other}"));
        }
        distinct(&device.get(name), BINDING_CONDITIONS_MAX, errors)
    });
    for condition in successes.iter().chain(&failures) {
        condition.valid_name(errors, names::qualified_name);
    }
    for condition in failures.iter().filter(|one| successes.iter().any(|other| one.value == other.value)) {
        condition.invalid(errors, &format!("{failure} must not overlap with {success}"));
    }
}

/// Requires a boolean CEL expression over `device` in every selector.
pub(super) fn validate_selectors(selectors: &FieldRef<'_>, errors: &mut FieldErrors) {
    for cel in bounded(selectors, ITEMS_MAX, errors).iter().map(|selector| selector.get("cel")) {
        let expression = cel.get("expression");
        if cel.is_absent() {
            cel.required(errors, "");
        } else if expression.len() > EXPRESSION_BYTES_MAX {
            expression.at_most_bytes(errors, EXPRESSION_BYTES_MAX);
        } else {
            let program = cel::device::compile(expression.text());
            match program.as_ref().map(|program| (program.result_type(), program.max_cost())) {
                Ok((Type::Bool | Type::Dyn, ..=PER_CALL_LIMIT)) => {}
                Ok((Type::Bool | Type::Dyn, _)) => {
                    expression.forbidden(errors, "too complex, exceeds cost limit")
                }
                Ok((other, _)) => expression
                    .invalid(errors, &format!("must evaluate to bool or the unknown type, not {other}")),
                Err(error) => expression.invalid(errors, &format!("compilation failed: {error}")),
            }
        }
    }
}

/// Validates the opaque driver parameters of a configuration.
pub(super) fn validate_configuration(configuration: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (opaque, parameters) = (configuration.get("opaque"), configuration.get2("opaque", "parameters"));
    if opaque.is_absent() {
        return opaque.required(errors, "");
    }
    validate_driver_name(&opaque.get("driver"), errors);
    validate_driver_data(&parameters, errors);
}

/// Requires an object of limited size, which only its driver understands.
pub(super) fn validate_driver_data(parameters: &FieldRef<'_>, errors: &mut FieldErrors) {
    if parameters.is_absent() {
        parameters.required(errors, "");
    } else if !parameters.value.is_object() {
        errors.push(FieldError::invalid(&parameters.path, "<value omitted>", "must be a valid JSON object"));
    } else if parameters.value.to_string().len() > PARAMETERS_BYTES_MAX {
        errors.push(FieldError::too_long(&parameters.path, PARAMETERS_BYTES_MAX));
    }
}

/// Validates the name of an attribute or a capacity: a C identifier with an optional domain.
pub(super) fn attribute_name(name: &str) -> Vec<String> {
    let (domain, identifier) =
        name.split_once('/').map_or((None, name), |(domain, rest)| (Some(domain), rest));
    let mut reasons =
        domain.map(|domain| names::dns1123_subdomain(&domain.to_lowercase())).unwrap_or_default();
    reasons.extend(names::c_identifier(identifier));
    reasons
        .extend((identifier.len() > IDENTIFIER_BYTES_MAX).then(|| names::max_length(IDENTIFIER_BYTES_MAX)));
    reasons
}

/// Requires the name of a pool: DNS subdomains separated by slashes.
pub(super) fn validate_pool_name(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    name.at_most_bytes(errors, names::DNS_SUBDOMAIN_MAX);
    name.require_name(errors, |name| {
        name.split('/').map(names::dns1123_subdomain).find(|reasons| !reasons.is_empty()).unwrap_or_default()
    });
}
