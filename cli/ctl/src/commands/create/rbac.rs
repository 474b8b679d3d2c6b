//! The generators of roles and their bindings.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde_json::{Value, json};

use super::{Generated, Named};
use crate::commands::creation::{parse_pair, to_map};
use crate::discovery::Discovery;
use crate::session::Session;

const GROUP: &str = "rbac.authorization.k8s.io";
const API_VERSION: &str = "rbac.authorization.k8s.io/v1";

#[derive(Args, Clone, Debug)]
pub(super) struct Role {
    /// Verbs to allow.
    #[arg(long, value_delimiter = ',')]
    verb: Vec<String>,
    /// Resources, as TYPE[.GROUP][/SUBRESOURCE].
    #[arg(long, value_delimiter = ',')]
    resource: Vec<String>,
    /// Allow only the object of this name; may be repeated.
    #[arg(long)]
    resource_name: Vec<String>,
    /// For a ClusterRole, URL paths such as /metrics.
    #[arg(long, value_delimiter = ',')]
    non_resource_url: Vec<String>,
    /// For a ClusterRole, the labels of the roles that it combines.
    #[arg(long, value_delimiter = ',', value_parser = parse_pair, conflicts_with_all = ["verb", "resource", "resource_name", "non_resource_url"])]
    aggregation_rule: Vec<(String, String)>,
    #[command(flatten)]
    named: Named,
}

#[derive(Args, Clone, Debug)]
pub(super) struct Binding {
    /// The ClusterRole to grant.
    #[arg(long)]
    clusterrole: Option<String>,
    /// For a RoleBinding, the Role to grant.
    #[arg(long)]
    role: Option<String>,
    /// A user; may be repeated.
    #[arg(long)]
    user: Vec<String>,
    /// A group; may be repeated.
    #[arg(long)]
    group: Vec<String>,
    /// A ServiceAccount; may be repeated.
    #[arg(long, value_name = "NAMESPACE:NAME")]
    serviceaccount: Vec<String>,
    #[command(flatten)]
    named: Named,
}

impl Role {
    pub(super) async fn generate(&self, kind: &str) -> Result<Generated<'_>> {
        ensure!(
            kind == "ClusterRole" || (self.aggregation_rule.is_empty() && self.non_resource_url.is_empty()),
            "--aggregation-rule and --non-resource-url are only for `create clusterrole`"
        );
        if !self.aggregation_rule.is_empty() {
            let rule = json!({"clusterRoleSelectors": [{"matchLabels": to_map(&self.aggregation_rule)}]});
            return Ok(self.named.object(API_VERSION, kind, json!({"aggregationRule": rule})));
        }
        ensure!(!self.verb.is_empty(), "at least one verb must be specified");
        ensure!(
            !self.resource.is_empty() || !self.non_resource_url.is_empty(),
            "at least one resource must be specified"
        );
        let session = Session::open(&self.named.creation.connection).await?;
        let mut by_group: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for resource in &self.resource {
            let (name, subresource) = resource.split_at(resource.find('/').unwrap_or(resource.len()));
            let (plural, group) = self.resolve(&session.discovery, name)?;
            by_group.entry(group).or_default().push(format!("{plural}{subresource}"));
        }
        let mut rules = Vec::new();
        for (group, resources) in by_group {
            rules.push(json!({
                "apiGroups": [group], "resources": resources, "resourceNames": self.resource_name, "verbs": self.verb,
            }));
        }
        if !self.non_resource_url.is_empty() {
            rules.push(json!({"nonResourceURLs": self.non_resource_url, "verbs": self.verb}));
        }
        Ok(self.named.object(API_VERSION, kind, json!({"rules": rules})))
    }

    /// Returns the plural and the group of a type. Wildcards, and what can be impersonated, are not in discovery.
    fn resolve<'a>(&self, discovery: &'a Discovery, name: &'a str) -> Result<(&'a str, &'a str)> {
        match discovery.find(name) {
            Ok(resource) => Ok((&resource.plural, &resource.group)),
            Err(_) if name.starts_with('*') || self.verb == ["impersonate"] => {
                Ok(name.split_once('.').unwrap_or((name, "")))
            }
            Err(error) => Err(error),
        }
    }
}

impl Binding {
    pub(super) fn generate(&self, kind: &str) -> Result<Generated<'_>> {
        let reference = |kind: &str, name: &str| json!({"apiGroup": GROUP, "kind": kind, "name": name});
        let role = match (&self.clusterrole, &self.role) {
            (Some(name), None) => reference("ClusterRole", name),
            _ if kind == "ClusterRoleBinding" => {
                bail!("a ClusterRoleBinding needs --clusterrole, and no --role")
            }
            (None, Some(name)) => reference("Role", name),
            _ => bail!("exactly one of clusterrole or role must be specified"),
        };
        let mut subjects: Vec<Value> = self.user.iter().map(|name| reference("User", name)).collect();
        subjects.extend(self.group.iter().map(|name| reference("Group", name)));
        for account in &self.serviceaccount {
            let (namespace, name) =
                account.split_once(':').context("serviceaccount must be <namespace>:<name>")?;
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }
        Ok(self.named.object(API_VERSION, kind, json!({"roleRef": role, "subjects": subjects})))
    }
}
