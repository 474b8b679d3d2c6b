//! Exactly-once counting of terminated pods using finalizers (KEP-2307).

use std::collections::BTreeSet;
use std::sync::Arc;

use client::k8s_openapi::api::batch::v1::{Job, UncountedTerminatedPods};
use client::k8s_openapi::api::core::v1::Pod;
use serde_json::json;

use super::outcome::Outcome;
use super::pod_state::{TRACKING_FINALIZER, is_failed, is_tracked, remove_finalizer};
use super::policy;
use super::sync::JobSync;
use crate::framework::action::Action;
use crate::util::pod::{count_i32, phase, positive};

/// The maximum number of uncounted pods at a time, which bounds the size of the status.
const UNCOUNTED_MAX: usize = 500;

/// Extends an adoption or release patch so that it also adds or removes the tracking finalizer.
pub(super) fn with_finalizer(job: &Job, pods: &[Arc<Pod>], mut change: Action) -> Action {
    if let Action::Patch { target, patch, .. } = &mut change {
        let owners = patch["metadata"]["ownerReferences"].as_array().cloned().unwrap_or_default();
        let is_managed = owners.iter().any(|owner| owner["uid"].as_str() == job.metadata.uid.as_deref());
        let pod = pods.iter().find(|pod| pod.metadata.name.as_deref() == Some(target.name.as_str()));
        let present = pod.and_then(|pod| pod.metadata.finalizers.clone()).unwrap_or_default();
        let others = present.into_iter().filter(|finalizer| finalizer != TRACKING_FINALIZER);
        let finalizers: Vec<String> =
            others.chain(is_managed.then(|| TRACKING_FINALIZER.to_owned())).collect();
        patch["metadata"]["finalizers"] = json!(finalizers);
    }
    change
}

/// Moves pods whose finalizer has been removed from the uncounted lists into the counters.
pub(super) fn flush_uncounted(sync: &mut JobSync<'_>) {
    let tracked: BTreeSet<&str> = sync
        .pods
        .iter()
        .filter(|pod| is_tracked(pod))
        .filter_map(|pod| pod.metadata.uid.as_deref())
        .collect();
    let uncounted = sync.status.uncounted_terminated_pods.take().unwrap_or_default();
    let split = |uids: Option<Vec<String>>| -> (BTreeSet<String>, usize) {
        let (waiting, settled): (Vec<String>, Vec<String>) =
            uids.unwrap_or_default().into_iter().partition(|uid| tracked.contains(uid.as_str()));
        (waiting.into_iter().collect(), settled.len())
    };
    let (waiting_succeeded, succeeded) = split(uncounted.succeeded);
    let (waiting_failed, failed) = split(uncounted.failed);
    let add = |count: &mut Option<i32>, more: usize| {
        *count = positive(count.unwrap_or(0) + count_i32(more));
    };
    add(&mut sync.status.succeeded, succeeded);
    add(&mut sync.status.failed, failed);
    sync.uncounted_succeeded = waiting_succeeded;
    sync.uncounted_failed = waiting_failed;
    write_uncounted(sync);
}

fn write_uncounted(sync: &mut JobSync<'_>) {
    let list = |uids: &BTreeSet<String>| {
        Some(uids.iter().cloned().collect::<Vec<_>>()).filter(|all| !all.is_empty())
    };
    sync.status.uncounted_terminated_pods = Some(UncountedTerminatedPods {
        succeeded: list(&sync.uncounted_succeeded),
        failed: list(&sync.uncounted_failed),
    });
}

/// Adds terminated pods to the uncounted lists. Returns the finalizer removals, which must run after the
/// status update.
pub(super) fn track(sync: &mut JobSync<'_>, outcome: Option<&Outcome>) -> Vec<Action> {
    let mut removals = Vec::new();
    let mut new_indexes = Vec::new();
    let tracked: Vec<Arc<Pod>> = sync.pods.iter().filter(|pod| is_tracked(pod)).cloned().collect();
    for pod in tracked {
        let failed = is_failed(sync.spec, &pod);
        if !may_remove_finalizer(sync, &pod, failed, outcome) {
            continue;
        }
        removals.push(remove_finalizer(&pod));
        let uid = pod.metadata.uid.clone().unwrap_or_default();
        let index = sync.index_of(&pod);
        if phase(&pod) == "Succeeded" && !sync.uncounted_failed.contains(&uid) {
            if !sync.is_indexed() {
                sync.uncounted_succeeded.insert(uid);
            } else if let Some(index) = index.filter(|index| !sync.counted_indexes.contains(*index)) {
                new_indexes.push(index);
            }
        } else if failed || outcome.is_some_and(|outcome| !outcome.success) {
            // When the Job fails, pods that are still running count as failed.
            if sync.is_countable(&pod) && policy::evaluate(sync.spec, &pod).is_counted() {
                sync.uncounted_failed.insert(uid);
            }
        }
        let uncounted = new_indexes.len() + sync.uncounted_succeeded.len() + sync.uncounted_failed.len();
        if uncounted >= UNCOUNTED_MAX {
            break;
        }
    }
    if sync.is_indexed() {
        // For Indexed Jobs, `completedIndexes` records which successes are counted.
        let mut counted = sync.counted_indexes.clone();
        new_indexes.into_iter().for_each(|index| counted.add(index));
        sync.status.succeeded = positive(counted.total());
        sync.status.completed_indexes = Some(counted.to_string()).filter(|text| !text.is_empty());
        sync.status.failed_indexes = sync.failed_indexes.as_ref().map(ToString::to_string);
    }
    write_uncounted(sync);
    removals
}

fn may_remove_finalizer(sync: &JobSync<'_>, pod: &Pod, failed: bool, outcome: Option<&Outcome>) -> bool {
    let is_deleted = sync.job.metadata.deletion_timestamp.is_some();
    if is_deleted || outcome.is_some() || phase(pod) == "Succeeded" {
        return true;
    }
    let is_waiting = sync
        .index_of(pod)
        .and_then(|index| sync.waiting.get(&index))
        .is_some_and(|waiting| waiting.metadata.uid == pod.metadata.uid);
    failed && !is_waiting
}
