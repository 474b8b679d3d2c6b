//! CustomResourceDefinition (CRD): defaults, `status.storedVersions` and validation of names and versions.
//!
//! The upstream counterpart is `k8s.io/apiextensions-apiserver/pkg/registry/customresourcedefinition`.

use std::collections::BTreeSet;

use apimachinery::{FieldError, FieldErrors, names};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::field_ref::FieldRef;
use crate::generic::prepare::restore_user_metadata;
use crate::json::{Fields, ensure_object, field, list, set_if_absent, set_if_zero, text};
use crate::name_rule::NameRule;
use crate::strategy::Strategy;

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<CustomResourceDefinition>(|kind| {
    kind.not_enforced("its resources are not served")
        .generation(true)
        .unconditional_update(false)
        .name_rule(NameRule::FromSpec)
        .strategy(CustomResourceDefinitionStrategy)
});

struct CustomResourceDefinitionStrategy;

impl Strategy for CustomResourceDefinitionStrategy {
    fn set_nested_defaults(&self, type_name: &str, fields: &mut Fields) {
        match type_name {
            "CustomResourceDefinitionSpec" => {
                set_if_absent(fields, "conversion", json!({"strategy": "None"}));
                set_name_defaults(fields);
            }
            "CustomResourceConversion" => set_if_zero(fields, "strategy", "None"),
            "ServiceReference" => set_if_absent(fields, "port", 443),
            _ => {}
        }
    }

    fn prepare_for_create(&self, fields: &mut Fields) {
        let stored = stored_versions(fields, &[]);
        fields.insert(
            "status".into(),
            json!({"conditions": [], "acceptedNames": {"kind": "", "plural": ""}, "storedVersions": stored}),
        );
    }

    fn prepare_for_update(&self, new: &mut Value, old: &Value) {
        let before: Vec<&str> =
            list(old, &["status", "storedVersions"]).iter().filter_map(Value::as_str).collect();
        if let Some(fields) = new.as_object_mut() {
            let stored = stored_versions(fields, &before);
            if let Some(status) = ensure_object(fields, &["status"]) {
                status.insert("storedVersions".into(), stored);
            }
        }
    }

    fn prepare_for_status_update(&self, new: &mut Value, old: &Value) {
        restore_user_metadata(new, old);
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let spec = object.get("spec");
        let (group, plural) = (spec.get("group"), spec.get2("names", "plural"));
        group.require_name(errors, names::dns1123_subdomain);
        if !group.is_zero() && !group.text().contains('.') {
            group.invalid(errors, "should be a domain with at least one dot");
        }
        let expected = format!("{}.{}", plural.text(), group.text());
        let name = object.get2("metadata", "name");
        if !name.is_zero() && name.text() != expected {
            let detail = "must be spec.names.plural+\".\"+spec.group".to_owned();
            errors.push(FieldError::invalid(&name.path, name.text(), detail));
        }
        spec.get("scope").require_one_of(errors, &["Cluster", "Namespaced"]);
        plural.require_name(errors, names::dns1035_label);
        spec.get2("names", "singular").require_name(errors, names::dns1035_label);
        for kind in ["kind", "listKind"].map(|name| spec.get2("names", name)) {
            if kind.require(errors) {
                let messages = names::dns1035_label(&kind.text().to_lowercase()).into_iter();
                let messages = messages
                    .map(|reason| format!("may have mixed case, but should otherwise match: {reason}"));
                errors.push_invalid(&kind.path, kind.text(), messages);
            }
        }
        let versions = spec.get("versions");
        if versions.items().iter().filter(|version| version.get("storage").is_true()).count() != 1 {
            versions.invalid(errors, "must have exactly one version marked as storage version");
        }
        for version in versions.items() {
            version.get("name").require_name(errors, names::dns1035_label);
            let schema = version.get2("schema", "openAPIV3Schema");
            if schema.is_absent() {
                schema.required(errors, "");
            }
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        let (after, before) = (new.get("spec"), old.get("spec"));
        after.get("group").require_unchanged(&before.get("group"), errors);
        after.get2("names", "plural").require_unchanged(&before.get2("names", "plural"), errors);
        if old.has_condition("Established") {
            after.get("scope").require_unchanged(&before.get("scope"), errors);
            after.get2("names", "kind").require_unchanged(&before.get2("names", "kind"), errors);
        }
    }
}

fn set_name_defaults(fields: &mut Fields) {
    let Some(names) = ensure_object(fields, &["names"]) else { return };
    let kind = field(names, "kind").to_owned();
    if !kind.is_empty() {
        set_if_zero(names, "singular", kind.to_lowercase());
        set_if_zero(names, "listKind", format!("{kind}List"));
    }
}

/// Returns `before` plus the current storage version.
fn stored_versions(fields: &Fields, before: &[&str]) -> Value {
    let mut stored: Vec<Value> = before.iter().map(|name| Value::from(*name)).collect();
    let mut known: BTreeSet<&str> = before.iter().copied().collect();
    let versions = fields.get("spec").map_or(&[][..], |spec| list(spec, &["versions"]));
    for version in versions.iter().filter(|version| version["storage"] == true) {
        let name = text(version, &["name"]);
        if known.insert(name) {
            stored.push(Value::from(name));
        }
    }
    Value::Array(stored)
}
