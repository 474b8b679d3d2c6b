//! Privilege escalation prevention: a user can only grant permissions that they hold. The upstream
//! counterpart is `pkg/registry/rbac/validation`.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use apimachinery::status::quote;
use apimachinery::{ApiError, GroupResource};
use serde_json::Value;

use crate::authz::attributes::{Attributes, Decision, ResourceTarget, Target};
use crate::authz::own_endpoints;
use crate::authz::rbac::index::RbacIndex;
use crate::authz::rbac::rule::{GROUP, PolicyRule, RoleRef, has_or_star, path_matches};
use crate::user::{MASTERS, UserInfo};

/// Checks that `user` may write this Role or ClusterRole. `old` is the stored object for an update.
pub fn check_role(
    index: &RbacIndex,
    authorize: impl Fn(&Attributes<'_>) -> Decision,
    user: &UserInfo,
    role: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    let namespace = role["metadata"]["namespace"].as_str().unwrap_or_default();
    let name = role["metadata"]["name"].as_str().unwrap_or_default();
    let resource = if namespace.is_empty() { "clusterroles" } else { "roles" };
    if user.in_group(MASTERS)
        || old.is_some_and(|old| changes_only_gc_metadata(old, role))
        || is_authorized(&authorize, user, "escalate", resource, namespace, name)
    {
        return Ok(());
    }
    let deny = |reason: String| Err(ApiError::forbidden(&GroupResource::new(GROUP, resource), name, reason));
    if let Err(reason) = confirm_no_escalation(index, user, namespace, &PolicyRule::list_from(role)) {
        return deny(reason.to_string());
    }
    let aggregates = |role: &Value| {
        role["aggregationRule"]["clusterRoleSelectors"]
            .as_array()
            .is_some_and(|selectors| !selectors.is_empty())
    };
    let uses_aggregation = aggregates(role) || old.is_some_and(aggregates);
    if uses_aggregation && confirm_no_escalation(index, user, namespace, &full_authority()).is_err() {
        return deny("must have cluster-admin privileges to use the aggregationRule".to_owned());
    }
    Ok(())
}

/// Checks that `user` may write this RoleBinding or ClusterRoleBinding. `old` is the stored object for an
/// update.
pub fn check_binding(
    index: &RbacIndex,
    authorize: impl Fn(&Attributes<'_>) -> Decision,
    user: &UserInfo,
    binding: &Value,
    old: Option<&Value>,
) -> Result<(), ApiError> {
    let namespace = binding["metadata"]["namespace"].as_str().unwrap_or_default();
    let text = |field: &str| binding["roleRef"][field].as_str().unwrap_or_default().to_owned();
    let role = RoleRef { api_group: text("apiGroup"), kind: text("kind"), name: text("name") };
    let resource = if role.kind == "ClusterRole" { "clusterroles" } else { "roles" };
    if user.in_group(MASTERS)
        || old.is_some_and(|old| changes_only_gc_metadata(old, binding))
        || is_authorized(&authorize, user, "bind", resource, namespace, &role.name)
    {
        return Ok(());
    }
    let rules = index
        .role_rules(&role, namespace)
        .ok_or_else(|| ApiError::not_found(&GroupResource::new(GROUP, resource), &role.name))?;
    let name = binding["metadata"]["name"].as_str().unwrap_or_default();
    let written = if namespace.is_empty() { "clusterrolebindings" } else { "rolebindings" };
    confirm_no_escalation(index, user, namespace, &rules)
        .map_err(|reason| ApiError::forbidden(&GroupResource::new(GROUP, written), name, reason))
}

/// Returns whether an update changes only garbage collection metadata; the garbage collector must be able to
/// make such updates to any object. Any other change can grant permissions: a label is enough to aggregate a
/// role into another.
fn changes_only_gc_metadata(old: &Value, new: &Value) -> bool {
    let rest = |object: &Value| {
        let mut rest = object.clone();
        if let Some(metadata) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
            for field in ["finalizers", "generation", "managedFields", "ownerReferences", "resourceVersion"] {
                metadata.remove(field);
            }
        }
        rest
    };
    rest(old) == rest(new)
}

/// Returns the parts of `wanted` that `held` does not cover, as single-permission rules.
pub fn uncovered_rules(held: &[PolicyRule], wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    wanted.iter().flat_map(simple_rules).filter(|simple| !held.iter().any(|h| covers(h, simple))).collect()
}

/// Returns the restricted endpoints that `wanted` names and `user` may not call. A URL wildcard covers their paths, so
/// without this check its holder could grant themselves the exact path.
fn withheld_endpoints(index: &RbacIndex, user: &UserInfo, wanted: &[PolicyRule]) -> Vec<PolicyRule> {
    let is_withheld = |simple: &PolicyRule| {
        let ([verb], [url]) = (&simple.verbs[..], &simple.non_resource_urls[..]) else { return false };
        let target = Target::Path(url);
        !url.ends_with('*')
            && own_endpoints::is_restricted(verb, &target)
            && !index.authorize(&Attributes { user, verb, target }).allowed()
    };
    wanted.iter().flat_map(simple_rules).filter(is_withheld).collect()
}

fn is_authorized(
    authorize: &impl Fn(&Attributes<'_>) -> Decision,
    user: &UserInfo,
    verb: &str,
    resource: &str,
    namespace: &str,
    name: &str,
) -> bool {
    let target =
        ResourceTarget { group: GROUP, version: "v1", resource, namespace, name, ..Default::default() };
    authorize(&Attributes { user, verb, target: Target::Resource(target) }).allowed()
}

/// Maximum number of verb, group, resource and name combinations that are checked. A rule is the cross
/// product of its lists, so a few hundred entries in each would exhaust memory.
const COMBINATIONS_MAX: usize = 20_000;
/// Maximum size of the combinations in bytes. Each holds a copy of its strings, and their length has no limit.
const EXPANDED_BYTES_MAX: usize = 8 << 20;
/// Maximum number of string comparisons between the combinations and the rules that the user holds.
const COMPARISONS_MAX: usize = 200_000_000;

fn lists(rule: &PolicyRule) -> [&Vec<String>; 5] {
    [&rule.verbs, &rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls]
}

/// Returns an upper bound of the bytes of text in the combinations of `rule`.
fn expanded_bytes(rule: &PolicyRule) -> usize {
    let longest = lists(rule).map(|list| list.iter().map(String::len).max().unwrap_or(0));
    combinations(std::slice::from_ref(rule)).saturating_mul(longest.iter().sum())
}

fn combinations(rules: &[PolicyRule]) -> usize {
    let of = |rule: &PolicyRule| {
        let named = rule.resources.len().saturating_mul(rule.resource_names.len().max(1));
        let named = named.saturating_mul(rule.api_groups.len());
        rule.verbs.len().saturating_mul(named.saturating_add(rule.non_resource_urls.len()))
    };
    rules.iter().map(of).fold(0, usize::saturating_add)
}

/// Why a user may not grant rules.
#[derive(Debug, thiserror::Error)]
enum EscalationError {
    #[error(
        "the rules have more than {COMBINATIONS_MAX} combinations of verb, group, resource and name; granting them \
         requires the \"escalate\" or \"bind\" verb"
    )]
    TooManyCombinations,
    #[error(
        "the rules are too large to compare with those that the user holds; granting them requires the \
         \"escalate\" or \"bind\" verb"
    )]
    TooLarge,
    /// The fields are formatted as upstream prints them.
    #[error(
        "user {user} (groups={groups}) is attempting to grant RBAC permissions not currently held:\n{}",
        .rules.join("\n")
    )]
    NotHeld { user: String, groups: String, rules: Vec<String> },
}

fn confirm_no_escalation(
    index: &RbacIndex,
    user: &UserInfo,
    namespace: &str,
    wanted: &[PolicyRule],
) -> Result<(), EscalationError> {
    let held = index.rules_for(user, namespace);
    // A rule that the user holds verbatim needs no comparison, so an aggregated role such as `admin` stays within the
    // limits however many CRDs add to it. Rules for URLs are kept, because they may name withheld endpoints.
    let verbatim: HashSet<_> = held.iter().filter(|rule| rule.non_resource_urls.is_empty()).collect();
    let wanted = &Vec::from_iter(wanted.iter().filter(|rule| !verbatim.contains(rule)).cloned());
    if combinations(wanted) > COMBINATIONS_MAX {
        return Err(EscalationError::TooManyCombinations);
    }
    let held_strings: usize = held.iter().flat_map(lists).map(Vec::len).sum();
    if wanted.iter().map(expanded_bytes).fold(0, usize::saturating_add) > EXPANDED_BYTES_MAX
        || combinations(wanted).saturating_mul(held_strings) > COMPARISONS_MAX
    {
        return Err(EscalationError::TooLarge);
    }
    let mut missing = uncovered_rules(&held, wanted);
    // URLs have no effect in a binding within a namespace.
    if namespace.is_empty() {
        missing.extend(withheld_endpoints(index, user, wanted));
    }
    if missing.is_empty() {
        return Ok(());
    }
    let lines: BTreeSet<String> = compact(missing).iter().map(describe).collect();
    Err(EscalationError::NotHeld {
        user: quote(&user.name),
        groups: quote_list(&user.groups),
        rules: Vec::from_iter(lines),
    })
}

fn full_authority() -> [PolicyRule; 2] {
    let all = || vec!["*".to_owned()];
    [
        PolicyRule { verbs: all(), api_groups: all(), resources: all(), ..Default::default() },
        PolicyRule { verbs: all(), non_resource_urls: all(), ..Default::default() },
    ]
}

/// Expands a rule into one rule per combination of verb, group, resource and name, or of verb and path.
fn simple_rules(rule: &PolicyRule) -> Vec<PolicyRule> {
    let one = |text: &String| vec![text.clone()];
    let mut simple = Vec::new();
    for verb in &rule.verbs {
        for group in &rule.api_groups {
            for resource in &rule.resources {
                let base = PolicyRule {
                    verbs: one(verb),
                    api_groups: one(group),
                    resources: one(resource),
                    ..Default::default()
                };
                if rule.resource_names.is_empty() {
                    simple.push(base);
                    continue;
                }
                simple.extend(
                    rule.resource_names
                        .iter()
                        .map(|name| PolicyRule { resource_names: one(name), ..base.clone() }),
                );
            }
        }
        simple.extend(rule.non_resource_urls.iter().map(|url| PolicyRule {
            verbs: one(verb),
            non_resource_urls: one(url),
            ..Default::default()
        }));
    }
    simple
}

/// Returns whether `held` covers the single-permission rule `wanted`.
fn covers(held: &PolicyRule, wanted: &PolicyRule) -> bool {
    let has_all = |list: &[String], wanted: &[String]| wanted.iter().all(|w| has_or_star(list, w));
    let resources = wanted.resources.iter().all(|resource| {
        has_or_star(&held.resources, resource)
            || resource.split_once('/').is_some_and(|(_, sub)| held.resources.contains(&format!("*/{sub}")))
    });
    let names = held.resource_names.is_empty()
        || (!wanted.resource_names.is_empty()
            && wanted.resource_names.iter().all(|n| held.resource_names.contains(n)));
    let paths = wanted
        .non_resource_urls
        .iter()
        .all(|url| held.non_resource_urls.iter().any(|p| path_matches(p, url)));
    has_all(&held.verbs, &wanted.verbs)
        && has_all(&held.api_groups, &wanted.api_groups)
        && resources
        && names
        && paths
}

/// Merges rules that differ only in their verb, to keep the error message short.
fn compact(rules: Vec<PolicyRule>) -> Vec<PolicyRule> {
    let mut joined: BTreeMap<[Vec<String>; 4], Vec<String>> = BTreeMap::new();
    for rule in rules {
        let key = [rule.api_groups, rule.resources, rule.non_resource_urls, rule.resource_names];
        let verbs = joined.entry(key).or_default();
        for verb in rule.verbs {
            if !verbs.contains(&verb) {
                verbs.push(verb);
            }
        }
    }
    joined
        .into_iter()
        .map(|([api_groups, resources, non_resource_urls, resource_names], verbs)| PolicyRule {
            verbs,
            api_groups,
            resources,
            resource_names,
            non_resource_urls,
        })
        .collect()
}

fn describe(rule: &PolicyRule) -> String {
    let parts = [
        ("APIGroups", &rule.api_groups),
        ("Resources", &rule.resources),
        ("NonResourceURLs", &rule.non_resource_urls),
        ("ResourceNames", &rule.resource_names),
        ("Verbs", &rule.verbs),
    ];
    let shown: Vec<String> = parts
        .iter()
        .filter(|(_, list)| !list.is_empty())
        .map(|(label, list)| format!("{label}:{}", quote_list(list)))
        .collect();
    format!("{{{}}}", shown.join(", "))
}

/// Formats a list like Go's `%q`: `["a" "b"]`.
fn quote_list(list: &[String]) -> String {
    let quoted: Vec<String> = list.iter().map(|item| quote(item)).collect();
    format!("[{}]", quoted.join(" "))
}
