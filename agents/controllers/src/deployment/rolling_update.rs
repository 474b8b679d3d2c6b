//! ReplicaSet sizing during a rollout, within `maxSurge` and `maxUnavailable`. The upstream counterpart is
//! `rolling.go` in `pkg/controller/deployment`.

use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::replica_sets::{ReplicaSets, available, replicas};
use super::scaling::{Resize, resized};
use super::strategy::{desired, is_rolling, max_surge, max_unavailable};
use crate::util::pod::saturating_sum;

/// Returns the size that the new ReplicaSet may be scaled to from its current size.
pub fn new_set_size(deployment: &Deployment, sets: &ReplicaSets, present: i32) -> i32 {
    let total = desired(deployment);
    if !is_rolling(deployment) {
        return total;
    }
    let pods = saturating_sum(sets.all().map(|set| replicas(set)));
    let capacity = total.saturating_add(max_surge(deployment)) - pods;
    if capacity <= 0 { present } else { present + capacity.min(total - present) }
}

/// Scales down old ReplicaSets: unhealthy replicas first, then healthy ones as far as `maxUnavailable`
/// allows.
pub fn scale_down_old(deployment: &Deployment, new: &ReplicaSet, sets: &ReplicaSets) -> Vec<Resize> {
    // The status of a ReplicaSet that was just scaled down still counts the pods being deleted.
    let available = |set: &ReplicaSet| available(set).min(replicas(set));
    let min_available = desired(deployment) - max_unavailable(deployment);
    let pods = saturating_sum(sets.all().map(|set| replicas(set)));
    let new_unavailable = replicas(new) - available(new);
    let removable = (pods - min_available).saturating_sub(new_unavailable);
    if removable <= 0 {
        return Vec::new();
    }
    let mut sizes: Vec<i32> = sets.old.iter().map(|set| replicas(set)).collect();
    let mut cleaned = 0;
    for (set, size) in sets.old.iter().zip(&mut sizes) {
        let unhealthy = *size - available(set);
        let taken = unhealthy.min(removable - cleaned);
        if *size > 0 && taken > 0 {
            *size -= taken;
            cleaned += taken;
        }
    }
    let mut spare = sets.all().map(|set| available(set)).sum::<i32>() - min_available;
    for size in &mut sizes {
        let taken = (*size).min(spare).max(0);
        *size -= taken;
        spare -= taken;
    }
    resized(&sets.old, sizes)
}
