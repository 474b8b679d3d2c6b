//! Pressure on the node: what is short, who has to go for it, and what the Node and new pods are told.
//!
//! What is decided is pure (`decide`); this loop looks at each measurement and acts. One pod goes at a
//! time: the first measurement without it shows whether that was enough. Before a pod goes for the disk's
//! sake, images go that nobody uses.

mod decide;
pub(crate) mod thresholds;

pub(crate) use decide::Victim;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Pod;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::pods::execute::Node;
use crate::pods::identity::runtime_uid;
use crate::pods::resources::qos_class;
use decide::Lasting;

use thresholds::{Pressure, Signal, Threshold};

/// A condition of the Node lasts at least this long after its cause was last seen, as upstream.
const PRESSURE_LASTS: Duration = Duration::from_secs(300);
/// So long beyond its grace a victim is waited for before the next one is chosen, as upstream.
const VICTIM_WAIT: Duration = Duration::from_secs(30);

/// What everybody may know: the pressures there are, and the pods that have to go.
#[derive(Default)]
pub(crate) struct Eviction {
    pressures: Mutex<BTreeMap<Pressure, Instant>>,
    /// By UID, until the pod is gone. Bounded by the pods of the node.
    victims: Mutex<HashMap<String, Victim>>,
    /// A pod was added to the victims.
    pub(crate) changed: Notify,
    /// Something has just run short: the Node is to say so before more pods are sent here.
    pub(crate) pressed: Notify,
}

impl Eviction {
    /// What the node is short of now, or was a while ago.
    pub(crate) fn pressures(&self) -> BTreeSet<Pressure> {
        lock(&self.pressures)
            .iter()
            .filter(|(_, seen)| seen.elapsed() < PRESSURE_LASTS)
            .map(|(p, _)| *p)
            .collect()
    }

    /// Why a pod has to go, if it has to.
    pub(crate) fn verdict(&self, uid: &str) -> Option<Victim> {
        lock(&self.victims).get(uid).cloned()
    }

    /// Why a pod that has not begun must not begin now; `None`: it may.
    pub(crate) fn refusal(&self, pod: &Pod) -> Option<String> {
        let pressures = self.pressures();
        if pressures.is_empty() || decide::is_critical(pod) {
            return None;
        }
        let spec = pod.spec.as_ref()?;
        // Who asked for memory is let in when only memory is short; so is who tolerates it.
        if pressures.iter().all(|pressure| *pressure == Pressure::Memory) {
            let tolerates = spec.tolerations.iter().flatten().any(|toleration| {
                let key = toleration.key.as_deref().unwrap_or_default();
                let exists = toleration.operator.as_deref() == Some("Exists");
                (key == "node.kubernetes.io/memory-pressure" || (key.is_empty() && exists))
                    && toleration.effect.as_deref().is_none_or(|effect| matches!(effect, "" | "NoSchedule"))
            });
            if tolerates || qos_class(spec) != "BestEffort" {
                return None;
            }
        }
        let names: Vec<&str> = pressures.iter().map(|pressure| pressure.condition()).collect();
        Some(format!("The node had condition: [{}]. ", names.join(" ")))
    }

    fn note_pressure(&self, pressure: Pressure) -> bool {
        let mut pressures = lock(&self.pressures);
        let before = pressures.insert(pressure, Instant::now());
        let is_news = before.is_none_or(|seen| seen.elapsed() >= PRESSURE_LASTS);
        if is_news {
            self.pressed.notify_one();
        }
        is_news
    }

    fn add(&self, victim: Victim) {
        lock(&self.victims).insert(victim.uid.clone(), victim);
        self.changed.notify_one();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Looks at every measurement, for ever.
pub(crate) async fn keep(node: Arc<Node>, pods: Informer<Pod>, thresholds: Vec<Threshold>) {
    let mut measured = node.stats.watch();
    let mut lasting = Lasting::default();
    // The last victim, and until when it is waited for.
    let mut leaving: Option<(String, Instant)> = None;
    // The sender lives as long as the node.
    while measured.changed().await.is_ok() {
        let snapshot = measured.borrow_and_update().clone();
        let listed = pods.list();
        let uids: BTreeSet<&str> = listed.iter().map(|pod| runtime_uid(pod)).collect();
        lock(&node.eviction.victims).retain(|uid, _| uids.contains(uid.as_str()));
        let gone: BTreeSet<String> = lock(&node.eviction.victims).keys().cloned().collect();
        let own: Vec<Victim> = decide::over_own_limits(&listed, &snapshot)
            .into_iter()
            .filter(|victim| !gone.contains(&victim.uid))
            .collect();
        let found_some = !own.is_empty();
        own.into_iter().for_each(|victim| node.eviction.add(victim));

        let met = decide::met(&thresholds, &snapshot);
        for (threshold, available) in &met {
            if node.eviction.note_pressure(threshold.signal.pressure()) {
                let about = crate::node::reference(&node.config.node_name);
                let reason = match threshold.signal.pressure() {
                    Pressure::Memory => "NodeHasInsufficientMemory",
                    Pressure::Disk => "NodeHasDiskPressure",
                    Pressure::Pid => "NodeHasInsufficientPID",
                };
                let name = &node.config.node_name;
                node.events.normal(about, reason, format!("Node {name} status is now: {reason}"));
                tracing::warn!(?threshold, available, "the node runs short");
            }
        }
        // Memory first: it cannot wait.
        let due = lasting.due(&met, Instant::now());
        let first = due
            .iter()
            .min_by_key(|(threshold, _)| (threshold.signal != Signal::MemoryAvailable, !threshold.is_hard()));
        let Some((threshold, available)) = first else { continue };
        leaving = leaving.filter(|(uid, until)| snapshot.pods.contains_key(uid) && Instant::now() < *until);
        if found_some || leaving.is_some() {
            continue;
        }
        let message = format!("Attempting to reclaim {}", threshold.signal.resource());
        node.events.warning(crate::node::reference(&node.config.node_name), "EvictionThresholdMet", message);
        if threshold.signal.pressure() == Pressure::Disk && crate::images::drop_unused(&node).await {
            continue;
        }
        match decide::choose(threshold, *available, &listed, &snapshot, &gone) {
            Some(victim) => {
                let grace = if victim.is_soft { node.config.eviction_pod_grace_max } else { Duration::ZERO };
                leaving = Some((victim.uid.clone(), Instant::now() + grace + VICTIM_WAIT));
                node.eviction.add(victim);
            }
            None => tracing::warn!(?threshold, "the node runs short and no pod can be evicted for it"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn under_pressure_only_some_pods_begin() {
        let pod = |spec: Value| -> Pod {
            serde_json::from_value(json!({ "metadata": {}, "spec": spec })).expect("a pod")
        };
        let best_effort = pod(json!({ "containers": [{ "name": "c" }] }));
        let burstable =
            pod(json!({ "containers": [{ "name": "c", "resources": { "requests": { "memory": "1Mi" } } }] }));
        let critical = pod(json!({ "containers": [{ "name": "c" }], "priority": 2_000_001_000 }));
        let eviction = Eviction::default();
        assert_eq!(eviction.refusal(&best_effort), None);
        assert!(eviction.note_pressure(Pressure::Memory), "it is news once");
        assert!(!eviction.note_pressure(Pressure::Memory));
        let refusal = |pod: &Pod| eviction.refusal(pod).unwrap_or_default();
        assert_eq!(refusal(&best_effort), "The node had condition: [MemoryPressure]. ");
        assert_eq!((refusal(&burstable), refusal(&critical)), (String::new(), String::new()));
        eviction.note_pressure(Pressure::Disk);
        assert_eq!(refusal(&burstable), "The node had condition: [MemoryPressure DiskPressure]. ");
        assert_eq!(refusal(&critical), "");
    }
}
