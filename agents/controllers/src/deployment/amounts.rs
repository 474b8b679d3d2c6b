//! How many pods each ReplicaSet of a Deployment should have.

use std::sync::Arc;

use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, RollingUpdateDeployment};
use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::sets::{DESIRED, MAX, Sets, annotated, available, replicas};
use crate::percent::{Round, count};

/// A new size for a set.
pub type Resize = (Arc<ReplicaSet>, i32);

/// How many pods the Deployment asks for.
pub fn desired(deployment: &Deployment) -> i32 {
    deployment.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
}

/// Whether the Deployment replaces pods gradually.
pub fn is_rolling(deployment: &Deployment) -> bool {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("Recreate")
}

/// Surge and unavailability; they are never both zero, or nothing could move.
fn fenceposts(deployment: &Deployment) -> (i32, i32) {
    let strategy = deployment.spec.as_ref().and_then(|spec| spec.strategy.as_ref());
    let rolling: RollingUpdateDeployment =
        strategy.and_then(|strategy| strategy.rolling_update.clone()).unwrap_or_default();
    let quarter = || IntOrString::String("25%".to_owned());
    let total = desired(deployment);
    let surge = count(&rolling.max_surge.unwrap_or_else(quarter), total, Round::Up).unwrap_or(0);
    let unavailable =
        count(&rolling.max_unavailable.unwrap_or_else(quarter), total, Round::Down).unwrap_or(0);
    if surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
}

/// How many pods there may be beyond the desired ones.
pub fn max_surge(deployment: &Deployment) -> i32 {
    if is_rolling(deployment) { fenceposts(deployment).0 } else { 0 }
}

/// How many of the desired pods may be unavailable.
pub fn max_unavailable(deployment: &Deployment) -> i32 {
    let total = desired(deployment);
    if !is_rolling(deployment) || total == 0 { 0 } else { fenceposts(deployment).1.min(total) }
}

/// The size that the new set may have now, given its present one.
pub fn new_set_size(deployment: &Deployment, sets: &Sets, present: i32) -> i32 {
    let total = desired(deployment);
    if !is_rolling(deployment) {
        return total;
    }
    let pods: i32 = sets.all().map(|set| replicas(set)).sum();
    let room = total + max_surge(deployment) - pods;
    if room <= 0 { present } else { present + room.min(total - present) }
}

/// What a rolling update takes away from old sets now: unhealthy pods first, then others as far as
/// enough stay available.
pub fn shrink_old(deployment: &Deployment, new: &ReplicaSet, sets: &Sets) -> Vec<Resize> {
    // The status of a set that has just shrunk still counts the pods that are about to go.
    let available = |set: &ReplicaSet| available(set).min(replicas(set));
    let min_available = desired(deployment) - max_unavailable(deployment);
    let pods: i32 = sets.all().map(|set| replicas(set)).sum();
    let new_unavailable = replicas(new) - available(new);
    let removable = pods - min_available - new_unavailable;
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

/// All old sets at zero.
pub fn empty_old(sets: &Sets) -> Vec<Resize> {
    resized(&sets.old, vec![0; sets.old.len()])
}

fn resized(sets: &[Arc<ReplicaSet>], sizes: Vec<i32>) -> Vec<Resize> {
    let pairs = sets.iter().cloned().zip(sizes);
    pairs.filter(|(set, size)| replicas(set) != *size).collect()
}

/// Whether the Deployment's size changed since its sets were last scaled.
pub fn was_scaled(deployment: &Deployment, sets: &Sets) -> bool {
    let total = i64::from(desired(deployment));
    sets.active().iter().any(|set| annotated(set, DESIRED).is_some_and(|before| before != total))
}

/// The sizes after the Deployment's size changed: during a rollout each set gets its share. The sizes
/// may be the present ones; what sets remember of the Deployment's size changes all the same.
pub fn spread(deployment: &Deployment, sets: &Sets) -> Vec<Resize> {
    let total = desired(deployment);
    let mut active = sets.active();
    if active.len() <= 1 {
        let only = active.pop().or_else(|| sets.new.clone()).or_else(|| sets.old.last().cloned());
        return only.filter(|set| replicas(set) != total).map(|set| (set, total)).into_iter().collect();
    }
    if sets.new.as_ref().is_some_and(|new| is_saturated(new, total)) {
        return empty_old(sets);
    }
    if !is_rolling(deployment) {
        return Vec::new();
    }
    let pods: i32 = active.iter().map(|set| replicas(set)).sum();
    let allowed = if total > 0 { total + max_surge(deployment) } else { 0 };
    let to_add = allowed - pods;
    active.sort_by(|a, b| {
        let age = a.metadata.creation_timestamp.cmp(&b.metadata.creation_timestamp);
        replicas(b).cmp(&replicas(a)).then(if to_add > 0 { age.reverse() } else { age })
    });
    let mut added = 0;
    let mut sizes = Vec::new();
    for set in &active {
        let left = to_add - added;
        let share = share(deployment, set);
        let share = if left == 0 {
            0
        } else if to_add > 0 {
            share.min(left)
        } else {
            share.max(left)
        };
        added += share;
        sizes.push(replicas(set) + share);
    }
    if let Some(first) = sizes.first_mut() {
        *first = (*first + to_add - added).max(0);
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
    if before == 0 {
        return 0;
    }
    let scaled = i64::from(size) * i64::from(total + max_surge(deployment));
    // To the nearest whole number, halves up.
    let target = (2 * scaled + before).div_euclid(2 * before);
    i32::try_from(target).unwrap_or(i32::MAX) - size
}
