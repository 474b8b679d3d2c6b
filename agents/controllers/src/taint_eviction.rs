//! Taint eviction controller: deletes pods that do not tolerate a node's `NoExecute` taints, or whose
//! toleration has expired. The upstream counterpart is `pkg/controller/tainteviction`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, Pod, Taint};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::node_fit::tolerates;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};
use crate::util::future_times::FutureTimes;
use crate::util::lookup::{self, taints};
use crate::util::pod::{is_finished, is_terminating, mark_disrupted, node_name};

struct TaintEvictionController {
    nodes: Informer<Node>,
    pods: Informer<Pod>,
    /// Each node's taints, with a missing `timeAdded` set to when the taint was first observed. A leader
    /// change resets these times, which can only delay an eviction.
    seen: Mutex<BTreeMap<ObjectKey, Vec<Taint>>>,
    future_times: FutureTimes,
}

/// Creates the taint eviction controller. Keys identify nodes.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("taint-eviction-controller", informers).queue_name("noexec_taint_pod");
    let nodes = builder.cache::<Node>();
    let pods = builder.cache::<Pod>();
    builder.start_with(&nodes, |nodes| lookup::keys_where(nodes, |node| !no_execute(node).is_empty()));
    builder.on_change(&nodes, move |change, queue| {
        // Also enqueue when the last taint is removed, to clear its first-observed time.
        let tainted = [&change.old, &change.new].into_iter().flatten().find(|n| !no_execute(n).is_empty());
        if let Some(node) = tainted {
            queue.add(ObjectKey::of(node.as_ref()));
        }
    });
    let cached_nodes = nodes.clone();
    builder.on_change(&pods, move |change, queue| {
        let Some(pod) = &change.new else { return };
        let key = ObjectKey::new("", node_name(pod));
        let is_same = |old: &Pod| old.metadata.uid == pod.metadata.uid && old.spec == pod.spec;
        let has_changed = !change.old.as_deref().is_some_and(is_same);
        if has_changed && cached_nodes.get(&key).is_some_and(|node| !no_execute(&node).is_empty()) {
            queue.add(key);
        }
    });
    builder.build(TaintEvictionController {
        nodes,
        pods,
        seen: Mutex::default(),
        future_times: FutureTimes::default(),
    })
}

/// Returns the node's `NoExecute` taints, filling in a missing `timeAdded` from `seen` or with `now`.
fn timestamped_taints(node: &Node, seen: &[Taint], now: Timestamp) -> Vec<Taint> {
    let is_same = |a: &Taint, b: &Taint| (&a.key, &a.value) == (&b.key, &b.value);
    let date = |taint: &Taint| {
        let before = seen.iter().find(|seen| is_same(seen, taint)).and_then(|seen| seen.time_added.clone());
        let time_added = taint.time_added.clone().or(before).or(Some(Time(now)));
        Taint { time_added, ..taint.clone() }
    };
    no_execute(node).into_iter().map(date).collect()
}

fn no_execute(node: &Node) -> Vec<&Taint> {
    taints(node).filter(|taint| taint.effect == "NoExecute").collect()
}

impl Controller for TaintEvictionController {
    fn reset(&self) {
        self.seen.lock().clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let mut seen = self.seen.lock();
        let before = seen.remove(key).unwrap_or_default();
        let taints =
            self.nodes.get(key).map(|node| timestamped_taints(&node, &before, now)).unwrap_or_default();
        if taints.is_empty() {
            return Plan::default();
        }
        seen.insert(key.clone(), taints.clone());
        drop(seen);
        let mut pods = lookup::pods_on_node(&self.pods, &key.name);
        pods.retain(|pod| node_name(pod) == key.name && !is_terminating(pod) && !is_finished(pod));
        plan(&taints, &pods, &self.future_times, now)
    }
}

/// Evicts the pods that are due, and requeues for the next one.
pub fn plan(taints: &[Taint], pods: &[Arc<Pod>], future_times: &FutureTimes, now: Timestamp) -> Plan {
    let (mut evictions, mut delays) = (Vec::new(), Vec::new());
    for pod in pods {
        let Some(at) = eviction_time(pod, taints, future_times, now) else { continue };
        if at <= now {
            let event = format!("Marking for deletion Pod {}", ObjectKey::of(pod.as_ref()));
            let message = "Taint manager: deleting due to NoExecute taint";
            evictions.push(vec![
                Action::normal(pod.as_ref(), "TaintManagerEviction", event),
                mark_disrupted(pod, "DeletionByTaintManager", message, None, now),
                Action::delete(pod.as_ref(), ""),
            ]);
        } else {
            delays.push(at.duration_since(now).unsigned_abs() + Duration::from_millis(10));
        }
    }
    Plan { actions: Vec::from_iter(Action::per_object(evictions)), requeue_after: delays.into_iter().min() }
}

/// Returns when the pod must be evicted, or `None` if it tolerates all taints indefinitely.
fn eviction_time(pod: &Pod, taints: &[Taint], future: &FutureTimes, now: Timestamp) -> Option<Timestamp> {
    let tolerations = pod.spec.as_ref().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    let created = pod.metadata.creation_timestamp.as_ref().map_or(Timestamp::MIN, |Time(at)| *at);
    let mut first: Option<Timestamp> = None;
    for taint in taints {
        // Only the first matching toleration applies. Without one, the pod is evicted immediately.
        let Some(toleration) = tolerations.iter().find(|toleration| tolerates(toleration, taint)) else {
            return Some(Timestamp::MIN);
        };
        let added = taint.time_added.as_ref().map_or(created, |Time(at)| *at);
        let since = future.correct(pod, created, now).max(future.correct(pod, added, now));
        if let Some(seconds) = toleration.toleration_seconds {
            let at = Timestamp::from_second(since.as_second().saturating_add(seconds.max(0)))
                .unwrap_or(Timestamp::MAX);
            first = Some(first.map_or(at, |earlier| earlier.min(at)));
        }
    }
    first
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::{at, flatten, typed};

    fn node(time_added: Option<&str>) -> Node {
        typed(json!({
            "metadata": {"name": "n"},
            "spec": {"taints": [
                {"key": "k", "effect": "NoExecute", "timeAdded": time_added},
                {"key": "other", "effect": "NoSchedule"},
            ]},
        }))
    }

    #[test]
    fn missing_time_added_defaults_to_first_observation() {
        let since = |taints: &[Taint]| -> Vec<Option<i64>> {
            taints.iter().map(|taint| taint.time_added.as_ref().map(|Time(at)| at.as_second())).collect()
        };
        let added = timestamped_taints(&node(Some("1970-01-01T00:01:40Z")), &[], at(500));
        assert_eq!(since(&added), [Some(100)]);
        let first = timestamped_taints(&node(None), &[], at(500));
        assert_eq!(since(&first), [Some(500)]);
        assert_eq!(since(&timestamped_taints(&node(None), &first, at(600))), [Some(500)]);
    }

    #[test]
    fn toleration_of_a_future_taint_or_pod_counts_from_first_observation() {
        let (past, future) = ("1970-01-01T00:00:00Z", "1971-01-01T00:00:00Z");
        for (created, added) in [(past, future), (future, past)] {
            let pod = typed(json!({
                "metadata": {"creationTimestamp": created},
                "spec": {"tolerations": [{"operator": "Exists", "tolerationSeconds": 60}], "containers": []},
            }));
            let (pods, times) = ([pod], FutureTimes::default());
            let taints = timestamped_taints(&node(Some(added)), &[], at(500));
            let stays = |second| plan(&taints, &pods, &times, at(second)).actions.is_empty();
            assert_eq!([500, 559, 560].map(stays), [true, true, false]);
        }
    }

    fn check(tolerations: Value, evicted: bool, again_seconds: Option<u64>) {
        let pod: Pod = typed(json!({
            "metadata": {"name": "p", "namespace": "ns", "uid": "p"},
            "spec": {"nodeName": "n", "tolerations": tolerations, "containers": []},
        }));
        let now = Timestamp::from_second(110).expect("valid timestamp");
        let taints = timestamped_taints(&node(Some("1970-01-01T00:01:40Z")), &[], now);
        let planned = plan(&taints, &[Arc::new(pod)], &FutureTimes::default(), now);
        let deletes = flatten(planned.actions).iter().any(|action| matches!(action, Action::Delete { .. }));
        assert_eq!((deletes, planned.requeue_after.map(|left| left.as_secs())), (evicted, again_seconds));
    }

    #[test]
    fn pods_are_evicted_when_toleration_is_missing_or_expired() {
        check(json!([]), true, None);
        check(json!([{"key": "k", "operator": "Exists"}]), false, None);
        check(json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 300}]), false, Some(290));
        check(json!([{"key": "k", "operator": "Exists", "tolerationSeconds": 10}]), true, None);
        check(json!([{"key": "k", "value": "x"}]), true, None);
        check(json!([{"operator": "Exists"}]), false, None);
        check(json!([{"operator": "Exists"}, {"operator": "Exists", "tolerationSeconds": 10}]), false, None);
        check(json!([{"key": "k", "operator": "Exists", "effect": "NoSchedule"}]), true, None);
    }
}
