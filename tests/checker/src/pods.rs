//! Detects what two active ReplicaSet controllers or schedulers would leave behind: surplus or rebound pods.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{PodChange, PodEvent};
use crate::verdict::Verdict;

#[derive(Default)]
struct ReplicaSet<'a> {
    replicas: u64,
    /// How many more pods may be created. A controller may act on an earlier size, so scaling down takes none back.
    allowance: u64,
    pods: BTreeSet<&'a str>,
}

/// Checks that each pod was created for a scale-up or to replace a needed pod, and was bound only once.
pub fn check(events: &[PodEvent]) -> Verdict {
    let mut owners: BTreeMap<&str, ReplicaSet<'_>> = BTreeMap::new();
    let mut nodes: BTreeMap<&str, &str> = BTreeMap::new();
    for PodEvent { revision, owner, change } in events {
        let set = owners.entry(owner).or_default();
        match change {
            PodChange::Scaled(replicas) => {
                set.allowance = set.allowance.saturating_add(replicas.saturating_sub(set.replicas));
                set.replicas = *replicas;
            }
            PodChange::Created(pod) if set.allowance == 0 => {
                return Verdict::violation(
                    format!("ReplicaSet {owner} got a duplicate pod"),
                    format!(
                        "{pod} was created at revision {revision}; {} wanted, existing: {:?}",
                        set.replicas, set.pods
                    ),
                );
            }
            PodChange::Created(pod) => {
                set.allowance -= 1;
                set.pods.insert(pod);
            }
            PodChange::Deleted(pod) => {
                if set.pods.remove(pod.as_str()) && (set.pods.len() as u64) < set.replicas {
                    set.allowance = set.allowance.saturating_add(1);
                }
            }
            PodChange::Bound(pod, node) => {
                if let Some(other) = nodes.insert(pod, node).filter(|other| other != node) {
                    let detail = format!("{other}, and {node} at revision {revision}");
                    return Verdict::violation(format!("pod {pod} was bound to two nodes"), detail);
                }
            }
        }
    }
    Verdict::Pass
}
