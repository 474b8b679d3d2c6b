//! The RBAC authorizer: roles and bindings indexed by subject, with aggregated ClusterRoles resolved.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use apimachinery::selector::LabelSelector;
use serde::Deserialize;
use serde_json::Value;

use crate::authz::attributes::{Attributes, Decision, Target};
use crate::authz::own_endpoints;
use crate::authz::rbac::rule::{GROUP, PolicyRule, RoleRef, Subject};
use crate::user::{SERVICE_ACCOUNT_PREFIX, UserInfo};

/// Namespace and name; the namespace is empty for cluster-scoped objects.
type Key = (String, String);

/// All roles and bindings of the cluster.
#[derive(Clone, Debug, Default)]
pub struct RbacIndex {
    cluster_roles: BTreeMap<String, ClusterRole>,
    roles: HashMap<Key, Arc<[PolicyRule]>>,
    bindings: HashMap<Key, Binding>,
    /// Bindings by user name. Service accounts are indexed under their user names.
    by_user: HashMap<String, BTreeSet<Key>>,
    by_group: HashMap<String, BTreeSet<Key>>,
}

#[derive(Clone, Debug)]
struct ClusterRole {
    labels: Arc<Value>,
    aggregation: Vec<LabelSelector>,
    own: Arc<[PolicyRule]>,
    /// The aggregated rules, or `own` if the role has no aggregation rule.
    effective: Arc<[PolicyRule]>,
}

#[derive(Clone, Debug)]
struct Binding {
    role: RoleRef,
    subjects: Vec<Subject>,
}

/// A binding that applies to a user.
#[derive(Clone, Debug)]
pub struct Grant<'a> {
    /// Namespace of the binding, empty for a ClusterRoleBinding.
    pub namespace: &'a str,
    /// Name of the binding.
    pub name: &'a str,
    /// The role it grants.
    pub role: &'a RoleRef,
    /// The subject that matches the user.
    pub subject: &'a Subject,
    /// The rules; `None` when the role does not exist.
    pub rules: Option<Arc<[PolicyRule]>>,
}

impl RbacIndex {
    /// Adds or updates an object of the RBAC group. `resource` is its plural name; unknown resources are
    /// ignored.
    pub fn upsert(&mut self, resource: &str, object: &Value) {
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        let name = object["metadata"]["name"].as_str().unwrap_or_default();
        match resource {
            "clusterroles" => self.upsert_cluster_role(name, object),
            "roles" => {
                self.roles
                    .insert((namespace.to_owned(), name.to_owned()), PolicyRule::list_from(object).into());
            }
            "clusterrolebindings" => self.upsert_binding("", name, object),
            "rolebindings" => self.upsert_binding(namespace, name, object),
            _ => {}
        }
    }

    /// Removes a deleted object of the RBAC group.
    pub fn remove(&mut self, resource: &str, namespace: &str, name: &str) {
        match resource {
            "clusterroles" if self.cluster_roles.remove(name).is_some() => self.aggregate(),
            "roles" => {
                self.roles.remove(&(namespace.to_owned(), name.to_owned()));
            }
            "clusterrolebindings" => self.remove_binding("", name),
            "rolebindings" => self.remove_binding(namespace, name),
            _ => {}
        }
    }

    /// Allows the request if a bound rule permits it. RBAC never denies; without a rule it returns no
    /// opinion.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        let Attributes { user, verb, target } = attributes;
        let decision = self.find_rule(attributes, |rule| rule.allows(verb, target));
        if !decision.allowed()
            || !own_endpoints::is_restricted(verb, target)
            || self.authorize(&own_endpoints::everything(user)).allowed()
        {
            return decision;
        }
        let by_name = self.find_rule(attributes, |rule| rule.allows(verb, target) && rule.names_path(target));
        if by_name.allowed() { by_name } else { own_endpoints::refusal() }
    }

    /// Allows the request if the user holds a rule in its scope for which `permits` is true.
    fn find_rule(&self, attributes: &Attributes<'_>, permits: impl Fn(&PolicyRule) -> bool) -> Decision {
        let namespace = match &attributes.target {
            Target::Resource(target) => target.namespace,
            Target::Path(_) => "",
        };
        let mut missing = Vec::new();
        for grant in self.grants(attributes.user, namespace) {
            match &grant.rules {
                Some(rules) if rules.iter().any(&permits) => {
                    return Decision::Allow(format!("RBAC: allowed by {}", grant.describe()));
                }
                Some(_) => {}
                None => missing.push(not_found(grant.role)),
            }
        }
        if missing.is_empty() {
            return Decision::NoOpinion(String::new());
        }
        let text = if missing.len() == 1 { missing.remove(0) } else { format!("[{}]", missing.join(", ")) };
        Decision::NoOpinion(format!("RBAC: {text}"))
    }

    /// Returns the user's ClusterRoleBindings, followed by their RoleBindings in `namespace` if it is not
    /// empty. Each group is sorted by name.
    pub fn grants<'a>(
        &'a self,
        user: &'a UserInfo,
        namespace: &'a str,
    ) -> impl Iterator<Item = Grant<'a>> + 'a {
        let cluster = self.matching_bindings(user, "");
        let local =
            if namespace.is_empty() { BTreeSet::new() } else { self.matching_bindings(user, namespace) };
        cluster.into_iter().chain(local).filter_map(move |key| {
            let binding = self.bindings.get(key)?;
            let subject = binding.subjects.iter().find(|s| subject_matches(s, user, &key.0))?;
            Some(Grant {
                namespace: &key.0,
                name: &key.1,
                role: &binding.role,
                subject,
                rules: self.role_rules(&binding.role, &key.0),
            })
        })
    }

    /// Returns all rules that the user holds at the cluster scope and in `namespace`.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        // Any number of bindings may name one role, whose rules are copied once.
        let mut seen = HashSet::new();
        let roles = self.grants(user, namespace).filter_map(|grant| grant.rules);
        roles.filter(|rules| seen.insert(rules.as_ptr())).flat_map(|rules| rules.to_vec()).collect()
    }

    /// Returns the rules of the role that a binding in `namespace` refers to.
    pub fn role_rules(&self, role: &RoleRef, namespace: &str) -> Option<Arc<[PolicyRule]>> {
        match role.kind.as_str() {
            "ClusterRole" => self.cluster_roles.get(&role.name).map(|r| r.effective.clone()),
            "Role" => self.roles.get(&(namespace.to_owned(), role.name.clone())).cloned(),
            _ => None,
        }
    }

    fn matching_bindings(&self, user: &UserInfo, namespace: &str) -> BTreeSet<&Key> {
        let from = (namespace.to_owned(), String::new());
        let groups = user.groups.iter().filter_map(|group| self.by_group.get(group));
        self.by_user
            .get(&user.name)
            .into_iter()
            .chain(groups)
            .flat_map(|keys| keys.range(from.clone()..).take_while(|key| key.0 == namespace))
            .collect()
    }

    fn upsert_binding(&mut self, namespace: &str, name: &str, object: &Value) {
        self.remove_binding(namespace, name);
        let Ok(role) = RoleRef::deserialize(&object["roleRef"]) else { return };
        let subjects = object["subjects"].as_array().map(Vec::as_slice).unwrap_or_default();
        let subjects: Vec<Subject> = subjects.iter().filter_map(|s| Subject::deserialize(s).ok()).collect();
        let key = (namespace.to_owned(), name.to_owned());
        for subject in &subjects {
            if let Some(keys) = self.subject_keys(subject, namespace) {
                keys.insert(key.clone());
            }
        }
        self.bindings.insert(key, Binding { role, subjects });
    }

    fn remove_binding(&mut self, namespace: &str, name: &str) {
        let key = (namespace.to_owned(), name.to_owned());
        let Some(binding) = self.bindings.remove(&key) else { return };
        for subject in &binding.subjects {
            let Some(keys) = self.subject_keys(subject, namespace) else { continue };
            keys.remove(&key);
            if keys.is_empty() {
                match subject.kind.as_str() {
                    "Group" => self.by_group.remove(&subject.name),
                    "User" => self.by_user.remove(&subject.name),
                    _ => self.by_user.remove(&account_user(subject, namespace)),
                };
            }
        }
    }

    fn subject_keys(&mut self, subject: &Subject, namespace: &str) -> Option<&mut BTreeSet<Key>> {
        match subject.kind.as_str() {
            "User" => Some(self.by_user.entry(subject.name.clone()).or_default()),
            "Group" => Some(self.by_group.entry(subject.name.clone()).or_default()),
            "ServiceAccount" => Some(self.by_user.entry(account_user(subject, namespace)).or_default()),
            _ => None,
        }
    }

    fn upsert_cluster_role(&mut self, name: &str, object: &Value) {
        let selectors = object["aggregationRule"]["clusterRoleSelectors"].as_array();
        let aggregation: Vec<LabelSelector> = selectors
            .map(Vec::as_slice)
            .unwrap_or_default()
            .iter()
            .filter_map(|selector| LabelSelector::from_value(Some(selector)).ok())
            .collect();
        let own: Arc<[PolicyRule]> = PolicyRule::list_from(object).into();
        let labels = Arc::new(object["metadata"]["labels"].clone());
        let plain = aggregation.is_empty() && labels.is_null();
        let role = ClusterRole { labels, aggregation, effective: own.clone(), own };
        let before = self.cluster_roles.insert(name.to_owned(), role);
        // A role that neither has nor had labels or an aggregation rule cannot affect other roles.
        if !plain || before.is_some_and(|b| !b.labels.is_null() || !b.aggregation.is_empty()) {
            self.aggregate();
        }
    }

    /// Recomputes the rules of every aggregated role. Aggregation cycles are followed only once.
    fn aggregate(&mut self) {
        let aggregated: Vec<(String, Arc<[PolicyRule]>)> = self
            .cluster_roles
            .iter()
            .filter(|(_, role)| !role.aggregation.is_empty())
            .map(|(name, _)| {
                let mut rules = Vec::new();
                self.collect_rules(name, &mut HashSet::new(), &mut HashSet::new(), &mut rules);
                (name.clone(), rules.into())
            })
            .collect();
        for (name, rules) in aggregated {
            if let Some(role) = self.cluster_roles.get_mut(&name) {
                role.effective = rules;
            }
        }
    }

    fn collect_rules<'a>(
        &'a self,
        name: &'a str,
        visited: &mut HashSet<&'a str>,
        seen: &mut HashSet<&'a PolicyRule>,
        into: &mut Vec<PolicyRule>,
    ) {
        let Some(role) = self.cluster_roles.get(name).filter(|_| visited.insert(name)) else { return };
        if role.aggregation.is_empty() {
            into.extend(role.own.iter().filter(|rule| seen.insert(rule)).cloned());
            return;
        }
        for (other, candidate) in &self.cluster_roles {
            if role.aggregation.iter().any(|selector| selector.matches_labels(candidate.labels.as_object())) {
                self.collect_rules(other, visited, seen, into);
            }
        }
    }
}

impl Grant<'_> {
    /// Describes the grant as `ClusterRoleBinding "x" of ClusterRole "y" to User "z"`.
    pub fn describe(&self) -> String {
        let (kind, name) = if self.namespace.is_empty() {
            ("ClusterRoleBinding", self.name.to_owned())
        } else {
            ("RoleBinding", format!("{}/{}", self.name, self.namespace))
        };
        let subject = self.subject.describe(self.namespace);
        format!("{kind} {name:?} of {} {:?} to {subject}", self.role.kind, self.role.name)
    }
}

/// Returns the message for a missing role.
pub(crate) fn not_found(role: &RoleRef) -> String {
    format!("{}.{} {:?} not found", role.kind.to_ascii_lowercase(), GROUP, role.name)
}

fn subject_matches(subject: &Subject, user: &UserInfo, binding_namespace: &str) -> bool {
    match subject.kind.as_str() {
        "User" => subject.name == user.name,
        "Group" => user.in_group(&subject.name),
        "ServiceAccount" => account_user(subject, binding_namespace) == user.name,
        _ => false,
    }
}

fn account_user(subject: &Subject, binding_namespace: &str) -> String {
    let namespace = if subject.namespace.is_empty() { binding_namespace } else { &subject.namespace };
    format!("{SERVICE_ACCOUNT_PREFIX}{namespace}:{}", subject.name)
}
