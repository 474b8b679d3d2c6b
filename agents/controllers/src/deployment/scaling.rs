//! Proportional scaling of a Deployment's ReplicaSets when `spec.replicas` changes. The upstream counterpart
//! is `sync.go` in `pkg/controller/deployment`.

use std::sync::Arc;

use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::replica_sets::{DESIRED, MAX, ReplicaSets, annotated, available, replicas};
use super::strategy::{desired, is_rolling, max_surge};
use crate::util::pod::saturating_sum;

/// A ReplicaSet and its new size.
pub type Resize = (Arc<ReplicaSet>, i32);

/// Scales all old ReplicaSets to zero.
pub fn scale_old_to_zero(sets: &ReplicaSets) -> Vec<Resize> {
    resized(&sets.old, vec![0; sets.old.len()])
}

/// Pairs each ReplicaSet with its new size, omitting those that do not change.
pub(super) fn resized(sets: &[Arc<ReplicaSet>], sizes: Vec<i32>) -> Vec<Resize> {
    let pairs = sets.iter().cloned().zip(sizes);
    pairs.filter(|(set, size)| replicas(set) != *size).collect()
}

/// Returns whether `spec.replicas` has changed since the ReplicaSets were last scaled.
pub fn was_scaled(deployment: &Deployment, sets: &ReplicaSets) -> bool {
    let total = i64::from(desired(deployment));
    sets.active().iter().any(|set| annotated(set, DESIRED).is_some_and(|before| before != total))
}

/// Distributes a change of `spec.replicas` proportionally across the active ReplicaSets. The result may
/// include unchanged sizes, whose annotations still need updating.
pub fn scale_proportionally(deployment: &Deployment, sets: &ReplicaSets) -> Vec<Resize> {
    let total = desired(deployment);
    let mut active = sets.active();
    if active.len() <= 1 {
        let only = active.pop().or_else(|| sets.new.clone()).or_else(|| sets.old.last().cloned());
        return only.filter(|set| replicas(set) != total).map(|set| (set, total)).into_iter().collect();
    }
    if sets.new.as_ref().is_some_and(|new| is_saturated(new, total)) {
        return scale_old_to_zero(sets);
    }
    if !is_rolling(deployment) {
        return Vec::new();
    }
    let pods = saturating_sum(active.iter().map(|set| replicas(set)));
    let allowed = if total > 0 { total.saturating_add(max_surge(deployment)) } else { 0 };
    let to_add = allowed - pods;
    active.sort_by(|a, b| {
        let age = a.metadata.creation_timestamp.cmp(&b.metadata.creation_timestamp);
        replicas(b).cmp(&replicas(a)).then(if to_add > 0 { age.reverse() } else { age })
    });
    let mut added: i32 = 0;
    let mut sizes = Vec::new();
    for set in &active {
        let left = to_add.saturating_sub(added);
        let share = share(deployment, set);
        let share = if left == 0 {
            0
        } else if to_add > 0 {
            share.min(left)
        } else {
            share.max(left)
        };
        added = added.saturating_add(share);
        sizes.push(replicas(set).saturating_add(share));
    }
    if let Some(first) = sizes.first_mut() {
        *first = first.saturating_add(to_add.saturating_sub(added)).max(0);
    }
    active.into_iter().zip(sizes).collect()
}

fn is_saturated(set: &ReplicaSet, total: i32) -> bool {
    replicas(set) == total && annotated(set, DESIRED) == Some(i64::from(total)) && available(set) == total
}

fn share(deployment: &Deployment, set: &ReplicaSet) -> i32 {
    let total = desired(deployment);
    let size = replicas(set);
    if total == 0 {
        return -size;
    }
    let in_status = || {
        let replicas = deployment.status.as_ref().and_then(|status| status.replicas);
        replicas.map(i64::from).unwrap_or(0)
    };
    let before = annotated(set, MAX).unwrap_or_else(in_status);
    if before <= 0 {
        return 0;
    }
    let scaled = i64::from(size) * i64::from(total.saturating_add(max_surge(deployment)));
    // Round half up.
    let target = (scaled + before / 2) / before;
    i32::try_from(target).unwrap_or(i32::MAX) - size
}
