//! Which pods a Job makes and removes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::batch::v1::JobSpec;
use client::k8s_openapi::api::core::v1::Pod;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::indexes::Indexes;
use super::policy::{self, Failure};
use super::{TRACKING, Turn, tracking};
use crate::action::Action;
use crate::pods::{self, BURST, condition, count_i32, deletion_order, is_active, is_ending, phase};

/// The annotation and label with a pod's index.
pub const COMPLETION_INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// The annotation with how often the index failed before this pod.
const INDEX_FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// The annotation with how often it failed in ways that do not count.
const INDEX_IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";
/// After the first failure in a row; doubled with each further one.
const BACKOFF: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// The server adds five letters to a generated name of at most this many.
const GENERATED_NAME_MAX: usize = 58;

fn annotation<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.metadata.annotations.as_ref()?.get(key).map(String::as_str)
}

/// The index that a pod was made for.
pub fn completion_index(pod: &Pod) -> Option<i32> {
    annotation(pod, COMPLETION_INDEX)?.parse().ok().filter(|index| *index >= 0)
}

fn index_failures(pod: &Pod) -> i32 {
    annotation(pod, INDEX_FAILURES).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn ignored_index_failures(pod: &Pod) -> i32 {
    annotation(pod, INDEX_IGNORED_FAILURES).and_then(|count| count.parse().ok()).unwrap_or(0)
}

fn replaces_failed_only(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Whether a pod counts as failed. One that is being deleted does at once, unless only pods whose
/// containers have ended are replaced.
pub fn is_failed(spec: &JobSpec, pod: &Pod) -> bool {
    match phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => is_ending(pod) && !replaces_failed_only(spec),
    }
}

/// When a pod ended, as well as it can be told.
fn finished_at(pod: &Pod) -> Option<Timestamp> {
    let statuses = pod.status.as_ref().and_then(|status| status.container_statuses.as_deref());
    let ends: Vec<Option<Timestamp>> = statuses
        .unwrap_or_default()
        .iter()
        .map(|container| {
            let ended = container.state.as_ref()?.terminated.as_ref()?;
            ended.finished_at.as_ref().map(|Time(at)| *at)
        })
        .collect();
    let all_ended = !ends.is_empty() && ends.iter().all(Option::is_some);
    let last_end = ends.into_iter().flatten().max().filter(|_| all_ended);
    let deleted = pod.metadata.deletion_timestamp.as_ref().map(|Time(at)| {
        let grace = pod.metadata.deletion_grace_period_seconds.unwrap_or(0);
        Timestamp::from_second(at.as_second().saturating_sub(grace)).unwrap_or(*at)
    });
    let unready = condition(pod, "Ready").and_then(|ready| ready.last_transition_time.as_ref());
    let created = pod.metadata.creation_timestamp.as_ref();
    last_end.or(deleted).or_else(|| unready.or(created).map(|Time(at)| *at))
}

/// How much is left of the pause after `failures` in a row, the last at `since`.
fn backoff_left(failures: u32, since: Option<Timestamp>, now: Timestamp) -> Option<Duration> {
    let doublings = failures.checked_sub(1)?.min(16);
    let pause = BACKOFF.saturating_mul(1 << doublings).min(BACKOFF_MAX);
    let passed = now.duration_since(since?);
    let passed = if passed.is_negative() { Duration::ZERO } else { passed.unsigned_abs() };
    pause.checked_sub(passed).filter(|left| !left.is_zero())
}

/// How the last pods of a Job ended. It is remembered because an evicted pod is gone as soon as it is counted: without
/// a pause after it, a Job would use up all its attempts in a moment.
#[derive(Clone, Debug, Default)]
pub struct Ends {
    job_uid: Option<String>,
    /// When, whether well, and the pod's UID; the newest first.
    last: Vec<(Option<Timestamp>, bool, Option<String>)>,
}

impl Ends {
    /// More failures in a row make the pause no longer.
    const KEPT: usize = 7;

    pub(super) fn note(&mut self, turn: &Turn<'_>) {
        if self.job_uid != turn.job.metadata.uid {
            *self = Ends { job_uid: turn.job.metadata.uid.clone(), last: Vec::new() };
        }
        // A pod that ends and is tracked no more was given up, or is noted already.
        let is_given_up = |pod: &Pod| is_ending(pod) && !tracking::is_tracked(pod);
        let ended = turn
            .pods
            .iter()
            .filter(|pod| phase(pod) == "Succeeded" || (is_failed(turn.spec, pod) && !is_given_up(pod)));
        self.last.retain(|(_, _, uid)| ended.clone().all(|pod| pod.metadata.uid != *uid));
        self.last
            .extend(ended.map(|pod| (finished_at(pod), phase(pod) == "Succeeded", pod.metadata.uid.clone())));
        self.last.sort_by(|a, b| b.cmp(a));
        self.last.truncate(Ends::KEPT);
    }

    /// What is left of the pause that the failures since the last success ask for.
    fn backoff(&self, now: Timestamp) -> Option<Duration> {
        let failures = self.last.iter().take_while(|(_, success, _)| !success).count();
        backoff_left(u32::try_from(failures).unwrap_or(u32::MAX), self.last.first()?.0, now)
    }
}

fn index_backoff(turn: &Turn<'_>, index: i32) -> Option<Duration> {
    let last = turn.waiting.get(&index)?;
    let failures = index_failures(last) + ignored_index_failures(last) + 1;
    backoff_left(u32::try_from(failures).unwrap_or(0), finished_at(last), turn.now)
}

/// The indexes that have failed for good.
pub(super) fn failed_indexes(turn: &Turn<'_>) -> Indexes {
    let limit = turn.spec.backoff_limit_per_index.unwrap_or(i32::MAX);
    let before = turn.status.failed_indexes.as_deref().unwrap_or_default();
    let mut failed = Indexes::parse(before, turn.completions());
    for pod in turn.pods.iter().filter(|pod| tracking::is_tracked(pod) && is_failed(turn.spec, pod)) {
        let Some(index) = turn.index_of(pod) else { continue };
        let is_last_try = match policy::judge(turn.spec, pod) {
            Failure::FailsIndex => true,
            judged => judged.is_counted() && index_failures(pod) >= limit,
        };
        if is_last_try {
            failed.add(index);
        }
    }
    failed
}

/// The pod that failed last of each index that is to be tried again.
pub(super) fn waiting_indexes(turn: &Turn<'_>) -> BTreeMap<i32, Arc<Pod>> {
    let busy: BTreeSet<i32> = turn.active.iter().filter_map(|pod| completion_index(pod)).collect();
    let rank = |pod: &Pod| (index_failures(pod) + ignored_index_failures(pod), finished_at(pod));
    let mut waiting: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
    for pod in turn.newly(|pod| is_failed(turn.spec, pod)) {
        let Some(index) = turn.index_of(pod) else { continue };
        let is_over = turn.succeeded_indexes.has(index)
            || turn.failed_indexes.as_ref().is_some_and(|failed| failed.has(index));
        if is_over || busy.contains(&index) {
            continue;
        }
        if waiting.get(&index).is_none_or(|other| rank(other) <= rank(pod)) {
            waiting.insert(index, pod.clone());
        }
    }
    waiting
}

/// The pods to make or to remove, in steps that follow each other, and how long to wait before more are made.
pub(super) fn moves(turn: &Turn<'_>, ends: &Ends) -> (Vec<Vec<Action>>, Option<Duration>) {
    let parallelism = turn.spec.parallelism.unwrap_or(1);
    let active = count_i32(turn.active.len());
    let wanted = match turn.spec.completions {
        _ if turn.is_suspended() => 0,
        // One success tells that the work is done: those that run may finish, no new ones start.
        None if turn.succeeded > 0 => active,
        None => parallelism,
        Some(completions) => (completions - turn.succeeded).min(parallelism).max(0),
    };
    let surplus = surplus(turn, usize::try_from(active - wanted).unwrap_or(0));
    if !surplus.is_empty() {
        // Nobody is to count as failed what only had to go: it loses its finalizer first.
        let removed = &surplus[..surplus.len().min(BURST)];
        let tracked = removed.iter().filter(|pod| tracking::is_tracked(pod));
        let releases = tracked.map(|pod| tracking::release(pod)).collect();
        let deletes = removed.iter().map(|pod| Action::delete(pod.as_ref(), "")).collect();
        return (vec![releases, deletes], None);
    }
    let terminating = if replaces_failed_only(turn.spec) { turn.terminating } else { 0 };
    let missing = usize::try_from(wanted - active - terminating).unwrap_or(0).min(BURST);
    if missing == 0 {
        return (Vec::new(), None);
    }
    if turn.spec.backoff_limit_per_index.is_none()
        && let Some(left) = ends.backoff(turn.now)
    {
        return (Vec::new(), Some(left));
    }
    if !turn.is_indexed() {
        return (vec![vec![create(turn, None); missing]], None);
    }
    let pending = pending_indexes(turn, missing);
    let (ready, held): (Vec<_>, Vec<_>) =
        pending.into_iter().map(|index| (index, index_backoff(turn, index))).partition(|(_, w)| w.is_none());
    let wait = held.into_iter().filter_map(|(_, left)| left).min();
    (vec![ready.into_iter().map(|(index, _)| create(turn, Some(index))).collect()], wait)
}

/// The first indexes that are neither done nor being worked on.
fn pending_indexes(turn: &Turn<'_>, count: usize) -> Vec<i32> {
    let waits_for_end = replaces_failed_only(turn.spec);
    let busy: BTreeSet<i32> = turn
        .pods
        .iter()
        .filter(|pod| is_active(pod) || (waits_for_end && is_ending(pod) && !pods::is_finished(pod)))
        .filter_map(|pod| completion_index(pod))
        .collect();
    let has_failed = |index| turn.failed_indexes.as_ref().is_some_and(|failed| failed.has(index));
    (0..turn.completions())
        .filter(|index| !busy.contains(index) && !turn.succeeded_indexes.has(*index) && !has_failed(*index))
        .take(count)
        .collect()
}

/// Active pods to remove: at least `count`, and whatever stands twice for an index or for none.
fn surplus<'t>(turn: &'t Turn<'_>, count: usize) -> Vec<&'t Arc<Pod>> {
    let mut order: Vec<&Arc<Pod>> = turn.active.iter().collect();
    order.sort_by(|a, b| deletion_order((a, 0), (b, 0), turn.now));
    let (mut removed, mut kept) = (Vec::new(), Vec::new());
    if turn.is_indexed() {
        // The most useful pod of an index stays: it comes last in the order of deletion.
        let mut taken = BTreeSet::new();
        for pod in order.into_iter().rev() {
            let is_first = turn.index_of(pod).is_some_and(|index| taken.insert(index));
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

fn create(turn: &Turn<'_>, index: Option<i32>) -> Action {
    let mut pod = pods::from_template(turn.job, &turn.spec.template);
    let mut finalizers =
        turn.spec.template.metadata.clone().and_then(|meta| meta.finalizers).unwrap_or_default();
    if !finalizers.iter().any(|finalizer| finalizer == TRACKING) {
        finalizers.push(TRACKING.to_owned());
    }
    pod["metadata"]["finalizers"] = json!(finalizers);
    if let Some(index) = index {
        let name = turn.job.metadata.name.as_deref().unwrap_or_default();
        let end = format!("-{index}-");
        let start = &name[..name.len().min(GENERATED_NAME_MAX - end.len())];
        pod["metadata"]["generateName"] = json!(format!("{start}{end}"));
        pod["metadata"]["labels"][COMPLETION_INDEX] = json!(index.to_string());
        pod["metadata"]["annotations"][COMPLETION_INDEX] = json!(index.to_string());
        pod["spec"]["hostname"] = json!(format!("{name}-{index}"));
        for list in ["initContainers", "containers"] {
            pod["spec"][list].as_array_mut().into_iter().flatten().for_each(add_variable);
        }
        note_index_failures(turn, index, &mut pod);
    }
    pods::create(turn.job, pod)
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

/// A new pod carries on the failures of its index: the pod that it replaces will be gone.
fn note_index_failures(turn: &Turn<'_>, index: i32, pod: &mut Value) {
    if turn.spec.backoff_limit_per_index.is_none() {
        return;
    }
    let (mut failures, mut ignored) = (0, 0);
    if let Some(last) = turn.waiting.get(&index) {
        let counted = policy::judge(turn.spec, last).is_counted();
        failures = index_failures(last) + i32::from(counted);
        ignored = ignored_index_failures(last) + i32::from(!counted);
    }
    pod["metadata"]["annotations"][INDEX_FAILURES] = json!(failures.to_string());
    if ignored > 0 {
        pod["metadata"]["annotations"][INDEX_IGNORED_FAILURES] = json!(ignored.to_string());
    }
}
