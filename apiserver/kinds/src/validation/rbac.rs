//! Roles and their bindings.

use apimachinery::{FieldError, FieldErrors, names};

use crate::Kind;
use crate::field_ref::FieldRef;

const GROUP: &str = "rbac.authorization.k8s.io";

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind.gvk.kind.as_str() {
        "Role" | "ClusterRole" => {
            for rule in object.get("rules").items() {
                policy_rule(&rule, kind.namespaced(), errors);
            }
            let aggregation = object.get("aggregationRule");
            let selectors = aggregation.get("clusterRoleSelectors");
            if !aggregation.is_absent() && selectors.len() == 0 {
                let detail = "at least one clusterRoleSelector required if aggregationRule is non-nil";
                selectors.missing(errors, detail);
            }
            for selector in selectors.items() {
                selector.selector(errors);
            }
        }
        _ => binding(kind, object, errors),
    }
}

fn policy_rule(rule: &FieldRef<'_>, namespaced: bool, errors: &mut FieldErrors) {
    if rule.get("verbs").len() == 0 {
        rule.get("verbs").missing(errors, "verbs must contain at least one value");
    }
    let urls = rule.get("nonResourceURLs");
    if urls.len() > 0 {
        if namespaced {
            urls.invalid(errors, "namespaced rules cannot apply to non-resource URLs");
        }
        if ["apiGroups", "resources", "resourceNames"].iter().any(|name| rule.get(name).len() > 0) {
            urls.invalid(errors, "rules cannot apply to both regular resources and non-resource URLs");
        }
        return;
    }
    if rule.get("apiGroups").len() == 0 {
        rule.get("apiGroups").missing(errors, "resource rules must supply at least one api group");
    }
    if rule.get("resources").len() == 0 {
        rule.get("resources").missing(errors, "resource rules must supply at least one resource");
    }
}

fn binding(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let role = object.get("roleRef");
    must_be(&role.get("apiGroup"), &[GROUP], errors);
    let kinds: &[&str] = if kind.namespaced() { &["Role", "ClusterRole"] } else { &["ClusterRole"] };
    must_be(&role.get("kind"), kinds, errors);
    role.get("name").require_named(errors, names::path_segment_name);
    for subject in object.get("subjects").items() {
        let name = subject.get("name");
        name.require(errors);
        match subject.get("kind").text() {
            "ServiceAccount" => {
                name.named(errors, names::dns1123_subdomain);
                if !subject.get("apiGroup").is_zero() {
                    must_be(&subject.get("apiGroup"), &[""], errors);
                }
                if !kind.namespaced() && subject.get("namespace").is_zero() {
                    subject.get("namespace").missing(errors, "");
                }
            }
            "User" | "Group" => must_be(&subject.get("apiGroup"), &[GROUP], errors),
            _ => must_be(&subject.get("kind"), &["ServiceAccount", "User", "Group"], errors),
        }
    }
}

fn must_be(place: &FieldRef<'_>, words: &[&str], errors: &mut FieldErrors) {
    if !words.contains(&place.text()) {
        errors.push(FieldError::not_supported(&place.path, place.text(), words));
    }
}

pub(super) fn binding_changes(new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    if new.get("roleRef").value != old.get("roleRef").value {
        new.get("roleRef").invalid(errors, "cannot change roleRef");
    }
}
