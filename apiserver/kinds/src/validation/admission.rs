//! Webhooks and policies of admission.

use apimachinery::{FieldError, FieldErrors, names};

use crate::Kind;
use crate::field_ref::FieldRef;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let spec = object.get("spec");
    match kind.gvk.kind.as_str() {
        "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" => webhooks(object, errors),
        "ValidatingAdmissionPolicy" => {
            constraints(&spec, errors);
            let checks = spec.get("validations");
            if checks.len() + spec.get("auditAnnotations").len() == 0 {
                let detail = "validations or auditAnnotations must contain at least one item";
                checks.missing(errors, detail);
                spec.get("auditAnnotations").missing(errors, detail);
            }
            for check in checks.items() {
                expression(&check, "expression is not specified", errors);
            }
        }
        "MutatingAdmissionPolicy" => {
            constraints(&spec, errors);
            if spec.get("mutations").len() == 0 {
                spec.get("mutations").missing(errors, "mutations must contain at least one item");
            }
            for mutation in spec.get("mutations").items() {
                let kind = mutation.get("patchType");
                kind.require_one_of(errors, &["ApplyConfiguration", "JSONPatch"]);
                let patch = match kind.text() {
                    "ApplyConfiguration" => mutation.get("applyConfiguration"),
                    "JSONPatch" => mutation.get("jsonPatch"),
                    _ => continue,
                };
                if patch.is_absent() {
                    patch.missing(errors, &format!("must be specified when patchType is {}", kind.text()));
                } else {
                    expression(&patch, "", errors);
                }
            }
            spec.get("reinvocationPolicy").require_one_of(errors, &["IfNeeded", "Never"]);
        }
        "ValidatingAdmissionPolicyBinding" => {
            binding(&spec, errors);
            let actions = spec.get("validationActions");
            if actions.len() == 0 {
                actions.missing(errors, "at least one validation action is required");
            }
            for action in actions.items() {
                action.one_of(errors, &["Audit", "Deny", "Warn"]);
            }
        }
        "MutatingAdmissionPolicyBinding" => binding(&spec, errors),
        _ => {}
    }
}

fn constraints(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    spec.get("failurePolicy").one_of(errors, &["Fail", "Ignore"]);
    let matched = spec.get("matchConstraints");
    if matched.is_absent() {
        matched.missing(errors, "");
    } else {
        requests(&matched.get("resourceRules"), errors);
        if matched.get("resourceRules").len() == 0 {
            matched.get("resourceRules").missing(errors, "");
        }
    }
    for condition in spec.get("matchConditions").items() {
        condition.get("name").require_named(errors, names::qualified_name);
        expression(&condition, "", errors);
    }
}

fn expression(holder: &FieldRef<'_>, detail: &str, errors: &mut FieldErrors) {
    let expression = holder.get("expression");
    if expression.text().trim().is_empty() {
        expression.missing(errors, detail);
    }
}

/// Which requests a webhook or a policy is about.
fn requests(rules: &FieldRef<'_>, errors: &mut FieldErrors) {
    for rule in rules.items() {
        for list in ["operations", "apiGroups", "apiVersions", "resources"].map(|name| rule.get(name)) {
            if list.len() == 0 {
                list.missing(errors, "");
            }
        }
        for operation in rule.get("operations").items() {
            operation.one_of(errors, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"]);
        }
        rule.get("scope").one_of(errors, &["*", "Cluster", "Namespaced"]);
    }
}

fn binding(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    spec.get("policyName").require_named(errors, names::dns1123_subdomain);
    requests(&spec.get2("matchResources", "resourceRules"), errors);
    let parameter = spec.get("paramRef");
    if parameter.is_absent() {
        return;
    }
    let (name, selector) = (parameter.get("name"), parameter.get("selector"));
    match (name.is_zero(), selector.is_absent()) {
        (true, true) => parameter.missing(errors, "one of name or selector must be specified"),
        (false, false) => {
            name.forbidden(errors, "name and selector are mutually exclusive");
            selector.forbidden(errors, "name and selector are mutually exclusive");
        }
        _ => {}
    }
    parameter.get("parameterNotFoundAction").require_one_of(errors, &["Deny", "Allow"]);
}

fn webhooks(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = Vec::new();
    for hook in object.get("webhooks").items() {
        let name = hook.get("name");
        name.require_named(errors, names::dns1123_subdomain);
        if !name.is_zero() && name.text().split('.').count() < 3 {
            name.invalid(errors, "should be a domain with at least three segments separated by dots");
        }
        if !name.is_zero() && seen.contains(&name.text()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        }
        seen.push(name.text());
        requests(&hook.get("rules"), errors);
        hook.get("failurePolicy").one_of(errors, &["Fail", "Ignore"]);
        hook.get("matchPolicy").one_of(errors, &["Equivalent", "Exact"]);
        hook.get("reinvocationPolicy").one_of(errors, &["IfNeeded", "Never"]);
        let effects = hook.get("sideEffects");
        if effects.is_absent() {
            effects.missing(errors, "must specify one of None, NoneOnDryRun");
        }
        effects.one_of(errors, &["None", "NoneOnDryRun"]);
        let timeout = hook.get("timeoutSeconds");
        if timeout.int().is_some_and(|seconds| !(1..=30).contains(&seconds)) {
            timeout.invalid(errors, "the timeout value must be between 1 and 30 seconds");
        }
        let versions = hook.get("admissionReviewVersions");
        if versions.len() == 0 {
            versions.missing(errors, "must specify one of v1, v1beta1");
        } else if !versions.items().iter().any(|version| matches!(version.text(), "v1" | "v1beta1")) {
            versions.invalid(errors, "must include at least one of v1, v1beta1");
        }
        let config = hook.get("clientConfig");
        if config.get("url").is_absent() == config.get("service").is_absent() {
            config.missing(errors, "exactly one of url or service is required");
        }
    }
}
