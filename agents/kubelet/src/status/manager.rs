//! Status manager: patches a pod's status when it changes or when another client has overwritten it. The
//! upstream counterpart is `pkg/kubelet/status`.

use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, PodStatus};
use client::kube::api::{Patch, PatchParams};
use client::kube::{self, Api, Client};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::context::is_gone;
use crate::pod::identity::PodIdentity;
use crate::resize;

/// The time for which the informer may lack a status that was written. After a rollback of the master, it never gets it.
const INFORMER_LAG_MAX: Duration = Duration::from_secs(30);
/// The least time between two writes of the same status. A clone of this worker overwrites the status with its own, and
/// without a pause the two would answer each other as fast as the store commits.
const REPAIR_INTERVAL: Duration = Duration::from_secs(1);

/// Tracks and writes the status of one pod.
#[derive(Default)]
pub(crate) struct StatusManager {
    sent: Option<Sent>,
}

/// The outcome of a status sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SyncResult {
    /// The API server has the status, or the pod no longer exists.
    Synced,
    /// The API server rejected the patch.
    Rejected,
    /// The request failed with a transient error, or was postponed.
    Retry,
}

/// The last accepted status and its resourceVersion.
struct Sent {
    status: PodStatus,
    version: u64,
    at: Instant,
}

impl StatusManager {
    /// Returns the last reported status, or the pod's own status if none has been reported yet.
    pub(crate) fn last_reported(&self, pod: &Pod) -> PodStatus {
        match &self.sent {
            Some(sent) => sent.status.clone(),
            None => pod.status.clone().unwrap_or_default(),
        }
    }

    /// Writes `status` unless the API server already has it.
    pub(crate) async fn report(&mut self, client: &Client, pod: &Pod, status: PodStatus) -> SyncResult {
        let published = pod.status.clone().unwrap_or_default();
        let is_current = match &self.sent {
            None => is_up_to_date(&published, &status),
            Some(sent) if sent.status != status => false,
            // The informer may not have seen the last write yet. If it has, and another client has
            // overwritten the status since, write it again.
            Some(sent) if version(pod) < sent.version && sent.at.elapsed() < INFORMER_LAG_MAX => true,
            Some(_) => is_up_to_date(&published, &status),
        };
        if is_current {
            self.sent.get_or_insert(Sent { status, version: 0, at: Instant::now() });
            return SyncResult::Synced;
        }
        if self.sent.as_ref().is_some_and(|sent| sent.status == status && sent.at.elapsed() < REPAIR_INTERVAL)
        {
            return SyncResult::Retry;
        }
        let identity = PodIdentity::of(pod);
        let api: Api<Pod> = Api::namespaced(client.clone(), &identity.namespace);
        let patch =
            json!({ "metadata": { "uid": identity.uid }, "status": build_patch(&published, &status) });
        match api.patch_status(&identity.name, &PatchParams::default(), &Patch::Strategic(&patch)).await {
            Ok(written) => {
                self.sent = Some(Sent { status, version: version(&written), at: Instant::now() });
                SyncResult::Synced
            }
            Err(error) if is_gone(&error) => SyncResult::Synced,
            Err(error) => {
                tracing::warn!(%error, pod = %identity.log_name(), "failed to update pod status");
                // A full store (507) may get room only once this pod is removed, so the removal must not wait for it.
                let rejected = matches!(&error, kube::Error::Api(response) if matches!(response.code, 400 | 403 | 422 | 507));
                if rejected { SyncResult::Rejected } else { SyncResult::Retry }
            }
        }
    }
}

fn version(pod: &Pod) -> u64 {
    pod.metadata.resource_version.as_deref().and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// Returns whether `old` contains everything in `new` and has no obsolete conditions.
fn is_up_to_date(old: &PodStatus, new: &PodStatus) -> bool {
    covers(&value(old), &value(new)) && obsolete_conditions(old, new).next().is_none()
}

/// Returns the condition types to delete. Only resize conditions are ever deleted; others become false.
fn obsolete_conditions(old: &PodStatus, new: &PodStatus) -> impl Iterator<Item = &'static str> {
    let has = |status: &PodStatus, kind: &str| {
        status.conditions.iter().flatten().any(|condition| condition.type_ == kind)
    };
    let transient = [resize::PENDING, resize::IN_PROGRESS].into_iter();
    transient.filter(move |kind| has(old, kind) && !has(new, kind))
}

fn value(status: &PodStatus) -> Value {
    serde_json::to_value(status).unwrap_or_default()
}

fn covers(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Object(old), Value::Object(new)) => new.iter().all(|(key, new)| match (key.as_str(), new) {
            ("conditions", Value::Array(new)) => {
                let old = old.get(key).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
                new.iter().all(|new| old.iter().any(|old| old["type"] == new["type"] && covers(old, new)))
            }
            // The API server omits empty strings and lists.
            _ => old.get(key).map_or(new == "" || new == &json!([]), |old| covers(old, new)),
        }),
        (Value::Array(old), Value::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| covers(old, new))
        }
        _ => old == new,
    }
}

/// Builds the strategic merge patch from `old` to `new`. IP lists merge by address, so a changed list is
/// replaced. A reason or message that a condition no longer has is set to null.
fn build_patch(old: &PodStatus, new: &PodStatus) -> Value {
    let mut patch = value(new);
    let stale = [
        ("podIPs", old.pod_ips.is_some() && old.pod_ips != new.pod_ips),
        ("hostIPs", old.host_ips.is_some() && old.host_ips != new.host_ips),
    ];
    for (key, is_stale) in stale {
        if is_stale && let Some(list) = patch.get_mut(key).and_then(Value::as_array_mut) {
            list.push(json!({ "$patch": "replace" }));
        }
    }
    let obsolete_conditions: Vec<Value> =
        obsolete_conditions(old, new).map(|kind| json!({ "type": kind, "$patch": "delete" })).collect();
    let old = value(old);
    let before = old["conditions"].as_array().map(Vec::as_slice).unwrap_or_default();
    for condition in patch.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten() {
        let before = before.iter().find(|before| before["type"] == condition["type"]);
        for key in ["reason", "message"] {
            if condition.get(key).is_none() && before.is_some_and(|before| before.get(key).is_some()) {
                condition[key] = Value::Null;
            }
        }
    }
    if let Some(conditions) = patch.get_mut("conditions").and_then(Value::as_array_mut) {
        conditions.extend(obsolete_conditions);
    }
    patch
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(old: Value, new: Value, expected: bool) {
        let parse = |value: &Value| serde_json::from_value::<PodStatus>(value.clone()).expect("valid status");
        assert_eq!(is_up_to_date(&parse(&old), &parse(&new)), expected, "{old} {new}");
    }

    #[test]
    fn unchanged_status_and_foreign_conditions_cause_no_write() {
        let ready = json!({ "type": "Ready", "status": "True" });
        let gate = json!({ "type": "example.com/gate", "status": "True" });
        let unready = json!({ "type": "Ready", "status": "False" });
        check(json!({ "phase": "Running" }), json!({ "phase": "Running" }), true);
        check(json!({ "phase": "Pending" }), json!({ "phase": "Running" }), false);
        check(json!({ "conditions": [ready, gate] }), json!({ "conditions": [ready] }), true);
        check(json!({ "conditions": [unready, gate] }), json!({ "conditions": [ready] }), false);
        let resize = json!({ "type": "PodResizePending", "status": "True" });
        check(json!({ "conditions": [ready, resize] }), json!({ "conditions": [ready] }), false);
        let state = |state: Value| {
            json!({ "containerStatuses": [{
                "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            }] })
        };
        check(state(json!({ "waiting": { "reason": "a" } })), state(json!({ "running": {} })), false);
    }
}
