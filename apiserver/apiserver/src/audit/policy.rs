//! The `audit.k8s.io/v1` Policy: which requests are audited, at which level and in which stages. The upstream
//! counterpart is `k8s.io/apiserver/pkg/audit/policy`.

use auth::UserInfo;
use serde::{Deserialize, Serialize};

use super::own_endpoints;
use crate::request::info::RequestInfo;

/// How much of a request is recorded, from least to most.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub(super) enum Level {
    #[default]
    None,
    Metadata,
    Request,
    RequestResponse,
}

/// The point in the handling of a request at which an event is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub(super) enum Stage {
    RequestReceived,
    ResponseStarted,
    ResponseComplete,
    Panic,
}

/// What to record about one request.
#[derive(Clone, Debug, Default)]
pub(super) struct Treatment {
    pub(super) level: Level,
    pub(super) omit_stages: Vec<Stage>,
    pub(super) omit_managed_fields: bool,
}

/// An invalid audit policy.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct AuditPolicyError(String);

/// A validated audit policy.
#[derive(Debug)]
pub struct AuditPolicy(Document);

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Document {
    api_version: String,
    kind: String,
    #[serde(rename = "metadata")]
    _metadata: serde::de::IgnoredAny,
    rules: Vec<Rule>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

impl AuditPolicy {
    /// Parses a policy in YAML or JSON. Unknown fields are errors, since a misspelled selector widens its rule.
    pub fn parse(text: &str) -> Result<AuditPolicy, AuditPolicyError> {
        let document: Document =
            yaml_serde::from_str(text).map_err(|error| AuditPolicyError(error.to_string()))?;
        if document.api_version != "audit.k8s.io/v1" || document.kind != "Policy" {
            return Err(AuditPolicyError("expected apiVersion audit.k8s.io/v1 and kind Policy".to_owned()));
        }
        if document.rules.is_empty() {
            return Err(AuditPolicyError("loaded illegal policy with 0 rules".to_owned()));
        }
        for (index, rule) in document.rules.iter().enumerate() {
            rule.validate().map_err(|error| AuditPolicyError(format!("rules[{index}].{error}")))?;
        }
        Ok(AuditPolicy(document))
    }

    /// Returns what to record about a request. One that matches no rule is not audited.
    pub(super) fn evaluate(&self, user: &UserInfo, info: &RequestInfo) -> Treatment {
        let Some(rule) = self.select(user, info) else {
            return Treatment::default();
        };
        Treatment {
            level: rule.level.unwrap_or_default(),
            omit_stages: [self.0.omit_stages.as_slice(), &rule.omit_stages].concat(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.0.omit_managed_fields),
        }
    }

    /// Returns the first rule that matches. If that would leave an administrative request unrecorded without naming its
    /// path, returns a rule that records a comparable request.
    fn select(&self, user: &UserInfo, info: &RequestInfo) -> Option<&Rule> {
        let first_match = |info: &RequestInfo| self.0.rules.iter().find(|rule| rule.matches(user, info));
        let rule = first_match(info);
        let is_decided =
            rule.is_some_and(|rule| rule.records() || rule.non_resource_urls.contains(&info.path));
        if is_decided || !own_endpoints::is_administrative(info) {
            return rule;
        }
        own_endpoints::comparable_requests().iter().filter_map(first_match).find(|rule| rule.records())
    }
}

/// Returns whether a selector is empty, and so selects everything, or has a matching entry.
fn selects<T>(selector: &[T], matches: impl Fn(&T) -> bool) -> bool {
    selector.is_empty() || selector.iter().any(matches)
}

impl Rule {
    fn records(&self) -> bool {
        self.level.unwrap_or_default() != Level::None
    }

    fn selects_resources(&self) -> bool {
        !self.resources.is_empty() || !self.namespaces.is_empty()
    }

    fn validate(&self) -> Result<(), &'static str> {
        let urls = || self.non_resource_urls.iter().filter(|url| *url != "*");
        if self.level.is_none() {
            Err("level: Required value")
        } else if !self.non_resource_urls.is_empty() && self.selects_resources() {
            Err("nonResourceURLs: rules cannot apply to both regular resources and non-resource URLs")
        } else if urls().any(|url| !url.starts_with('/')) {
            Err("nonResourceURLs: non-resource URL rules must begin with a '/' character")
        } else if urls().any(|url| url.strip_suffix('*').unwrap_or(url).contains('*')) {
            Err("nonResourceURLs: non-resource URL wildcards '*' must be the final character of the rule")
        } else if self.resources.iter().any(|entry| entry.group.contains('/')) {
            Err("resources.group: must be an API group without a version")
        } else if self
            .resources
            .iter()
            .any(|entry| entry.resources.is_empty() && !entry.resource_names.is_empty())
        {
            Err("resources.resourceNames: using resourceNames requires at least one resource")
        } else {
            Ok(())
        }
    }

    fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let matches_target = if info.is_resource {
            self.non_resource_urls.is_empty()
                && selects(&self.namespaces, |namespace| *namespace == info.namespace)
                && selects(&self.resources, |entry| entry.matches(info))
        } else {
            !self.selects_resources()
                && selects(&self.non_resource_urls, |url| match url.strip_suffix('*') {
                    Some(prefix) => info.path.starts_with(prefix),
                    None => *url == info.path,
                })
        };
        matches_target
            && selects(&self.users, |name| *name == user.name)
            && selects(&self.user_groups, |group| user.in_group(group))
            && selects(&self.verbs, |verb| *verb == info.verb)
    }
}

impl GroupResources {
    fn matches(&self, info: &RequestInfo) -> bool {
        (self.group == "*" || self.group == info.group)
            && selects(&self.resource_names, |name| *name == info.name)
            && selects(&self.resources, |pattern| match pattern.split_once('/') {
                None => pattern == "*" || (*pattern == info.resource && info.subresource.is_empty()),
                Some((resource, "*")) => resource == info.resource,
                Some((resource, subresource)) => {
                    (resource == "*" || resource == info.resource) && subresource == info.subresource
                }
            })
    }
}
