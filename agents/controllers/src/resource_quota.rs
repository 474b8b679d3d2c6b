//! Resource quota controller: recomputes `status.used` of each ResourceQuota. The upstream counterpart is
//! `pkg/controller/resourcequota`.
//!
//! Admission charges usage when objects are created; this controller releases it when they are deleted or
//! finish. Object counts (`count/<resource>.<group>`) work for every resource in API discovery. They come
//! from the caches of [`ResourceMonitors`], or from the API server if a resource has no synced cache.

pub mod quantities;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, Pod, ResourceQuota, ResourceQuotaStatus, Service,
};
use client::k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::pod_resources::{Resources, add};
use client::quota::{
    claim_matches_scopes, claim_usage, device_usage, has_scopes, object_count_usage, pod_matches_scopes,
    pod_usage, service_usage,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, ActionResult, Response};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Queue, Runnable};
use crate::framework::controller_ref::controller_key;
use crate::framework::key_state::KeyState;
use crate::framework::resource_monitors::{Monitor, ResourceMonitors};
use crate::util::pod::{is_finished, is_terminating};
use quantities::to_quantity;

/// The period of the full recalculation, which catches changes that produce no event.
const RESYNC: Duration = Duration::from_secs(60);
/// The delay that coalesces a burst of changes into one recalculation. The API server verifies every decrease
/// in usage by listing the namespace, which is expensive.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The delay between fetching counts and using them.
const IMMEDIATELY: Duration = Duration::from_millis(1);

struct ResourceQuotaController {
    quotas: Informer<ResourceQuota>,
    pods: Informer<Pod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    resource_claims: Informer<ResourceClaim>,
    device_classes: Informer<DeviceClass>,
    monitors: Arc<ResourceMonitors>,
    lease_revision: AtomicU64,
    /// Object counts fetched from the API server for the next plan, by resource; `None` if the request failed.
    counted: KeyState<BTreeMap<String, Option<i64>>>,
}

/// Creates the controller. It counts objects in the caches of `monitors`.
pub fn controller(informers: &Informers, monitors: Arc<ResourceMonitors>) -> Runnable {
    let mut builder = Builder::new("resourcequota-controller", informers).queue_name("resourcequota_primary");
    // The API server corrects usage computed from a stale cache, so only this controller's own writes
    // must be observed.
    let quotas = builder.cache::<ResourceQuota>();
    let pods = informers.of::<Pod>();
    let services = informers.of::<Service>();
    builder.start_with(&quotas, Informer::keys);
    builder.on_change(&quotas, move |change, queue| {
        let Some(quota) = change.latest() else { return };
        // A status-only update is a charge by admission and is not urgent. A new or changed spec is,
        // because admission rejects requests until the status has been computed.
        let is_status_only = change.old.as_ref().is_some_and(|old| old.spec == quota.spec);
        let delay = if is_status_only { DEBOUNCE } else { Duration::ZERO };
        queue.add_after(ObjectKey::of(quota.as_ref()), delay);
    });
    watch_monitors(&monitors, quotas.clone(), builder.queue());
    let cached_quotas = quotas.clone();
    builder.on_change(&pods, move |change, queue| {
        let Some(pod) = &change.new else { return };
        let is_done = |pod: &Pod| is_finished(pod) || is_terminating(pod);
        if is_done(pod) && !change.old.as_ref().is_some_and(|old| is_done(old)) {
            enqueue_quotas(queue, &cached_quotas, pod.metadata.namespace.as_deref());
        }
    });
    let cached_quotas = quotas.clone();
    builder.on_change(&services, move |change, queue| {
        if let (Some(old), Some(new)) = (&change.old, &change.new)
            && old.spec != new.spec
        {
            enqueue_quotas(queue, &cached_quotas, new.metadata.namespace.as_deref());
        }
    });
    builder.build(ResourceQuotaController {
        quotas,
        pods,
        services,
        claims: informers.of(),
        resource_claims: informers.of(),
        device_classes: informers.of(),
        monitors,
        lease_revision: AtomicU64::new(1),
        counted: KeyState::default(),
    })
}

/// Enqueues a namespace's quotas when one of its objects is deleted, and all quotas when resources appear.
fn watch_monitors(monitors: &ResourceMonitors, quotas: Informer<ResourceQuota>, queue: Queue) {
    monitors.on_change(move |changes| {
        for monitor in changes.started.iter().filter(|monitor| monitor.resource.is_namespaced) {
            let (queue, quotas) = (queue.clone(), quotas.clone());
            monitor.informer.on_change(move |old, new| {
                if let (Some(deleted), None) = (old, new) {
                    enqueue_quotas(&queue, &quotas, deleted.namespace.as_deref());
                }
            });
        }
        quotas.keys().into_iter().for_each(|key| queue.add_after(key, DEBOUNCE));
    });
}

impl ResourceQuotaController {
    /// Counts objects in a monitor's cache. Returns `None` if the resource has no monitor or it has not synced.
    fn cached_count(&self, group_resource: &str, namespace: &str) -> Option<i64> {
        let Monitor { resource, informer } = self.monitors.get(group_resource)?;
        let is_synced = informer.synced_version() >= self.lease_revision.load(Ordering::Relaxed);
        (resource.is_namespaced && is_synced)
            .then(|| i64::try_from(informer.count_in(namespace)).unwrap_or(i64::MAX))
    }
}

/// Returns the group-qualified resource that a quota key counts, if it is an object count.
fn counted_resource(name: &str) -> Option<&str> {
    // A few core resources, such as `secrets`, are also counted under their bare name.
    name.strip_prefix("count/").or_else(|| object_count_usage(name, 1).contains_key(name).then_some(name))
}

fn enqueue_quotas(queue: &Queue, quotas: &Informer<ResourceQuota>, namespace: Option<&str>) {
    for quota in quotas.list_in(namespace.unwrap_or_default()) {
        queue.add_after(ObjectKey::of(quota.as_ref()), DEBOUNCE);
    }
}

impl Controller for ResourceQuotaController {
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let Some(quota) = self.quotas.get(key) else {
            self.counted.forget(key);
            return Plan::default();
        };
        let fetched = self.counted.get(key).unwrap_or_default();
        let (mut content, mut requests) = (Content::default(), BTreeSet::new());
        for (name, _) in quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten()) {
            let Some(resource) = counted_resource(name) else { continue };
            match self.cached_count(resource, &key.namespace).map(Some).or(fetched.get(resource).copied()) {
                Some(Some(count)) => {
                    content.counts.insert(resource.to_owned(), count);
                }
                Some(None) => {
                    content.unknown.insert(name.clone());
                }
                None => {
                    requests.insert(resource.to_owned());
                }
            }
        }
        if !requests.is_empty() {
            let count = |resource| Action::Count { resource, namespace: key.namespace.clone() };
            return Plan {
                actions: requests.into_iter().map(count).collect(),
                requeue_after: Some(IMMEDIATELY),
            };
        }
        // Fetched counts are used only once.
        self.counted.forget(key);
        content.pods = self.pods.list_in(&key.namespace);
        content.services = self.services.list_in(&key.namespace);
        content.claims = self.claims.list_in(&key.namespace);
        let classes = self.device_classes.list();
        for claim in self.resource_claims.list_in(&key.namespace) {
            let owner = controller_key::<Pod>(&claim.metadata).and_then(|owner| self.pods.get(&owner));
            add(&mut content.devices, &device_usage(&claim, &classes, owner.as_deref(), now));
        }
        Plan { actions: plan(&quota, &content, now).into_iter().collect(), requeue_after: Some(RESYNC) }
    }

    fn set_lease_revision(&self, revision: u64) {
        self.lease_revision.store(revision, Ordering::Relaxed);
    }

    fn reset(&self) {
        self.counted.clear();
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        if let Action::Count { resource, .. } = action {
            let mut counted = self.counted.get(key).unwrap_or_default();
            let count = match result {
                Ok(Response::Count(count)) => Some(*count),
                _ => None,
            };
            counted.insert(resource.clone(), count);
            self.counted.set(key, Some(counted));
        }
        None
    }
}

/// The objects in a namespace that consume quota.
#[derive(Debug, Default)]
pub struct Content {
    /// The pods.
    pub pods: Vec<Arc<Pod>>,
    /// The Services.
    pub services: Vec<Arc<Service>>,
    /// The PersistentVolumeClaims.
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    /// The usage of the ResourceClaims.
    pub devices: Resources,
    /// Object counts by group-qualified resource name, such as `deployments.apps`.
    pub counts: BTreeMap<String, i64>,
    /// The quota keys that could not be counted. They keep their previous usage.
    pub unknown: BTreeSet<String>,
}

/// Returns a status update if the computed usage or the limits differ from the status.
pub fn plan(quota: &ResourceQuota, content: &Content, now: Timestamp) -> Option<Action> {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default();
    let usage = usage(quota, content, now);
    let old = quota.status.clone().unwrap_or_default();
    let before =
        |name: &String| old.used.as_ref()?.get(name).filter(|_| content.unknown.contains(name)).cloned();
    let measured = |name: &String| to_quantity(name, usage.get(name).copied().unwrap_or(0));
    let used: BTreeMap<String, Quantity> =
        hard.keys().map(|name| (name.clone(), before(name).unwrap_or_else(|| measured(name)))).collect();
    let same = |old: &Option<BTreeMap<String, Quantity>>, new: &BTreeMap<String, Quantity>| {
        quantities::same_amounts(old.as_ref().unwrap_or(&BTreeMap::new()), new)
    };
    if quota.metadata.deletion_timestamp.is_some() || (same(&old.hard, &hard) && same(&old.used, &used)) {
        return None;
    }
    Some(Action::status(quota, json!(ResourceQuotaStatus { hard: Some(hard), used: Some(used) })))
}

fn usage(quota: &ResourceQuota, content: &Content, now: Timestamp) -> Resources {
    let spec = quota.spec.clone().unwrap_or_default();
    let mut total = Resources::new();
    for pod in content.pods.iter().filter(|pod| pod_matches_scopes(&spec, pod)) {
        add(&mut total, &pod_usage(pod, now));
    }
    for claim in content.claims.iter().filter(|claim| claim_matches_scopes(&spec, claim)) {
        add(&mut total, &claim_usage(claim));
    }
    if has_scopes(&spec) {
        return total;
    }
    add(&mut total, &content.devices);
    content.services.iter().for_each(|service| add(&mut total, &service_usage(service)));
    for (resource, count) in &content.counts {
        total.extend(object_count_usage(resource, usize::try_from(*count).unwrap_or(0)));
    }
    total
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::test_support::{at, typed};

    fn used(spec: Value, content: &Content) -> Value {
        let quota: ResourceQuota = typed(json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": spec}));
        let now = at(1000);
        match plan(&quota, content, now) {
            Some(Action::Update { subresource: "status", object, .. }) => {
                assert_eq!(object["status"]["hard"], spec["hard"]);
                let written = typed(object);
                assert_eq!(plan(&written, content, now), None, "a second sync must be a no-op");
                json!(written.status.expect("valid status").used)
            }
            other => panic!("expected a status update, got {other:?}"),
        }
    }

    fn content() -> Content {
        let pod = |name: &str, phase: &str, spec: Value| {
            typed(json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": phase}}))
        };
        let container = json!({"name": "c", "resources": {
            "requests": {"cpu": "250m", "memory": "64Mi"}, "limits": {"cpu": "1"}}});
        let service = json!({"spec": {"type": "NodePort", "ports": [{"port": 1}, {"port": 2}]}});
        let claim =
            json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        Content {
            devices: Resources::new(),
            pods: vec![
                pod("a", "Running", json!({"containers": [container]})),
                pod("b", "Pending", json!({"containers": [container], "priorityClassName": "high"})),
                pod("c", "Succeeded", json!({"containers": [container]})),
                pod("d", "Running", json!({"containers": [{"name": "c"}], "activeDeadlineSeconds": 5})),
            ],
            services: vec![typed(service)],
            claims: vec![typed(claim)],
            counts: BTreeMap::from([
                ("secrets".to_owned(), 3),
                ("jobs.batch".to_owned(), 2),
                ("pods".to_owned(), 4),
                ("leases.coordination.k8s.io".to_owned(), 2),
            ]),
            unknown: BTreeSet::from(["count/widgets.example.com".to_owned()]),
        }
    }

    #[test]
    fn usage_is_computed_from_namespace_content() {
        let check = |names: &[(&str, &str)], spec: Value| {
            let mut spec = spec;
            spec["hard"] = names.iter().map(|(name, _)| ((*name).to_owned(), json!("100"))).collect();
            let expected: Value =
                names.iter().map(|(name, used)| ((*name).to_owned(), json!(used))).collect();
            assert_eq!(used(spec, &content()), expected);
        };
        check(&[("pods", "3"), ("count/pods", "4"), ("requests.cpu", "500m"), ("cpu", "500m")], json!({}));
        check(&[("requests.memory", "128Mi"), ("limits.cpu", "2"), ("limits.memory", "0")], json!({}));
        check(&[("services", "1"), ("services.nodeports", "2"), ("services.loadbalancers", "0")], json!({}));
        check(&[("persistentvolumeclaims", "1"), ("requests.storage", "1Gi")], json!({}));
        check(&[("fast.storageclass.storage.k8s.io/requests.storage", "1Gi")], json!({}));
        check(&[("secrets", "3"), ("count/secrets", "3"), ("count/jobs.batch", "2")], json!({}));
        check(&[("count/leases.coordination.k8s.io", "2")], json!({}));
        check(&[("count/widgets.example.com", "0")], json!({}));
        check(&[("pods", "1")], json!({"scopes": ["Terminating"]}));
        check(&[("pods", "1")], json!({"scopes": ["BestEffort"]}));
        check(&[("pods", "2")], json!({"scopes": ["NotTerminating", "NotBestEffort"]}));
        let high = json!({"scopeSelector": {"matchExpressions": [
            {"scopeName": "PriorityClass", "operator": "In", "values": ["high"]}]}});
        check(&[("pods", "1"), ("requests.cpu", "250m")], high);
    }

    #[test]
    fn uncountable_resource_keeps_its_previous_usage() {
        let amounts = |count: &str, pods: &str| json!({"count/widgets.example.com": count, "pods": pods});
        let quota = typed(json!({
            "metadata": {"name": "q", "namespace": "ns"},
            "spec": {"hard": amounts("9", "9")},
            "status": {"hard": amounts("9", "9"), "used": amounts("5", "7")},
        }));
        let planned = plan(&quota, &content(), at(1000));
        let Some(Action::Update { object, .. }) = planned else { panic!("expected a status update") };
        assert_eq!(object["status"]["used"], amounts("5", "3"));
    }
}
