//! The `pods/eviction` subresource: a Pod deletion subject to PodDisruptionBudgets. The upstream counterpart
//! is `pkg/registry/core/pod/storage/eviction.go`.
//!
//! The budget is decremented in the transaction that deletes the Pod, so concurrent evictions never consume
//! the same disruption and a failed eviction consumes none.

use admission::Operation;
use apimachinery::json::is_ready;
use apimachinery::selector::LabelSelector;
use apimachinery::status::{StatusCause, StatusDetails};
use apimachinery::{ApiError, GroupResource, StatusReason, object, time};
use async_trait::async_trait;
use axum::body::Body;
use http::Request;
use registry::{AdmissionHook, Change, Companion, ReadAt};
use serde_json::{Value, json};

use crate::handlers::admit::{self, RequestAdmission};
use crate::handlers::scope::ResourceRequest;
use crate::handlers::{decode, delete};
use crate::response::{HandlerResult, encode};

/// Maximum number of evictions that the disruption controller has not yet observed.
const DISRUPTED_MAX: usize = 2000;
/// `Retry-After` for an eviction that failed for a transient reason, in seconds.
const RETRY_SECONDS: u32 = 10;
const BUDGETS: (&str, &str) = ("policy", "poddisruptionbudgets");

/// Evicts a Pod.
pub(super) async fn create(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let server = resource.server;
    let pods = resource.kind;
    let declared = pods.subresource("eviction").and_then(|subresource| subresource.kind.clone());
    let expected = declared.ok_or_else(ApiError::no_such_path)?;
    let eviction = admit::body(resource, &expected, request.into_body()).await?;
    decode::check_namespace(resource, &eviction)?;
    if !object::name(&eviction).is_empty() && object::name(&eviction) != resource.name() {
        return Err(ApiError::bad_request("name in URL does not match name in Eviction object"));
    }
    let mut context = resource.context();
    let raw_options =
        if eviction["deleteOptions"].is_object() { &eviction["deleteOptions"] } else { &json!({}) };
    context.dry_run |= raw_options["dryRun"].as_array().is_some_and(|list| !list.is_empty());
    let options = delete::parse(raw_options)?;
    let admission = RequestAdmission::new(resource, Operation::Delete, None);
    let admission_hook = EvictionAdmission { resource, admission };
    server
        .registry
        .delete(&context, pods, resource.namespace(), resource.name(), &options, &admission_hook)
        .await?;
    Ok(encode::created(resource.call))
}

/// Runs regular admission, then charges the disruption budget.
struct EvictionAdmission<'a> {
    resource: &'a ResourceRequest<'a>,
    admission: RequestAdmission<'a>,
}

#[async_trait]
impl AdmissionHook for EvictionAdmission<'_> {
    async fn mutate(&self, change: &mut Change) -> Result<(), ApiError> {
        self.admission.mutate(change).await
    }

    async fn validate(&self, change: &mut Change) -> Result<(), ApiError> {
        self.admission.validate(change).await?;
        let Some(pod) = change.old.clone() else { return Ok(()) };
        let stamp = time::format_time(self.resource.call.now.as_second());
        change.object = Some(with_disruption_target(&pod, &stamp));
        if !is_disruption(&pod) {
            return Ok(());
        }
        let lookup = &self.resource.server.lookup;
        let budgets = lookup.list_at(BUDGETS.0, BUDGETS.1, self.resource.namespace(), ReadAt::Any).await?;
        let covering: Vec<&Value> =
            budgets.iter().map(AsRef::as_ref).filter(|budget| covers(budget, &pod)).collect();
        let charged = match covering[..] {
            [] => None,
            [budget] => charge(budget, &pod, &stamp)?,
            _ => {
                return Err(ApiError::new(
                    500,
                    StatusReason::Unknown,
                    "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.",
                ));
            }
        };
        let resource = GroupResource::new(BUDGETS.0, BUDGETS.1);
        change.companions.extend(charged.map(|object| Companion { resource, object }));
        Ok(())
    }
}

/// Returns the Pod with the `DisruptionTarget` condition, which a Job's pod failure policy can match.
fn with_disruption_target(pod: &Value, stamp: &str) -> Value {
    let mut pod = pod.clone();
    let condition = json!({
        "type": "DisruptionTarget", "status": "True", "reason": "EvictionByEvictionAPI",
        "message": "Eviction API: evicting", "lastTransitionTime": stamp,
    });
    set_condition(&mut pod["status"], condition);
    pod
}

/// Returns whether evicting the Pod counts as a disruption.
fn is_disruption(pod: &Value) -> bool {
    object::deletion_timestamp(pod).is_none()
        && !matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed" | "Pending"))
}

/// Returns whether `budget` selects `pod`. An empty selector matches all Pods; a missing or invalid one
/// matches none.
fn covers(budget: &Value, pod: &Value) -> bool {
    LabelSelector::from_value(budget["spec"].get("selector"))
        .is_ok_and(|selector| selector.matches_object(pod))
}

/// Returns the budget with one disruption consumed, or `None` if the Pod can be evicted without consuming
/// one.
fn charge(budget: &Value, pod: &Value, stamp: &str) -> Result<Option<Value>, ApiError> {
    let name = object::name(budget);
    let status = &budget["status"];
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    let (healthy, desired) = (count("currentHealthy"), count("desiredHealthy"));
    if !is_ready(pod) {
        // An unready Pod does not count as healthy. The transaction commits only if the Pod is unchanged.
        let always = budget["spec"]["unhealthyPodEvictionPolicy"] == "AlwaysAllow";
        if always || (healthy >= desired && desired > 0) {
            return Ok(None);
        }
    }
    if count("observedGeneration") < object::generation(budget) {
        let reason = format!("The disruption budget {name} is still being processed by the server.");
        return Err(budget_violation(reason, RETRY_SECONDS));
    }
    let resource = GroupResource::new(BUDGETS.0, "poddisruptionbudget");
    let allowed = count("disruptionsAllowed");
    if allowed < 0 {
        return Err(ApiError::forbidden(&resource, name, "pdb disruptions allowed is negative"));
    }
    if status["disruptedPods"].as_object().is_some_and(|pods| pods.len() > DISRUPTED_MAX) {
        let reason = "DisruptedPods map too big - too many evictions not confirmed by PDB controller";
        return Err(ApiError::forbidden(&resource, name, reason));
    }
    if allowed == 0 {
        let reason = match failed_sync(status) {
            Some(message) => format!(
                "The disruption budget {name} does not allow evicting pods currently because it failed sync: {message}"
            ),
            None => format!(
                "The disruption budget {name} needs {desired} healthy pods and has {healthy} currently"
            ),
        };
        return Err(budget_violation(reason, 0));
    }
    let mut charged = budget.clone();
    let status = &mut charged["status"];
    status["disruptionsAllowed"] = json!(allowed - 1);
    if !status["disruptedPods"].is_object() {
        status["disruptedPods"] = json!({});
    }
    status["disruptedPods"][object::name(pod)] = json!(stamp);
    if allowed == 1 {
        forbid_disruption(&mut charged, stamp);
    }
    Ok(Some(charged))
}

fn failed_sync(status: &Value) -> Option<&str> {
    let mut conditions = status["conditions"].as_array().into_iter().flatten();
    let found = conditions.find(|condition| condition["type"] == "DisruptionAllowed")?;
    let failed = found["status"] == "False" && found["reason"] == "SyncFailed";
    failed.then(|| found["message"].as_str().unwrap_or_default())
}

/// Sets `DisruptionAllowed=False` on an exhausted budget.
fn forbid_disruption(budget: &mut Value, stamp: &str) {
    let condition = json!({
        "type": "DisruptionAllowed", "status": "False", "reason": "InsufficientPods", "message": "",
        "observedGeneration": object::generation(budget), "lastTransitionTime": stamp,
    });
    set_condition(&mut budget["status"], condition);
}

/// Adds or replaces a condition. `lastTransitionTime` is preserved if the condition's status is unchanged.
fn set_condition(status: &mut Value, mut condition: Value) {
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }
    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    match conditions.iter_mut().find(|found| found["type"] == condition["type"]) {
        Some(found) => {
            if found["status"] == condition["status"] {
                condition["lastTransitionTime"] = found["lastTransitionTime"].clone();
            }
            *found = condition;
        }
        None => conditions.push(condition),
    }
}

/// Returns a 429 with the `DisruptionBudget` cause, which makes `kubectl drain` retry.
fn budget_violation(reason: String, retry_after_seconds: u32) -> ApiError {
    let cause = StatusCause { reason: "DisruptionBudget".to_owned(), message: reason, field: String::new() };
    ApiError::too_many_requests(
        "Cannot evict pod as it would violate the pod's disruption budget.",
        retry_after_seconds,
    )
    .with_details(StatusDetails { causes: vec![cause], retry_after_seconds, ..StatusDetails::default() })
}
