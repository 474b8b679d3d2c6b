//! Deployment status: replica counts, and the conditions that `kubectl rollout status` reads. The upstream
//! counterpart is `progress.go` in `pkg/controller/deployment`.

use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use jiff::Timestamp;

use super::replica_sets::{ReplicaSets, replicas};
use super::strategy::{desired, max_unavailable};
use crate::util::pod::positive;

/// The type of the `Progressing` condition.
pub const PROGRESSING: &str = "Progressing";
const AVAILABLE: &str = "Available";
const REPLICA_FAILURE: &str = "ReplicaFailure";
/// `Progressing` reasons that affect later syncs.
const COMPLETE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
/// The `progressDeadlineSeconds` value that disables the deadline.
const NO_DEADLINE: i32 = i32::MAX;

/// A condition without timestamps.
#[derive(Clone, Debug, PartialEq)]
pub struct ConditionUpdate {
    /// `True`, `False` or `Unknown`.
    pub status: &'static str,
    /// The CamelCase reason.
    pub reason: &'static str,
    /// The human-readable message.
    pub message: String,
}

/// Returns the condition of the given type.
pub fn condition<'a>(conditions: &'a [DeploymentCondition], type_: &str) -> Option<&'a DeploymentCondition> {
    conditions.iter().find(|condition| condition.type_.as_deref() == Some(type_))
}

/// Sets a condition, unless its status and reason are unchanged.
pub fn set(conditions: &mut Vec<DeploymentCondition>, type_: &str, update: ConditionUpdate, now: Timestamp) {
    let before = condition(conditions, type_);
    let same_status = before.filter(|before| before.status.as_deref() == Some(update.status));
    if same_status.is_some_and(|before| before.reason.as_deref() == Some(update.reason)) {
        return;
    }
    let since = same_status.and_then(|before| before.last_transition_time.clone()).unwrap_or(Time(now));
    replace(conditions, type_, update, since, now);
}

fn replace(
    conditions: &mut Vec<DeploymentCondition>,
    type_: &str,
    update: ConditionUpdate,
    since: Time,
    now: Timestamp,
) {
    conditions.retain(|condition| condition.type_.as_deref() != Some(type_));
    conditions.push(DeploymentCondition {
        type_: Some(type_.to_owned()),
        status: Some(update.status.to_owned()),
        reason: Some(update.reason.to_owned()),
        message: Some(update.message),
        last_transition_time: Some(since),
        last_update_time: Some(Time(now)),
    });
}

/// Returns the progress deadline in seconds, or `None` if it is disabled.
pub fn deadline(deployment: &Deployment) -> Option<i64> {
    let seconds = deployment.spec.progress_deadline_seconds;
    seconds.filter(|seconds| *seconds != NO_DEADLINE).map(i64::from)
}

/// Computes the status from the ReplicaSets' counts, and updates `Available` in `conditions`.
pub fn calculate(
    deployment: &Deployment,
    sets: &ReplicaSets,
    mut conditions: Vec<DeploymentCondition>,
    now: Timestamp,
) -> DeploymentStatus {
    let sum = |count: &dyn Fn(&client::k8s_openapi::api::apps::v1::ReplicaSetStatus) -> i32| -> i32 {
        sets.all().filter_map(|set| set.status.as_ref()).map(count).sum()
    };
    let available = sum(&|status| status.available_replicas.unwrap_or(0));
    let requested = crate::util::pod::saturating_sum(sets.all().map(|set| replicas(set)));
    let new_status = sets.new.as_ref().and_then(|set| set.status.clone()).unwrap_or_default();
    let (status, reason, message) = if available >= desired(deployment) - max_unavailable(deployment) {
        ("True", "MinimumReplicasAvailable", "Deployment has minimum availability.")
    } else {
        ("False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.")
    };
    let update = ConditionUpdate { status, reason, message: message.to_owned() };
    set(&mut conditions, AVAILABLE, update, now);
    DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: positive(sum(&|status| status.replicas)),
        updated_replicas: positive(new_status.replicas),
        ready_replicas: positive(sum(&|status| status.ready_replicas.unwrap_or(0))),
        available_replicas: positive(available),
        unavailable_replicas: positive((requested - available).max(0)),
        terminating_replicas: Some(sum(&|status| status.terminating_replicas.unwrap_or(0))),
        collision_count: deployment.status.as_ref().and_then(|status| status.collision_count),
        conditions: Some(conditions),
    }
}

/// Computes the status during a rollout, including the `Progressing` and `ReplicaFailure` conditions.
pub fn calculate_rollout(
    deployment: &Deployment,
    sets: &ReplicaSets,
    conditions: Vec<DeploymentCondition>,
    now: Timestamp,
) -> DeploymentStatus {
    let old = deployment.status.clone().unwrap_or_default();
    let current = condition(&conditions, PROGRESSING).cloned();
    let mut status = calculate(deployment, sets, conditions, now);
    let mut conditions = status.conditions.take().unwrap_or_default();
    let was_complete = status.replicas == status.updated_replicas
        && current.as_ref().is_some_and(|current| current.reason.as_deref() == Some(COMPLETE));
    match deadline(deployment) {
        None => conditions.retain(|condition| condition.type_.as_deref() != Some(PROGRESSING)),
        Some(_) if was_complete => {}
        Some(deadline) => {
            let subject = match &sets.new {
                Some(set) => format!("ReplicaSet \"{}\"", set.metadata.name.as_deref().unwrap_or_default()),
                None => format!("Deployment \"{}\"", deployment.metadata.name.as_deref().unwrap_or_default()),
            };
            if is_complete(deployment, &status) {
                let message = format!("{subject} has successfully progressed.");
                set(
                    &mut conditions,
                    PROGRESSING,
                    ConditionUpdate { status: "True", reason: COMPLETE, message },
                    now,
                );
            } else if has_progressed(&old, &status) {
                let message = format!("{subject} is progressing.");
                let update = ConditionUpdate { status: "True", reason: "ReplicaSetUpdated", message };
                let since = current
                    .filter(|current| current.status.as_deref() == Some("True"))
                    .and_then(|current| current.last_transition_time);
                replace(&mut conditions, PROGRESSING, update, since.unwrap_or(Time(now)), now);
            } else if has_timed_out(current.as_ref(), deadline, now) {
                let message = format!("{subject} has timed out progressing.");
                let update = ConditionUpdate { status: "False", reason: TIMED_OUT, message };
                set(&mut conditions, PROGRESSING, update, now);
            }
        }
    }
    copy_failure(sets, &mut conditions, now);
    status.conditions = Some(conditions);
    status
}

/// Returns whether all replicas are updated and available.
pub fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let total = desired(deployment);
    status.updated_replicas.unwrap_or(0) == total
        && status.replicas.unwrap_or(0) == total
        && status.available_replicas.unwrap_or(0) == total
        && status.observed_generation >= deployment.metadata.generation
}

fn has_progressed(old: &DeploymentStatus, new: &DeploymentStatus) -> bool {
    let updated = |status: &DeploymentStatus| status.updated_replicas.unwrap_or(0);
    let outdated = |status: &DeploymentStatus| status.replicas.unwrap_or(0) - updated(status);
    updated(new) > updated(old)
        || outdated(new) < outdated(old)
        || new.ready_replicas.unwrap_or(0) > old.ready_replicas.unwrap_or(0)
        || new.available_replicas.unwrap_or(0) > old.available_replicas.unwrap_or(0)
}

fn has_timed_out(current: Option<&DeploymentCondition>, deadline: i64, now: Timestamp) -> bool {
    let Some(current) = current else { return false };
    match current.reason.as_deref() {
        Some(COMPLETE) => false,
        Some(TIMED_OUT) => true,
        _ => current
            .last_update_time
            .as_ref()
            .is_some_and(|Time(at)| at.as_second() + deadline < now.as_second()),
    }
}

/// Returns the delay until the progress deadline must be checked, or `None` if no rollout is in progress.
pub fn deadline_check_after(
    deployment: &Deployment,
    status: &DeploymentStatus,
    now: Timestamp,
) -> Option<Duration> {
    let deadline = deadline(deployment)?;
    let current = condition(status.conditions.as_deref()?, PROGRESSING)?;
    if is_complete(deployment, status) || current.reason.as_deref() == Some(TIMED_OUT) {
        return None;
    }
    let Time(at) = current.last_update_time.as_ref()?;
    let left = at.as_second() + deadline - now.as_second();
    u64::try_from(left.max(0)).ok().map(|left| Duration::from_secs(left + 1))
}

/// Copies a ReplicaSet's `ReplicaFailure` condition to the Deployment.
fn copy_failure(sets: &ReplicaSets, conditions: &mut Vec<DeploymentCondition>, now: Timestamp) {
    let failure = sets.new.iter().chain(&sets.old).find_map(|set| {
        let conditions = set.status.as_ref()?.conditions.as_deref()?;
        conditions.iter().find(|condition| condition.type_.as_deref() == Some(REPLICA_FAILURE))
    });
    let Some(failure) = failure else {
        conditions.retain(|condition| condition.type_.as_deref() != Some(REPLICA_FAILURE));
        return;
    };
    let same = condition(conditions, REPLICA_FAILURE)
        .is_some_and(|before| before.status == failure.status && before.reason == failure.reason);
    if !same {
        conditions.retain(|condition| condition.type_.as_deref() != Some(REPLICA_FAILURE));
        conditions.push(DeploymentCondition {
            type_: Some(REPLICA_FAILURE.to_owned()),
            status: failure.status.clone(),
            reason: failure.reason.clone(),
            message: failure.message.clone(),
            last_transition_time: failure.last_transition_time.clone(),
            last_update_time: Some(Time(now)),
        });
    }
}
