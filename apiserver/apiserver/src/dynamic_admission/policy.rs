//! The MutatingAdmissionPolicy and ValidatingAdmissionPolicy plugins: this module pairs policies with their bindings
//! and parameters. The upstream counterpart is `k8s.io/apiserver/pkg/admission/plugin/policy`.

mod evaluation;
mod mutating;
mod params;
mod type_checking;
mod validating;

use std::sync::Arc;

use admission::AdmissionRequest;
use apimachinery::status::StatusCause;
use apimachinery::{ApiError, object};
use async_trait::async_trait;
use kinds::PolicyExpressions;
use serde_json::Value;

pub(super) use self::params::authorize as authorize_params;
pub(crate) use self::type_checking::run as check_types;
use super::GROUP;
use super::configuration::ConfigurationCache;
use super::context::{AdmissionContext, DynamicPlugin};
use super::matching::{Match, Matcher};
use super::reinvocation::Reinvocation;

const VALIDATING_POLICIES: &str = "validatingadmissionpolicies";
const MUTATING_POLICIES: &str = "mutatingadmissionpolicies";
/// The groups of the reviews, which are exempt so that a policy cannot break authentication or authorization.
const EXEMPT_GROUPS: [&str; 2] = ["authentication.k8s.io", "authorization.k8s.io"];

struct Policy {
    name: String,
    spec: Value,
    matcher: Matcher,
    expressions: PolicyExpressions,
}

impl Policy {
    fn compile(policy: &Value) -> Policy {
        let constraints = &policy["spec"]["matchConstraints"];
        Policy {
            name: object::name(policy).to_owned(),
            spec: policy["spec"].clone(),
            matcher: Matcher::new(constraints, Some(&constraints["resourceRules"])),
            expressions: PolicyExpressions::compile(policy),
        }
    }

    fn fails_closed(&self) -> bool {
        self.spec["failurePolicy"] != "Ignore"
    }
}

struct Binding {
    name: String,
    spec: Value,
    matcher: Matcher,
}

impl Binding {
    fn compile(binding: &Value) -> Binding {
        let matched = &binding["spec"]["matchResources"];
        let rules = Some(&matched["resourceRules"]).filter(|rules| !rules[0].is_null());
        Binding {
            name: object::name(binding).to_owned(),
            spec: binding["spec"].clone(),
            matcher: Matcher::new(matched, rules),
        }
    }
}

/// One evaluation of a policy that a request needs.
struct Invocation {
    policy: Arc<Policy>,
    binding: Arc<Binding>,
    params: Option<Arc<Value>>,
    found: Arc<Match>,
}

/// A policy or a binding that applies to a request but cannot be evaluated, and that fails closed.
struct Misconfiguration {
    policy: String,
    binding: Option<String>,
    message: String,
}

/// The policies and the bindings of one phase.
struct Source {
    policies: ConfigurationCache<Policy>,
    bindings: ConfigurationCache<Binding>,
}

impl Source {
    fn new(policies: &str, bindings: &str) -> Source {
        Source {
            policies: ConfigurationCache::new(GROUP, policies, Policy::compile),
            bindings: ConfigurationCache::new(GROUP, bindings, Binding::compile),
        }
    }

    /// Returns what applies to a request, ordered by policy name and then by binding name.
    async fn select(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Result<Vec<Result<Invocation, Misconfiguration>>, ApiError> {
        let mut selected = Vec::new();
        let bindings = self.bindings.current(context.server.registry).await?;
        if bindings.is_empty() || EXEMPT_GROUPS.contains(&request.gvr.group.as_str()) {
            return Ok(selected);
        }
        for policy in self.policies.current(context.server.registry).await? {
            let bound: Vec<_> =
                bindings.iter().filter(|binding| binding.spec["policyName"] == policy.name).collect();
            if bound.is_empty() {
                continue;
            }
            let misconfigured = |binding: Option<&Binding>, error: &dyn std::fmt::Display| {
                let scope = if binding.is_some() { "binding" } else { "policy" };
                policy.fails_closed().then(|| {
                    Err(Misconfiguration {
                        policy: policy.name.clone(),
                        binding: binding.map(|binding| binding.name.clone()),
                        message: format!("failed to configure {scope}: {error}"),
                    })
                })
            };
            let (found, param_kind) = match (
                policy.matcher.matches(context, request).await,
                params::kind(&context.call.catalog, &policy.spec),
            ) {
                (Ok(None), _) => continue,
                (Ok(Some(found)), Ok(kind)) => (Arc::new(found), kind),
                (Err(error), _) => {
                    selected.extend(misconfigured(None, &error));
                    continue;
                }
                (_, Err(error)) => {
                    selected.extend(misconfigured(None, &error));
                    continue;
                }
            };
            for binding in bound {
                let params = match binding.matcher.matches(context, request).await {
                    Ok(None) => continue,
                    Ok(Some(_)) => {
                        params::collect(context, param_kind, &binding.spec["paramRef"], request).await
                    }
                    Err(error) => Err(error.into()),
                };
                match params {
                    Ok(params) => selected.extend(params.into_iter().map(|params| {
                        Ok(Invocation {
                            policy: Arc::clone(&policy),
                            binding: Arc::clone(binding),
                            params,
                            found: Arc::clone(&found),
                        })
                    })),
                    Err(error) => selected.extend(misconfigured(Some(binding), &error)),
                }
            }
        }
        Ok(selected)
    }
}

/// Returns a Forbidden error with `message` as its cause.
fn denial(request: &AdmissionRequest, message: &str) -> ApiError {
    let mut error = ApiError::forbidden(&request.group_resource(), &request.name, message);
    let cause = StatusCause { reason: String::new(), message: message.to_owned(), field: String::new() };
    error.details.get_or_insert_default().causes.push(cause);
    error
}

/// The policies of both phases.
pub(super) struct Policies {
    mutating: Source,
    validating: Source,
}

impl Policies {
    pub(super) fn new() -> Policies {
        Policies {
            mutating: Source::new(MUTATING_POLICIES, "mutatingadmissionpolicybindings"),
            validating: Source::new(VALIDATING_POLICIES, "validatingadmissionpolicybindings"),
        }
    }
}

#[async_trait]
impl DynamicPlugin for Policies {
    async fn mutate(
        &self,
        context: &AdmissionContext<'_>,
        request: &mut AdmissionRequest,
        reinvocation: &mut Reinvocation,
    ) -> Result<(), ApiError> {
        if request.object.is_none() {
            return Ok(());
        }
        for selected in self.mutating.select(context, request).await? {
            let invocation = selected
                .map_err(|it| mutating::denial(request, &it.policy, it.binding.as_deref(), &it.message))?;
            mutating::invoke(context, request, &invocation, reinvocation).await?;
        }
        Ok(())
    }

    async fn validate(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Result<(), ApiError> {
        let selected = self.validating.select(context, request).await?;
        validating::dispatch(context, request, selected).await
    }
}
