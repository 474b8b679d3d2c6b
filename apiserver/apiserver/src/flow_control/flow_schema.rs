//! Matching of requests against a FlowSchema. The upstream counterpart is `flowcontrol/rule.go`.

use std::sync::Arc;

use apimachinery::json::{strings, text};
use apimachinery::object;
use auth::UserInfo;
use serde_json::Value;

use crate::request::info::RequestInfo;

/// A FlowSchema in the form in which requests are matched against it.
#[derive(Debug)]
pub(crate) struct FlowSchema {
    pub(crate) name: Arc<str>,
    pub(crate) uid: String,
    pub(super) precedence: i64,
    distinguisher: Option<Distinguisher>,
    rules: Vec<Rule>,
}

#[derive(Debug, PartialEq, Eq)]
enum Distinguisher {
    ByUser,
    ByNamespace,
}

#[derive(Debug)]
struct Rule {
    subjects: Vec<Subject>,
    resources: Vec<ResourceRule>,
    paths: Vec<PathRule>,
}

#[derive(Debug)]
enum Subject {
    User(String),
    Group(String),
    ServiceAccount { namespace: String, name: String },
}

#[derive(Debug)]
struct ResourceRule {
    verbs: Vec<String>,
    groups: Vec<String>,
    resources: Vec<String>,
    namespaces: Vec<String>,
    cluster_scope: bool,
}

#[derive(Debug)]
struct PathRule {
    verbs: Vec<String>,
    paths: Vec<String>,
}

fn each<T>(list: &Value, parse: impl Fn(&Value) -> T) -> Vec<T> {
    list.as_array().into_iter().flatten().map(parse).collect()
}

fn covers(patterns: &[String], value: &str) -> bool {
    patterns.iter().any(|pattern| pattern == "*" || pattern == value)
}

impl FlowSchema {
    pub(super) fn new(schema: &Value) -> FlowSchema {
        let spec = &schema["spec"];
        FlowSchema {
            name: object::name(schema).into(),
            uid: object::uid(schema).to_owned(),
            precedence: spec["matchingPrecedence"].as_i64().unwrap_or(i64::MAX),
            distinguisher: match spec["distinguisherMethod"]["type"].as_str() {
                Some("ByUser") => Some(Distinguisher::ByUser),
                Some("ByNamespace") => Some(Distinguisher::ByNamespace),
                _ => None,
            },
            rules: each(&spec["rules"], Rule::new),
        }
    }

    pub(super) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.rules
            .iter()
            .any(|rule| rule.subjects.iter().any(|subject| subject.is(user)) && rule.covers(info))
    }

    /// Returns what tells the request's flow from the other flows of this schema.
    pub(crate) fn distinguisher<'a>(&self, user: &'a UserInfo, info: &'a RequestInfo) -> &'a str {
        match self.distinguisher {
            Some(Distinguisher::ByUser) => &user.name,
            Some(Distinguisher::ByNamespace) => &info.namespace,
            None => "",
        }
    }
}

impl Rule {
    fn new(rule: &Value) -> Rule {
        Rule {
            subjects: each(&rule["subjects"], |subject| match subject["kind"].as_str() {
                Some("User") => Subject::User(text(&subject["user"]["name"]).to_owned()),
                Some("Group") => Subject::Group(text(&subject["group"]["name"]).to_owned()),
                _ => Subject::ServiceAccount {
                    namespace: text(&subject["serviceAccount"]["namespace"]).to_owned(),
                    name: text(&subject["serviceAccount"]["name"]).to_owned(),
                },
            }),
            resources: each(&rule["resourceRules"], |rule| ResourceRule {
                verbs: strings(&rule["verbs"]).map(str::to_owned).collect(),
                groups: strings(&rule["apiGroups"]).map(str::to_owned).collect(),
                resources: strings(&rule["resources"]).map(str::to_owned).collect(),
                namespaces: strings(&rule["namespaces"]).map(str::to_owned).collect(),
                cluster_scope: rule["clusterScope"] == true,
            }),
            paths: each(&rule["nonResourceRules"], |rule| PathRule {
                verbs: strings(&rule["verbs"]).map(str::to_owned).collect(),
                paths: strings(&rule["nonResourceURLs"]).map(str::to_owned).collect(),
            }),
        }
    }

    fn covers(&self, info: &RequestInfo) -> bool {
        if !info.is_resource {
            let mut rules = self.paths.iter().filter(|rule| covers(&rule.verbs, &info.verb));
            return rules.any(|rule| rule.paths.iter().any(|pattern| covers_path(pattern, &info.path)));
        }
        let resource = info.resource_and_subresource();
        self.resources.iter().any(|rule| {
            covers(&rule.verbs, &info.verb)
                && covers(&rule.groups, &info.group)
                && covers(&rule.resources, &resource)
                && match info.namespace.as_str() {
                    "" => rule.cluster_scope,
                    namespace => covers(&rule.namespaces, namespace),
                }
        })
    }
}

/// A pattern covers itself and, with or without a final `/*`, everything below it.
fn covers_path(pattern: &str, path: &str) -> bool {
    let parent = pattern.trim_end_matches('*').trim_end_matches('/');
    pattern == path || path.strip_prefix(parent).is_some_and(|rest| rest.starts_with('/'))
}

impl Subject {
    fn is(&self, user: &UserInfo) -> bool {
        match self {
            Subject::User(name) => name == "*" || *name == user.name,
            Subject::Group(name) => name == "*" || user.in_group(name),
            Subject::ServiceAccount { namespace, name } => user
                .service_account_name()
                .is_some_and(|found| found.0 == namespace && (name == "*" || found.1 == name)),
        }
    }
}
