//! Pod creation, deletion and failure backoff for Jobs. The upstream counterparts are `manageJob` and
//! `backoff_utils.go` in `pkg/controller/job`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::json::items_mut;
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use cluster_probes::Mutant;
use component_base::Backoff;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::indexes::Indexes;
use super::pod_state::{
    self, COMPLETION_INDEX, TRACKING_FINALIZER, completion_index, is_failed, replaces_failed_only,
};
use super::policy::{self, FailureEffect};
use super::sync::JobSync;
use crate::framework::action::Action;
use crate::util::annotation;
use crate::util::burst::Burst;
use crate::util::future_times::FutureTimes;
use crate::util::pod::{
    self, BURST_REPLICAS, condition, count_i32, deletion_order, is_active, is_terminating, phase,
};

/// The annotation that holds the index's failure count before this pod.
const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// The annotation that holds the index's ignored failure count before this pod.
const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// The delay before a failed pod is replaced, as Kubernetes documents it.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(600));
/// The maximum length of a `generateName` prefix; the API server appends five characters.
const GENERATED_NAME_MAX: usize = 58;

fn index_failures(pod: &Pod) -> i32 {
    annotation(pod, INDEX_FAILURES).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn ignored_index_failures(pod: &Pod) -> i32 {
    annotation(pod, INDEX_IGNORED_FAILURES).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn all_index_failures(pod: &Pod) -> i32 {
    index_failures(pod).saturating_add(ignored_index_failures(pod))
}

/// Returns the best estimate of when a pod terminated.
fn finished_at(pod: &Pod) -> Option<Timestamp> {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref());
    let times: Vec<Option<Timestamp>> = statuses
        .unwrap_or_default()
        .iter()
        .map(|container| {
            let terminated = container.state.as_ref()?.terminated.as_ref()?;
            terminated.finished_at.as_ref().map(|Time(at)| *at)
        })
        .collect();
    let all_terminated = !times.is_empty() && times.iter().all(Option::is_some);
    let last_end = times.into_iter().flatten().max().filter(|_| all_terminated);
    let deleted = pod.metadata.deletion_timestamp.as_ref().map(|Time(at)| {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        Timestamp::from_second(at.as_second().saturating_sub(grace)).unwrap_or(*at)
    });
    let unready = condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let created = pod.metadata.creation_timestamp.as_ref();
    last_end.or(deleted).or_else(|| unready.or(created).map(|Time(at)| *at))
}

/// Returns the remaining backoff after `failures` consecutive failures, the last at `since`.
fn backoff_left(failures: u32, since: Option<Timestamp>, now: Timestamp) -> Option<Duration> {
    let delay = BACKOFF.exact_delay(failures);
    let passed = now.duration_since(since?).unsigned_abs();
    delay.checked_sub(passed).filter(|left| !left.is_zero())
}

/// The end of one pod. Terminations are ordered by time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Termination {
    /// The time from which the backoff counts.
    at: Option<Timestamp>,
    /// The time that the pod reports, which may lie in the future.
    reported_at: Option<Timestamp>,
    has_succeeded: bool,
    pod_uid: Option<String>,
}

/// The most recent pod terminations of a Job. They are kept in memory because an evicted pod disappears as
/// soon as it is counted, and without backoff the Job would exhaust its retries immediately.
#[derive(Clone, Debug, Default)]
pub struct BackoffRecord {
    job_uid: Option<String>,
    /// Newest first.
    last: Vec<Termination>,
    future_times: FutureTimes,
}

impl BackoffRecord {
    /// The number of consecutive failures at which the backoff reaches its maximum.
    const KEPT: usize = 7;

    pub(super) fn record(&mut self, sync: &JobSync<'_>) {
        if self.job_uid != sync.job.metadata.uid {
            *self = BackoffRecord { job_uid: sync.job.metadata.uid.clone(), ..BackoffRecord::default() };
        }
        // A terminating pod without the finalizer was deleted by this controller or is already recorded.
        let is_abandoned = |pod: &Pod| is_terminating(pod) && !pod_state::is_tracked(pod);
        let terminated = sync
            .pods
            .iter()
            .filter(|pod| phase(pod) == "Succeeded" || (is_failed(sync.spec, pod) && !is_abandoned(pod)));
        self.last.retain(|known| terminated.clone().all(|pod| pod.metadata.uid != known.pod_uid));
        // The clock may have moved back since these were recorded.
        self.last.iter_mut().for_each(|known| known.at = known.at.min(Some(sync.now)));
        for pod in terminated {
            self.last.push(Termination {
                at: self.finished_at(pod, sync.now),
                reported_at: finished_at(pod),
                has_succeeded: phase(pod) == "Succeeded",
                pod_uid: pod.metadata.uid.clone(),
            });
        }
        self.last.sort_by(|a, b| b.cmp(a));
        self.last.truncate(BackoffRecord::KEPT);
    }

    fn finished_at(&self, pod: &Pod, now: Timestamp) -> Option<Timestamp> {
        finished_at(pod).map(|at| self.future_times.correct(pod, at, now))
    }

    /// Returns the remaining backoff for the failures since the last success.
    fn remaining(&self, now: Timestamp) -> Option<Duration> {
        let failures = self.last.iter().take_while(|termination| !termination.has_succeeded).count();
        backoff_left(u32::try_from(failures).unwrap_or(u32::MAX), self.last.first()?.at, now)
    }
}

fn index_backoff(sync: &JobSync<'_>, backoff: &BackoffRecord, index: i32) -> Option<Duration> {
    let last = sync.waiting.get(&index)?;
    let failures = all_index_failures(last).saturating_add(1);
    backoff_left(u32::try_from(failures).unwrap_or(0), backoff.finished_at(last, sync.now), sync.now)
}

/// Returns the indexes that have failed permanently.
pub(super) fn failed_indexes(sync: &JobSync<'_>) -> Indexes {
    let limit = sync.spec.backoff_limit_per_index.unwrap_or(i32::MAX);
    let before = sync.status.failed_indexes.as_deref().unwrap_or_default();
    let mut failed = Indexes::parse(before, sync.completions());
    for pod in sync.pods.iter().filter(|pod| pod_state::is_tracked(pod) && is_failed(sync.spec, pod)) {
        let Some(index) = sync.index_of(pod) else { continue };
        let is_last_try = match policy::evaluate(sync.spec, pod) {
            FailureEffect::FailsIndex => true,
            effect => effect.is_counted() && index_failures(pod) >= limit,
        };
        if is_last_try {
            failed.add(index);
        }
    }
    failed
}

/// Returns the last failed pod of each index that will be retried.
pub(super) fn waiting_indexes(sync: &JobSync<'_>) -> BTreeMap<i32, Arc<Pod>> {
    let busy: BTreeSet<i32> = sync.active.iter().filter_map(|pod| completion_index(pod)).collect();
    let rank = |pod: &Pod| (all_index_failures(pod), finished_at(pod));
    let mut waiting: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
    for pod in sync.newly_terminated(|pod| is_failed(sync.spec, pod)) {
        let Some(index) = sync.index_of(pod) else { continue };
        let is_done = sync.succeeded_indexes.contains(index)
            || sync.failed_indexes.as_ref().is_some_and(|failed| failed.contains(index));
        if is_done || busy.contains(&index) {
            continue;
        }
        if waiting.get(&index).is_none_or(|other| rank(other) <= rank(pod)) {
            waiting.insert(index, pod.clone());
        }
    }
    waiting
}

/// Returns the pod creations and deletions as sequential batches, and any remaining backoff.
pub(super) fn manage_pods(
    sync: &JobSync<'_>,
    backoff: &BackoffRecord,
) -> (Vec<Vec<Action>>, Option<Duration>) {
    let parallelism = sync.spec.parallelism.unwrap_or(1);
    let active = count_i32(sync.active.len());
    let wanted = match sync.spec.completions {
        _ if sync.is_suspended() => 0,
        // Work queue Job: after one success, active pods may finish but no new ones start.
        None if sync.succeeded > 0 => active,
        None => parallelism,
        Some(completions) => (completions - sync.succeeded).min(parallelism).max(0),
    };
    let surplus = surplus(sync, usize::try_from(active - wanted).unwrap_or(0));
    if !surplus.is_empty() {
        // Remove the finalizer first so that the deletion does not count as a failure.
        let removed = &surplus[..surplus.len().min(BURST_REPLICAS)];
        let tracked = removed
            .iter()
            .filter(|pod| pod_state::is_tracked(pod) && !Mutant::SurplusJobPodsFail.is_active());
        let removals = tracked.map(|pod| pod_state::remove_finalizer(pod)).collect();
        let deletes = removed.iter().map(|pod| Action::delete(pod.as_ref(), "")).collect();
        return (vec![removals, deletes], None);
    }
    let terminating = if replaces_failed_only(sync.spec) { sync.terminating } else { 0 };
    let missing = usize::try_from(wanted - active - terminating).unwrap_or(0).min(BURST_REPLICAS);
    if missing == 0 {
        return (Vec::new(), None);
    }
    if sync.spec.backoff_limit_per_index.is_none()
        && let Some(left) = backoff.remaining(sync.now)
    {
        return (Vec::new(), Some(left));
    }
    if !sync.is_indexed() {
        return (vec![Burst::of((0..missing).map(|_| create(sync, None)))], None);
    }
    let pending = pending_indexes(sync, missing);
    let (ready, held): (Vec<_>, Vec<_>) = pending
        .into_iter()
        .map(|index| (index, index_backoff(sync, backoff, index)))
        .partition(|(_, w)| w.is_none());
    let wait = held.into_iter().filter_map(|(_, left)| left).min();
    (vec![Burst::of(ready.into_iter().map(|(index, _)| create(sync, Some(index))))], wait)
}

/// Returns the lowest `count` indexes that are neither finished nor running.
fn pending_indexes(sync: &JobSync<'_>, count: usize) -> Vec<i32> {
    let waits_for_end = replaces_failed_only(sync.spec);
    let busy: BTreeSet<i32> = sync
        .pods
        .iter()
        .filter(|pod| is_active(pod) || (waits_for_end && is_terminating(pod) && !pod::is_finished(pod)))
        .filter_map(|pod| completion_index(pod))
        .collect();
    let mut taken = sync.succeeded_indexes.clone();
    taken.add_all(sync.failed_indexes.as_ref().unwrap_or(&Indexes::default()));
    taken.absent_below(sync.completions()).filter(|index| !busy.contains(index)).take(count).collect()
}

/// Returns the active pods to delete: all with a duplicate or invalid index, and at least `count` in total.
fn surplus<'t>(sync: &'t JobSync<'_>, count: usize) -> Vec<&'t Arc<Pod>> {
    let mut order: Vec<&Arc<Pod>> = sync.active.iter().collect();
    order.sort_by(|a, b| deletion_order((a, 0), (b, 0), sync.now));
    let (mut removed, mut kept) = (Vec::new(), Vec::new());
    if sync.is_indexed() {
        // For each index, keep the pod that sorts last in deletion order.
        let mut taken = BTreeSet::new();
        for pod in order.into_iter().rev() {
            let is_first = sync.index_of(pod).is_some_and(|index| taken.insert(index));
            if is_first { kept.push(pod) } else { removed.push(pod) }
        }
        kept.reverse();
    } else {
        kept = order;
    }
    let more = count.saturating_sub(removed.len());
    removed.extend(kept.into_iter().take(more));
    removed
}

fn create(sync: &JobSync<'_>, index: Option<i32>) -> Action {
    let mut pod = pod::from_template(sync.job, &sync.spec.template);
    let mut finalizers =
        sync.spec.template.metadata.clone().and_then(|meta| meta.finalizers).unwrap_or_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING_FINALIZER) {
        finalizers.push(TRACKING_FINALIZER.to_owned());
    }
    pod["metadata"]["finalizers"] = json!(finalizers);
    if let Some(index) = index {
        let name = sync.job.metadata.name.as_deref().unwrap_or_default();
        let end = format!("-{index}-");
        let start = &name[..name.len().min(GENERATED_NAME_MAX - end.len())];
        pod["metadata"]["generateName"] = json!(format!("{start}{end}"));
        pod["metadata"]["labels"][COMPLETION_INDEX] = json!(index.to_string());
        pod["metadata"]["annotations"][COMPLETION_INDEX] = json!(index.to_string());
        pod["spec"]["hostname"] = json!(format!("{name}-{index}"));
        for list in ["initContainers", "containers"] {
            items_mut(&mut pod, &["spec", list]).iter_mut().for_each(add_variable);
        }
        annotate_index_failures(sync, index, &mut pod);
    }
    pod::create(sync.job, pod)
}

fn add_variable(container: &mut Value) {
    let field = format!("metadata.labels['{COMPLETION_INDEX}']");
    let variable = json!({"name": INDEX_VARIABLE, "valueFrom": {"fieldRef": {"fieldPath": field}}});
    match container["env"].as_array_mut() {
        Some(env) if env.iter().any(|variable| variable["name"] == INDEX_VARIABLE) => {}
        Some(env) => env.push(variable),
        None => container["env"] = json!([variable]),
    }
}

/// Carries the index's failure counts over to a replacement pod.
fn annotate_index_failures(sync: &JobSync<'_>, index: i32, pod: &mut Value) {
    if sync.spec.backoff_limit_per_index.is_none() {
        return;
    }
    let (mut failures, mut ignored) = (0, 0);
    if let Some(last) = sync.waiting.get(&index) {
        let counted = policy::evaluate(sync.spec, last).is_counted();
        failures = index_failures(last).saturating_add(i32::from(counted));
        ignored = ignored_index_failures(last).saturating_add(i32::from(!counted));
    }
    pod["metadata"]["annotations"][INDEX_FAILURES] = json!(failures.to_string());
    if ignored > 0 {
        pod["metadata"]["annotations"][INDEX_IGNORED_FAILURES] = json!(ignored.to_string());
    }
}
