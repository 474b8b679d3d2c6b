//! ClusterRole aggregation controller: fills a ClusterRole that has an `aggregationRule` with the rules of
//! the roles it selects. The upstream counterpart is `pkg/controller/clusterroleaggregation`.

use std::sync::Arc;

use client::k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use client::kube::core::Selector;
use client::{Informer, Informers, ObjectKey};
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::framework::controller_ref::matches;
use crate::util::lookup::keys_where;

/// Creates the ClusterRole aggregation controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder =
        Builder::new("clusterrole-aggregation-controller", informers).queue_name("ClusterRoleAggregator");
    let roles = builder.cache::<ClusterRole>();
    builder.start_with(&roles, aggregating);
    let cached_roles = roles.clone();
    // Any role may match a selector before or after the change.
    builder.on_change(&roles, move |_, queue| {
        aggregating(&cached_roles).into_iter().for_each(|key| queue.add(key))
    });
    builder.plan_with(move |key, _| {
        let Some(role) = roles.get(key) else { return Plan::default() };
        plan(&role, &roles.list()).into_iter().collect::<Vec<_>>().into()
    })
}

fn aggregating(roles: &Informer<ClusterRole>) -> Vec<ObjectKey> {
    keys_where(roles, |role| role.aggregation_rule.is_some())
}

/// Returns a patch that sets the deduplicated rules of the selected roles, or `None` if they are up to date.
pub fn plan(role: &ClusterRole, all: &[Arc<ClusterRole>]) -> Option<Action> {
    let selectors = role.aggregation_rule.as_ref()?.cluster_role_selectors.clone().unwrap_or_default();
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in selectors {
        let Ok(selector) = Selector::try_from(selector) else { continue };
        let others = all.iter().filter(|other| other.metadata.name != role.metadata.name);
        for rule in
            others.filter(|other| matches(&selector, other.as_ref())).flat_map(|o| o.rules.iter().flatten())
        {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
    }
    if role.rules.as_deref().unwrap_or_default() == rules || role.metadata.deletion_timestamp.is_some() {
        return None;
    }
    Some(Action::patch_version(role, "", json!({"rules": rules})))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::{patch_of, typed};

    fn role(name: &str, label: Option<&str>, resources: &[&str], aggregated: bool) -> Arc<ClusterRole> {
        let rules: Vec<Value> =
            resources.iter().map(|r| json!({"verbs": ["get"], "resources": [r]})).collect();
        let mut role = json!({"metadata": {"name": name, "labels": {}}, "rules": rules});
        if let Some(label) = label {
            role["metadata"]["labels"][label] = json!("true");
        }
        if aggregated {
            role["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": {"to-it": "true"}}]});
        }
        typed(role)
    }

    #[test]
    fn aggregated_rules_are_deduplicated() {
        let check = |own: &[&str], others: &[Arc<ClusterRole>], expected: Option<&[&str]>| {
            let it = role("it", None, own, true);
            let mut all = vec![it.clone()];
            all.extend_from_slice(others);
            let written = plan(&it, &all).map(|action| patch_of(&action)["rules"].clone());
            let expected = expected.map(|all| {
                all.iter().map(|r| json!({"verbs": ["get"], "resources": [r]})).collect::<Value>()
            });
            assert_eq!(written, expected);
        };
        let others = [
            role("a", Some("to-it"), &["pods", "nodes"], false),
            role("b", Some("to-it"), &["nodes", "jobs"], false),
            role("c", Some("to-other"), &["secrets"], false),
        ];
        check(&[], &others, Some(&["pods", "nodes", "jobs"]));
        check(&["pods", "nodes", "jobs"], &others, None);
        check(&["pods"], &[], Some(&[]));
        let plain = role("plain", None, &["pods"], false);
        assert_eq!(plan(&plain, &others), None);
    }
}
