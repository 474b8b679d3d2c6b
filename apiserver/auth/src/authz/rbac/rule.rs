//! RBAC policy rules, subjects and role references.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::authz::attributes::{ResourceTarget, Target};

/// The API group of roles and bindings.
pub const GROUP: &str = "rbac.authorization.k8s.io";

/// A set of verbs on resources or on non-resource URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PolicyRule {
    /// Verbs, `*` for all.
    pub verbs: Vec<String>,
    /// API groups, `*` for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub api_groups: Vec<String>,
    /// Resources as `pods`, `pods/log`, `*/scale` or `*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resources: Vec<String>,
    /// Names; empty for all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub resource_names: Vec<String>,
    /// Paths; a trailing `*` matches every suffix.
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    pub non_resource_urls: Vec<String>,
}

/// A user, group or service account that a binding applies to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Subject {
    /// `User`, `Group` or `ServiceAccount`.
    pub kind: String,
    /// API group of the kind.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub api_group: String,
    /// The object name.
    pub name: String,
    /// Namespace of a ServiceAccount.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
}

/// The role that a binding grants.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoleRef {
    /// API group of the kind.
    pub api_group: String,
    /// `Role` or `ClusterRole`.
    pub kind: String,
    /// The object name.
    pub name: String,
}

impl PolicyRule {
    /// Returns the rules of a role. Malformed rules are skipped and grant nothing.
    pub fn list_from(role: &Value) -> Vec<PolicyRule> {
        let rules = role["rules"].as_array().map(Vec::as_slice).unwrap_or_default();
        rules.iter().filter_map(|rule| PolicyRule::deserialize(rule).ok()).collect()
    }

    /// Returns whether the rule allows `verb` on `target`.
    pub fn allows(&self, verb: &str, target: &Target<'_>) -> bool {
        if !has_or_star(&self.verbs, verb) {
            return false;
        }
        match target {
            Target::Path(path) => self.non_resource_urls.iter().any(|pattern| path_matches(pattern, path)),
            Target::Resource(resource) => self.allows_resource(resource),
        }
    }

    /// Returns whether the rule has the path of `target` itself, as opposed to a wildcard that matches it.
    pub(crate) fn names_path(&self, target: &Target<'_>) -> bool {
        self.non_resource_urls.iter().any(|url| Target::Path(url) == *target)
    }

    fn allows_resource(&self, target: &ResourceTarget<'_>) -> bool {
        has_or_star(&self.api_groups, target.group)
            && self.resources.iter().any(|r| resource_matches(r, target.resource, target.subresource))
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|n| n == target.name))
    }
}

impl Subject {
    /// Describes the subject as `ServiceAccount "name/namespace"` or `Group "name"`.
    pub(crate) fn describe(&self, binding_namespace: &str) -> String {
        if self.kind != "ServiceAccount" {
            return format!("{} {:?}", self.kind, self.name);
        }
        let namespace = if self.namespace.is_empty() { binding_namespace } else { &self.namespace };
        format!("{} {:?}", self.kind, format!("{}/{namespace}", self.name))
    }
}

pub(crate) fn has_or_star(list: &[String], wanted: &str) -> bool {
    list.iter().any(|item| item == "*" || item == wanted)
}

pub(crate) fn path_matches(pattern: &str, path: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(prefix) => path.starts_with(prefix),
        None => pattern == path,
    }
}

fn resource_matches(pattern: &str, resource: &str, subresource: &str) -> bool {
    if pattern == "*" {
        return true;
    }
    if subresource.is_empty() {
        return pattern == resource;
    }
    pattern
        .split_once('/')
        .is_some_and(|(wanted, sub)| sub == subresource && (wanted == "*" || wanted == resource))
}
