//! The authorizer chain of an `AuthorizationConfiguration`, with SubjectAccessReview webhooks before or after the
//! built-in authorizers. The upstream counterpart is `k8s.io/apiserver/plugin/pkg/authorizer/webhook`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use auth::{Attributes, AuthorizerChain, Decision, Target};
use jiff::{SignedDuration, Timestamp};
use parking_lot::RwLock;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::cache::{Cache, Key};
use crate::config::{self, ConfigError, ReviewVersion, each, require};
use crate::endpoint::{CallError, Endpoint};
use crate::expression::{Expression, ExpressionError};

const TIMEOUT_MAX: SignedDuration = SignedDuration::from_secs(30);
const AUTHORIZED_TTL: SignedDuration = SignedDuration::from_mins(5);
const UNAUTHORIZED_TTL: SignedDuration = SignedDuration::from_secs(30);
const MATCH_CONDITIONS_MAX: usize = 64;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    authorizers: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    r#type: Mode,
    name: String,
    webhook: Option<WebhookConfig>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum Mode {
    Node,
    #[serde(rename = "RBAC")]
    Rbac,
    Webhook,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct WebhookConfig {
    #[serde(deserialize_with = "config::duration")]
    timeout: SignedDuration,
    #[serde(rename = "authorizedTTL", default, deserialize_with = "config::duration")]
    authorized_ttl: SignedDuration,
    #[serde(rename = "unauthorizedTTL", default, deserialize_with = "config::duration")]
    unauthorized_ttl: SignedDuration,
    cache_authorized_requests: Option<bool>,
    cache_unauthorized_requests: Option<bool>,
    subject_access_review_version: ReviewVersion,
    match_condition_subject_access_review_version: Option<ReviewVersion>,
    failure_policy: FailurePolicy,
    connection_info: Connection,
    #[serde(default)]
    match_conditions: Vec<MatchCondition>,
}

#[derive(Clone, Copy, Deserialize)]
enum FailurePolicy {
    NoOpinion,
    Deny,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all_fields = "camelCase", deny_unknown_fields)]
enum Connection {
    KubeConfigFile { kube_config_file: PathBuf },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MatchCondition {
    expression: String,
}

/// An ordered list of authorizers.
pub struct Authorizers(RwLock<Arc<[Step]>>);

enum Step {
    /// The node authorizer and RBAC.
    BuiltIn,
    Webhook(Box<Webhook>),
}

struct Webhook {
    name: String,
    endpoint: Endpoint,
    version: ReviewVersion,
    timeout: SignedDuration,
    authorized_ttl: SignedDuration,
    unauthorized_ttl: SignedDuration,
    failure_policy: FailurePolicy,
    conditions: Arc<[Expression]>,
    cache: Cache<Decision>,
}

/// The reason for which a webhook's failure policy decides.
#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error(transparent)]
    Condition(#[from] ExpressionError),
    #[error(transparent)]
    Aborted(#[from] tokio::task::JoinError),
}

impl Authorizers {
    /// Builds the chain of an `AuthorizationConfiguration`.
    pub async fn from_config(text: &str) -> Result<Authorizers, ConfigError> {
        let Document { authorizers } = config::parse(text, "AuthorizationConfiguration")?;
        let names: BTreeSet<&str> = authorizers.iter().map(|entry| entry.name.as_str()).collect();
        require(
            names.len() == authorizers.len() && !names.contains(""),
            "authorizers: each needs a unique name",
        )?;
        let positions = |mode| {
            (0..authorizers.len()).filter(|index| authorizers[*index].r#type == mode).collect::<Vec<_>>()
        };
        require(
            matches!((&positions(Mode::Node)[..], &positions(Mode::Rbac)[..]), ([node], [rbac]) if node.abs_diff(*rbac) == 1),
            "authorizers: Node and RBAC must each be listed once, next to each other",
        )?;
        let mut steps = Vec::new();
        for (index, entry) in authorizers.into_iter().enumerate() {
            let step = match (entry.r#type, entry.webhook) {
                (Mode::Node, None) => continue,
                (Mode::Rbac, None) => Ok(Step::BuiltIn),
                (Mode::Webhook, Some(config)) => {
                    Webhook::new(entry.name, config).await.map(Box::new).map(Step::Webhook)
                }
                (Mode::Webhook, None) => Err(ConfigError::new("required when type=Webhook")),
                (_, Some(_)) => Err(ConfigError::new("may only be specified when type=Webhook")),
            };
            steps.push(step.map_err(|error| error.at(format_args!("authorizers[{index}].webhook")))?);
        }
        Ok(Authorizers(RwLock::new(steps.into())))
    }

    /// Replaces the chain and drops its cached decisions. An invalid configuration changes nothing.
    pub async fn reload(&self, text: &str) -> Result<(), ConfigError> {
        let steps = Authorizers::from_config(text).await?.0.into_inner();
        *self.0.write() = steps;
        Ok(())
    }

    /// Builds the chain `Node,RBAC,Webhook` for the webhook in a kubeconfig file.
    pub async fn with_webhook(
        kubeconfig: &Path,
        version: ReviewVersion,
        authorized_ttl: SignedDuration,
        unauthorized_ttl: SignedDuration,
    ) -> Result<Authorizers, ConfigError> {
        let webhook = Webhook {
            name: "default".to_owned(),
            endpoint: Endpoint::from_kubeconfig(kubeconfig).await?,
            version,
            timeout: TIMEOUT_MAX,
            authorized_ttl,
            unauthorized_ttl,
            failure_policy: FailurePolicy::NoOpinion,
            conditions: Arc::default(),
            cache: Cache::new(),
        };
        Ok(Authorizers(RwLock::new([Step::BuiltIn, Step::Webhook(Box::new(webhook))].into())))
    }
}

#[async_trait]
impl AuthorizerChain for Authorizers {
    async fn authorize(&self, attributes: &Attributes<'_>, built_in: Decision, now: Timestamp) -> Decision {
        if attributes.user.in_group(auth::MASTERS) {
            return built_in;
        }
        let mut reasons = Vec::new();
        let steps = Arc::clone(&self.0.read());
        for step in steps.iter() {
            let decision = match step {
                Step::BuiltIn => built_in.clone(),
                Step::Webhook(webhook) => webhook.authorize(attributes, now).await,
            };
            match decision {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decided => return decided,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }
}

impl Webhook {
    async fn new(name: String, config: WebhookConfig) -> Result<Webhook, ConfigError> {
        require(
            config.timeout.is_positive() && config.timeout <= TIMEOUT_MAX,
            "timeout: must be > 0s and <= 30s",
        )?;
        require(!config.authorized_ttl.is_negative(), "authorizedTTL: must be > 0s")?;
        require(!config.unauthorized_ttl.is_negative(), "unauthorizedTTL: must be > 0s")?;
        require(
            config.match_conditions.len() <= MATCH_CONDITIONS_MAX,
            "matchConditions: must have at most 64 items",
        )?;
        require(
            config.match_conditions.is_empty()
                || config.match_condition_subject_access_review_version == Some(ReviewVersion::V1),
            "matchConditionSubjectAccessReviewVersion: must be v1 if match conditions are specified",
        )?;
        let conditions = each("matchConditions", &config.match_conditions, |condition| {
            Expression::condition("request", &condition.expression)
        })?;
        let Connection::KubeConfigFile { kube_config_file } = config.connection_info;
        require(kube_config_file.is_absolute(), "connectionInfo.kubeConfigFile: must be an absolute path")?;
        let ttl = |is_cached: Option<bool>, given: SignedDuration, default| match is_cached {
            Some(false) => SignedDuration::ZERO,
            _ if given.is_zero() => default,
            _ => given,
        };
        Ok(Webhook {
            name,
            endpoint: Endpoint::from_kubeconfig(&kube_config_file).await?,
            version: config.subject_access_review_version,
            timeout: config.timeout,
            authorized_ttl: ttl(config.cache_authorized_requests, config.authorized_ttl, AUTHORIZED_TTL),
            unauthorized_ttl: ttl(
                config.cache_unauthorized_requests,
                config.unauthorized_ttl,
                UNAUTHORIZED_TTL,
            ),
            failure_policy: config.failure_policy,
            conditions: conditions.into(),
            cache: Cache::new(),
        })
    }

    async fn authorize(&self, attributes: &Attributes<'_>, now: Timestamp) -> Decision {
        self.review(spec(attributes), now).await.unwrap_or_else(|error| {
            tracing::warn!(webhook = self.name, %error, "authorization webhook failed");
            let reason = format!("authorization webhook {:?} failed", self.name);
            match self.failure_policy {
                FailurePolicy::NoOpinion => Decision::NoOpinion(reason),
                FailurePolicy::Deny => Decision::Deny(reason),
            }
        })
    }

    async fn review(&self, mut spec: Value, now: Timestamp) -> Result<Decision, ReviewError> {
        let key = Key::of(&spec);
        if let Some(decision) = self.cache.get(key, now) {
            return Ok(decision);
        }
        if !self.matches(&spec).await? {
            return Ok(Decision::NoOpinion(String::new()));
        }
        if self.version == ReviewVersion::V1Beta1
            && let Some(groups) = spec.as_object_mut().and_then(|spec| spec.remove("groups"))
        {
            spec["group"] = groups;
        }
        let version = self.version.in_group("authorization.k8s.io");
        let review =
            json!({"apiVersion": version, "kind": "SubjectAccessReview", "metadata": {}, "spec": spec});
        let response = self.endpoint.call(Some(&review), self.timeout.unsigned_abs()).await?;
        let status = &response["status"];
        let reason = status["reason"].as_str().unwrap_or_default().to_owned();
        let (decision, ttl) = match (status["denied"] == true, status["allowed"] == true) {
            (true, _) => (Decision::Deny(reason), self.unauthorized_ttl),
            (_, true) => (Decision::Allow(reason), self.authorized_ttl),
            _ => (Decision::NoOpinion(reason), self.unauthorized_ttl),
        };
        self.cache.insert(key, decision.clone(), now, ttl);
        Ok(decision)
    }

    /// Evaluates the match conditions. One that is false outweighs any that fail.
    async fn matches(&self, spec: &Value) -> Result<bool, ReviewError> {
        if self.conditions.is_empty() {
            return Ok(true);
        }
        let (conditions, spec) = (Arc::clone(&self.conditions), spec.clone());
        let evaluate = move || {
            let results: Vec<_> = conditions.iter().map(|condition| condition.holds(&spec)).collect();
            if results.contains(&Ok(false)) {
                Ok(false)
            } else {
                results.into_iter().find(Result::is_err).unwrap_or(Ok(true))
            }
        };
        Ok(tokio::task::spawn_blocking(evaluate).await??)
    }
}

/// Returns the `v1` SubjectAccessReviewSpec of a request.
fn spec(attributes: &Attributes<'_>) -> Value {
    let (user, verb) = (attributes.user, attributes.verb);
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
    match attributes.target {
        Target::Path(path) => spec["nonResourceAttributes"] = json!({"path": path, "verb": verb}),
        Target::Resource(target) => {
            spec["resourceAttributes"] = json!({
                "verb": verb,
                "group": target.group,
                "version": target.version,
                "resource": target.resource,
                "subresource": target.subresource,
                "namespace": target.namespace,
                "name": target.name,
            });
        }
    }
    spec
}
