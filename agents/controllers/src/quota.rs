//! What a ResourceQuota's status says is used: measured anew from what there is.
//!
//! The API server charges creations itself. What is deleted, or ends, is credited here.
//!
//! Reading order: [`measure`] (what one object uses), `count` (kinds that no cache holds), then [`plan`].

pub(crate) mod count;
pub mod measure;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::Kind;
use client::k8s_openapi::api::core::v1::{
    ConfigMap, PersistentVolumeClaim, Pod, ReplicationController, ResourceQuota, ResourceQuotaStatus, Secret,
    Service, ServiceAccount,
};
use client::k8s_openapi::api::{apps::v1 as apps, batch::v1 as batch, networking::v1 as networking};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::pod_resources::{Resources, add};
use client::quota::{
    claim_matches_scopes, claim_usage, has_scopes, object_count_usage, pod_matches_scopes, pod_usage,
    service_usage,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::action::{Action, ActionError, Answer};
use crate::pods::{is_ending, is_finished};
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Notes, Queue, keys_of};
use measure::written;

/// What nobody told of is found after this time.
const RESYNC: Duration = Duration::from_secs(60);
/// Changes come in bursts: what is used is measured this long after the first of them, and once for all. For each
/// measurement that finds less the API server looks at all objects of the namespace itself.
const CHANGE_PAUSE: Duration = Duration::from_secs(1);
/// What was counted is written right after.
const AT_ONCE: Duration = Duration::from_millis(1);

type Count = Box<dyn Fn(&str) -> usize + Send + Sync>;
type Watch = Box<dyn Fn(&Queue, &Informer<ResourceQuota>) + Send + Sync>;

/// How many objects of a kind a namespace has.
struct Counter {
    /// As in `count/NAME`.
    name: String,
    count: Count,
    watch: Watch,
}

/// See the module.
pub struct ResourceQuotaController {
    quotas: Informer<ResourceQuota>,
    pods: Informer<Pod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    counters: Vec<Counter>,
    /// What was counted through the API for the coming plan; `None` in it: nobody knows.
    counted: Notes<BTreeMap<String, Option<i64>>>,
}

impl ResourceQuotaController {
    /// Over the shared caches. Kinds that are only counted are cached by their metadata.
    pub fn new(informers: &Informers) -> ResourceQuotaController {
        let quotas: Informer<ResourceQuota> = informers.of();
        let (pods, services) = (informers.of::<Pod>(), informers.of::<Service>());
        let claims = informers.of::<PersistentVolumeClaim>();
        let counters = vec![
            counter("pods", &pods),
            counter("services", &services),
            counter("persistentvolumeclaims", &claims),
            counter("resourcequotas", &quotas),
            counter("configmaps", &informers.metadata::<ConfigMap>()),
            counter("secrets", &informers.metadata::<Secret>()),
            counter("replicationcontrollers", &informers.of::<ReplicationController>()),
            counter("serviceaccounts", &informers.of::<ServiceAccount>()),
            counter("deployments.apps", &informers.of::<apps::Deployment>()),
            counter("replicasets.apps", &informers.of::<apps::ReplicaSet>()),
            counter("statefulsets.apps", &informers.of::<apps::StatefulSet>()),
            counter("daemonsets.apps", &informers.of::<apps::DaemonSet>()),
            counter("jobs.batch", &informers.of::<batch::Job>()),
            counter("cronjobs.batch", &informers.of::<batch::CronJob>()),
            counter("ingresses.networking.k8s.io", &informers.metadata::<networking::Ingress>()),
        ];
        ResourceQuotaController { quotas, pods, services, claims, counters, counted: Notes::default() }
    }
}

fn counter<K: Kind>(name: &str, informer: &Informer<K>) -> Counter {
    let (counted, watched) = (informer.clone(), informer.clone());
    Counter {
        name: name.to_owned(),
        count: Box::new(move |namespace| counted.list_in(namespace).len()),
        watch: Box::new(move |queue, quotas| {
            let (queue, quotas) = (queue.clone(), quotas.clone());
            watched.on_change(move |change| {
                if change.new.is_none()
                    && let Some(gone) = &change.old
                {
                    queue_quotas(&queue, &quotas, gone.meta().namespace.as_deref());
                }
            });
        }),
    }
}

fn queue_quotas(queue: &Queue, quotas: &Informer<ResourceQuota>, namespace: Option<&str>) {
    for quota in quotas.list_in(namespace.unwrap_or_default()) {
        queue.add_after(ObjectKey::of(quota.as_ref()), CHANGE_PAUSE);
    }
}

impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        // The server corrects a measurement made from an old cache: only what was written here has to
        // be seen.
        vec![Cached::new(&self.quotas)]
    }

    fn watch(&self, queue: &Queue) {
        let own = queue.clone();
        self.quotas.on_change(move |change| {
            let Some(quota) = change.latest() else { return };
            // The API server charges what is created: that is no news. Without a status, it lets nothing pass.
            let is_charged = change.old.as_ref().is_some_and(|old| old.spec == quota.spec);
            let pause = if is_charged { CHANGE_PAUSE } else { Duration::ZERO };
            own.add_after(ObjectKey::of(quota.as_ref()), pause);
        });
        self.counters.iter().for_each(|counter| (counter.watch)(queue, &self.quotas));
        let (own, quotas) = (queue.clone(), self.quotas.clone());
        self.pods.on_change(move |change| {
            let Some(pod) = &change.new else { return };
            let is_over = |pod: &Pod| is_finished(pod) || is_ending(pod);
            if is_over(pod) && !change.old.as_ref().is_some_and(|old| is_over(old)) {
                queue_quotas(&own, &quotas, pod.metadata.namespace.as_deref());
            }
        });
        let (own, quotas) = (queue.clone(), self.quotas.clone());
        self.services.on_change(move |change| {
            if let (Some(old), Some(new)) = (&change.old, &change.new)
                && old.spec != new.spec
            {
                queue_quotas(&own, &quotas, new.metadata.namespace.as_deref());
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.quotas)
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Planned {
        let Some(quota) = self.quotas.get(key) else {
            self.counted.forget(key);
            return Planned::default();
        };
        let uncached = self.uncached(&quota);
        let known = self.counted.get(key).unwrap_or_default();
        if !uncached.iter().all(|resource| known.contains_key(resource)) {
            let count = |resource: &String| Action::Count {
                resource: resource.clone(),
                namespace: key.namespace.clone(),
            };
            let actions = uncached.iter().filter(|resource| !known.contains_key(*resource)).map(count);
            return Planned { actions: actions.collect(), again_after: Some(AT_ONCE) };
        }
        // They are counted anew for the next plan.
        self.counted.forget(key);
        let counts = self.counters.iter().map(|counter| {
            let count = (counter.count)(&key.namespace);
            (counter.name.clone(), i64::try_from(count).unwrap_or(i64::MAX))
        });
        let content = Content {
            pods: self.pods.list_in(&key.namespace),
            services: self.services.list_in(&key.namespace),
            claims: self.claims.list_in(&key.namespace),
            counts: counts
                .chain(known.iter().filter_map(|(resource, count)| Some((resource.clone(), (*count)?))))
                .collect(),
            unknown: known
                .iter()
                .filter(|(_, count)| count.is_none())
                .map(|(resource, _)| format!("count/{resource}"))
                .collect(),
        };
        Planned { actions: plan(&quota, &content, now).into_iter().collect(), again_after: Some(RESYNC) }
    }

    fn take_over(&self) {
        self.counted.clear();
    }

    fn answered(
        &self,
        key: &ObjectKey,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        if let Action::Count { resource, .. } = action {
            let mut counted = self.counted.get(key).unwrap_or_default();
            let count = match answer {
                Ok(Answer::Count(count)) => Some(*count),
                _ => None,
            };
            counted.insert(resource.clone(), count);
            self.counted.set(key, Some(counted));
        }
        None
    }
}

impl ResourceQuotaController {
    /// The resources that a quota counts and no cache holds.
    fn uncached(&self, quota: &ResourceQuota) -> Vec<String> {
        let hard = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
        let counted = hard.filter_map(|(name, _)| name.strip_prefix("count/"));
        counted
            .filter(|resource| !self.counters.iter().any(|counter| counter.name == **resource))
            .map(str::to_owned)
            .collect()
    }
}

/// What a namespace holds.
#[derive(Debug, Default)]
pub struct Content {
    /// Its pods.
    pub pods: Vec<Arc<Pod>>,
    /// Its Services.
    pub services: Vec<Arc<Service>>,
    /// Its claims.
    pub claims: Vec<Arc<PersistentVolumeClaim>>,
    /// How many objects of each kind, as `deployments.apps`.
    pub counts: BTreeMap<String, i64>,
    /// Names that a quota may have for what nobody could count: what was used before still counts.
    pub unknown: BTreeSet<String>,
}

/// Writes what is used, if it is not what the status says.
pub fn plan(quota: &ResourceQuota, content: &Content, now: Timestamp) -> Option<Action> {
    let hard = quota.spec.as_ref().and_then(|spec| spec.hard.clone()).unwrap_or_default();
    let usage = usage(quota, content, now);
    let old = quota.status.clone().unwrap_or_default();
    let before =
        |name: &String| old.used.as_ref()?.get(name).filter(|_| content.unknown.contains(name)).cloned();
    let measured = |name: &String| written(name, usage.get(name).copied().unwrap_or(0));
    let used: BTreeMap<String, Quantity> =
        hard.keys().map(|name| (name.clone(), before(name).unwrap_or_else(|| measured(name)))).collect();
    let same = |old: &Option<BTreeMap<String, Quantity>>, new: &BTreeMap<String, Quantity>| {
        measure::same_amounts(old.as_ref().unwrap_or(&BTreeMap::new()), new)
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

    fn used(spec: Value, content: &Content) -> Value {
        let quota: ResourceQuota =
            serde_json::from_value(json!({"metadata": {"name": "q", "namespace": "ns"}, "spec": spec}))
                .expect("a quota");
        let now = Timestamp::from_second(1000).expect("a time");
        match plan(&quota, content, now) {
            Some(Action::Update { subresource: "status", object, .. }) => {
                assert_eq!(object["status"]["hard"], spec["hard"]);
                let written = serde_json::from_value(object).expect("a quota");
                assert_eq!(plan(&written, content, now), None, "it is written once");
                json!(written.status.expect("a status").used)
            }
            other => panic!("no status: {other:?}"),
        }
    }

    fn content() -> Content {
        let pod = |name: &str, phase: &str, spec: Value| {
            let pod = json!({"metadata": {"name": name}, "spec": spec, "status": {"phase": phase}});
            Arc::new(serde_json::from_value(pod).expect("a Pod"))
        };
        let container = json!({"name": "c", "resources": {
            "requests": {"cpu": "250m", "memory": "64Mi"}, "limits": {"cpu": "1"}}});
        let service = json!({"spec": {"type": "NodePort", "ports": [{"port": 1}, {"port": 2}]}});
        let claim =
            json!({"spec": {"storageClassName": "fast", "resources": {"requests": {"storage": "1Gi"}}}});
        Content {
            pods: vec![
                pod("a", "Running", json!({"containers": [container]})),
                pod("b", "Pending", json!({"containers": [container], "priorityClassName": "high"})),
                pod("c", "Succeeded", json!({"containers": [container]})),
                pod("d", "Running", json!({"containers": [{"name": "c"}], "activeDeadlineSeconds": 5})),
            ],
            services: vec![Arc::new(serde_json::from_value(service).expect("a Service"))],
            claims: vec![Arc::new(serde_json::from_value(claim).expect("a claim"))],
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
    fn what_there_is_is_measured() {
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
    fn what_nobody_can_count_stays_as_it_was() {
        let amounts = |count: &str, pods: &str| json!({"count/widgets.example.com": count, "pods": pods});
        let quota = json!({
            "metadata": {"name": "q", "namespace": "ns"},
            "spec": {"hard": amounts("9", "9")},
            "status": {"hard": amounts("9", "9"), "used": amounts("5", "7")},
        });
        let quota = serde_json::from_value(quota).expect("a quota");
        let planned = plan(&quota, &content(), Timestamp::from_second(1000).expect("a time"));
        let Some(Action::Update { object, .. }) = planned else { panic!("no status") };
        assert_eq!(object["status"]["used"], amounts("5", "3"));
    }
}
