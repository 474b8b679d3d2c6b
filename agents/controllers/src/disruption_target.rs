//! Resets the `DisruptionTarget` condition of pods that were not deleted after all. The upstream counterpart
//! is `syncStalePodDisruption` in `pkg/controller/disruption`.

use std::time::Duration;

use client::Informers;
use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::util::pod::{condition, is_finished, is_terminating, seconds_between};

const DISRUPTED: Index<Pod> =
    Index { name: "disrupted", values: |pod| IndexValue::match_if(disrupted_since(pod).is_some()) };

/// The age at which the condition becomes stale, in seconds.
const STALE_SECONDS: i64 = 120;
const TYPE: &str = "DisruptionTarget";

/// Creates the controller for stale `DisruptionTarget` conditions. Keys identify pods.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("controllermanager", informers).queue_name("stale_pod_disruption");
    let pods = builder.cache::<Pod>();
    builder.start_with(&pods, |pods| pods.find_keys(&DISRUPTED, IndexValue::MATCH));
    pods.add_index(&DISRUPTED);
    builder.enqueue_if(&pods, |pod| disrupted_since(pod).is_some());
    builder.plan_with(move |key, now| pods.get(key).map(|pod| plan(&pod, now)).unwrap_or_default())
}

/// Returns when `DisruptionTarget` was set, unless the pod is already terminating or finished.
fn disrupted_since(pod: &Pod) -> Option<Timestamp> {
    // A termination started by the kubelet is never abandoned.
    let target = condition(pod, TYPE).filter(|target| {
        target.status == "True" && target.reason.as_deref() != Some("TerminationByKubelet")
    })?;
    let Time(at) = target.last_transition_time.as_ref()?;
    (!is_terminating(pod) && !is_finished(pod)).then_some(*at)
}

/// Sets the condition to `False` once it is stale.
pub fn plan(pod: &Pod, now: Timestamp) -> Plan {
    let Some(at) = disrupted_since(pod) else { return Plan::default() };
    let left = STALE_SECONDS - seconds_between(at, now);
    if let Some(left) = u64::try_from(left).ok().filter(|left| *left > 0) {
        return Plan { actions: Vec::new(), requeue_after: Some(Duration::from_secs(left)) };
    }
    let mut conditions = pod.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    for condition in conditions.iter_mut().filter(|condition| condition.type_ == TYPE) {
        condition.status = "False".to_owned();
        condition.last_transition_time = Some(Time(now));
    }
    vec![Action::patch_exact(pod, "status", json!({"status": {"conditions": conditions}}))].into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{at, patch_of, typed};

    #[test]
    fn stale_condition_is_reset() {
        let check = |reason: &str, phase: &str, second: i64, again: Option<u64>, is_reset: bool| {
            let pod: Pod = typed(json!({
                "metadata": {"name": "p", "namespace": "ns"},
                "status": {"phase": phase, "conditions": [
                    {"type": "Ready", "status": "True"},
                    {"type": TYPE, "status": "True", "reason": reason,
                        "lastTransitionTime": "1970-01-01T00:00:00Z"}]},
            }));
            let planned = plan(&pod, at(second));
            assert_eq!(planned.requeue_after.map(|left| left.as_secs()), again);
            let status = planned
                .actions
                .first()
                .map(|action| patch_of(action)["status"]["conditions"][1]["status"].clone());
            assert_eq!(status, is_reset.then(|| json!("False")));
        };
        check("EvictionByEvictionAPI", "Running", 100, Some(20), false);
        check("EvictionByEvictionAPI", "Running", 120, None, true);
        check("EvictionByEvictionAPI", "Failed", 120, None, false);
        check("TerminationByKubelet", "Running", 120, None, false);
    }
}
