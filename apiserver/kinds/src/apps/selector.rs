//! Validation of `spec.selector`, shared by the workload kinds of the `apps` group.

use apimachinery::FieldErrors;

use crate::core::pod_template::validate_selector_matches_template;
use crate::field_ref::FieldRef;

/// Requires a well-formed, non-empty selector that matches the pod template.
///
/// Errors refer to the workload as `owner`. Without `required`, a missing selector is reported only as a
/// mismatch.
pub(crate) fn validate_workload_selector(
    spec: &FieldRef<'_>,
    owner: &str,
    required: bool,
    errors: &mut FieldErrors,
) {
    let selector = spec.get("selector");
    let parsed = selector.selector(errors);
    if selector.is_absent() {
        if required {
            selector.required(errors, "");
        }
    } else if selector.get("matchLabels").len() + selector.get("matchExpressions").len() == 0 {
        selector.invalid(errors, &format!("empty selector is invalid for {owner}"));
    }
    match parsed {
        Some(parsed) => validate_selector_matches_template(&parsed, spec, errors),
        None if required => selector.invalid(errors, "invalid label selector"),
        None => {}
    }
}
