//! Deletes the pods whose devices have a `NoExecute` taint that their claim does not tolerate, and reports the progress
//! of each DeviceTaintRule. The upstream counterpart is `pkg/controller/devicetainteviction`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::api::resource::v1::{
    DeviceRequestAllocationResult, DeviceTaint, DeviceTaintRule, ResourceClaim, ResourceSlice,
};
use client::kube::ResourceExt;
use client::resource_claims::{
    consumers, device_id, devices, is_reserved_for, newest_slices, rule_selects, tolerates,
};
use client::{Informer, Informers, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::claims_held_by;
use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Queue, Runnable};
use crate::util::condition::set_condition;
use crate::util::pod::{is_active, mark_disrupted, node_name};

const NO_EXECUTE: &str = "NoExecute";
const IN_PROGRESS: &str = "EvictionInProgress";
/// The interval at which the pods of a rule are counted, as upstream.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);

struct DeviceTaintEvictionController {
    claims: Informer<ResourceClaim>,
    rules: Informer<DeviceTaintRule>,
    slices: Informer<ResourceSlice>,
    pods: Informer<Pod>,
}

/// Creates the controller. Keys with a namespace identify claims, and the others rules.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("device-taint-eviction-controller", informers);
    let claims = builder.primary::<ResourceClaim>();
    let rules = builder.primary::<DeviceTaintRule>();
    let slices = builder.cache::<ResourceSlice>();
    let pods = builder.cache::<Pod>();
    let cached_claims = claims.clone();
    builder.on_change(&rules, move |change, queue| {
        if let Some(rule) = change.new.as_ref().filter(|rule| rule.spec.taint.effect == NO_EXECUTE) {
            enqueue_with_device(&cached_claims, queue, &|result| rule_selects(rule, device_id(result)));
        }
    });
    let cached_claims = claims.clone();
    builder.on_change(&slices, move |change, queue| {
        let Some(slice) = &change.new else { return };
        if slice.spec.devices.iter().flatten().any(|device| device.taints.is_some()) {
            enqueue_with_device(&cached_claims, queue, &|result| result.pool == slice.spec.pool.name);
        }
    });
    let cached_claims = claims.clone();
    builder.on_change(&pods, move |change, queue| {
        let Some(pod) = &change.new else { return };
        if change.old.as_ref().is_none_or(|old| node_name(old) != node_name(pod)) {
            claims_held_by(&cached_claims, pod)
                .iter()
                .for_each(|claim| queue.add(ObjectKey::of(claim.as_ref())));
        }
    });
    builder.build(DeviceTaintEvictionController { claims, rules, slices, pods })
}

impl DeviceTaintEvictionController {
    /// Returns the `NoExecute` taints of a device that is used on `node`, from its driver and from rules.
    fn taints(&self, result: &DeviceRequestAllocationResult, node: &str) -> Vec<DeviceTaint> {
        let index = Index {
            name: "pool",
            values: |slice: &ResourceSlice| vec![IndexValue::of(&slice.spec.pool.name)],
        };
        let mut pool = self.slices.find(&index, None, &[IndexValue::of(&result.pool)]);
        pool.retain(|slice| slice.spec.driver == result.driver && slice.spec.pool.name == result.pool);
        let own = published_taints(pool, &result.device, node);
        let rules = self.rules.list();
        let of_rules =
            rules.iter().filter(|rule| rule_selects(rule, device_id(result))).map(|rule| &rule.spec.taint);
        own.iter().chain(of_rules).filter(|taint| taint.effect == NO_EXECUTE).cloned().collect()
    }

    /// Returns the pods that an eviction would delete.
    fn users(&self, claim: &ResourceClaim) -> Vec<Arc<Pod>> {
        let namespace = claim.namespace().unwrap_or_default();
        let pods = consumers(claim)
            .iter()
            .filter_map(|consumer| self.pods.get(&ObjectKey::new(&namespace, &consumer.name)));
        pods.filter(|pod| is_reserved_for(claim, pod) && is_active(pod) && !node_name(pod).is_empty())
            .collect()
    }

    fn plan_eviction(&self, claim: &ResourceClaim, now: Timestamp) -> Plan {
        let mut evictions = Vec::new();
        let mut delays = Vec::new();
        for pod in self.users(claim) {
            let node = node_name(&pod);
            let of_device = |result| {
                self.taints(result, node).iter().filter_map(|taint| eviction_time(result, taint)).min()
            };
            let Some(due) = devices(claim).iter().filter_map(of_device).min() else { continue };
            if due > now {
                delays.push(due.duration_since(now).unsigned_abs());
                continue;
            }
            let message = "Device Taint manager: deleting due to NoExecute taint";
            evictions.push(vec![
                mark_disrupted(&pod, "DeletionByDeviceTaintManager", message, None, now),
                Action::normal(pod.as_ref(), "DeviceTaintManagerEviction", "Marking for deletion".to_owned()),
                Action::delete(pod.as_ref(), ""),
            ]);
        }
        Plan {
            actions: Vec::from_iter(Action::per_object(evictions)),
            requeue_after: delays.into_iter().min(),
        }
    }

    fn plan_status(&self, rule: &DeviceTaintRule, now: Timestamp) -> Plan {
        let taint = DeviceTaint { effect: NO_EXECUTE.to_owned(), ..rule.spec.taint.clone() };
        let is_hit = |result: &DeviceRequestAllocationResult| {
            rule_selects(rule, device_id(result)) && eviction_time(result, &taint).is_some()
        };
        let claims = self.claims.list();
        let pods = claims
            .iter()
            .filter(|claim| devices(claim).iter().any(is_hit))
            .flat_map(|claim| self.users(claim));
        let count = pods.map(|pod| pod.uid()).collect::<BTreeSet<_>>().len();
        let progress = match (rule.spec.taint.effect.as_str(), count) {
            (NO_EXECUTE, 0) => ("False", "Completed", "No pod needs to be evicted.".to_owned()),
            (NO_EXECUTE, _) => ("True", "PodsPendingEviction", format!("{count} pod(s) need to be evicted.")),
            ("None", _) => {
                ("False", "NoEffect", format!("{count} pod(s) would be evicted if the effect was NoExecute."))
            }
            _ => ("False", "OtherEffect", "Eviction only happens for the NoExecute effect.".to_owned()),
        };
        let old = rule.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        let mut conditions = old.to_vec();
        set_condition(&mut conditions, IN_PROGRESS, progress, rule.metadata.generation, now);
        let mut actions = Vec::new();
        if conditions != old {
            actions.push(Action::status(rule, json!({"conditions": conditions})));
        }
        Plan { actions, requeue_after: Some(STATUS_INTERVAL) }
    }
}

impl Controller for DeviceTaintEvictionController {
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        match (self.claims.get(key), self.rules.get(key)) {
            (Some(claim), _) => self.plan_eviction(&claim, now),
            (_, Some(rule)) => self.plan_status(&rule, now),
            _ => Plan::default(),
        }
    }
}

fn enqueue_with_device(
    claims: &Informer<ResourceClaim>,
    queue: &Queue,
    is_affected: &dyn Fn(&DeviceRequestAllocationResult) -> bool,
) {
    for claim in claims.list().iter().filter(|claim| devices(claim).iter().any(is_affected)) {
        queue.add(ObjectKey::of(claim.as_ref()));
    }
}

/// Returns the taints that the slices of a pool put on a device. Those of other nodes do not count, because a node can
/// write any pool name.
fn published_taints(mut pool: Vec<Arc<ResourceSlice>>, device: &str, node: &str) -> Vec<DeviceTaint> {
    pool.retain(|slice| slice.spec.node_name.as_deref().is_none_or(|owner| owner == node));
    let pool = newest_slices(pool);
    let published = pool.iter().flat_map(|slice| slice.spec.devices.iter().flatten());
    published.filter(|it| it.name == device).flat_map(|it| it.taints.iter().flatten()).cloned().collect()
}

/// Returns when a taint evicts the users of a device, or `None` if it is tolerated for ever.
fn eviction_time(result: &DeviceRequestAllocationResult, taint: &DeviceTaint) -> Option<Timestamp> {
    let matching = result.tolerations.iter().flatten().filter(|toleration| tolerates(toleration, taint));
    let limits: Vec<i64> = matching.map(|toleration| toleration.toleration_seconds).collect::<Option<_>>()?;
    let seconds = limits.into_iter().min().unwrap_or(0).max(0);
    let added = taint.time_added.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
    added.checked_add(SignedDuration::from_secs(seconds)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn tainting(key: &str, node: Option<&str>, generation: i64) -> Arc<ResourceSlice> {
        typed(json!({"spec": {
            "driver": "d.io", "nodeName": node,
            "pool": {"name": "p", "generation": generation, "resourceSliceCount": 1},
            "devices": [{"name": "gpu", "taints": [{"key": key, "effect": NO_EXECUTE}]}],
        }}))
    }

    #[test]
    fn another_node_can_neither_add_nor_hide_a_taint() {
        for owner in [Some("n"), None] {
            let pool = vec![
                tainting("old", owner, 1),
                tainting("real", owner, 2),
                tainting("forged", Some("other"), 3),
            ];
            let keys: Vec<String> =
                published_taints(pool, "gpu", "n").into_iter().map(|taint| taint.key).collect();
            assert_eq!(keys, ["real"]);
        }
    }
}
