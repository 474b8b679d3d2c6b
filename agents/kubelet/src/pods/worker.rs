//! One pod's worker: observe, plan, report, execute, wait; until nothing of the pod is left.

mod end;
mod health;
mod resize;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Pod, PodStatus};
use jiff::Timestamp;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::admit;
use super::backoff::{Backoff, after};
use super::execute::{Node, StartFailure, find};
use super::identity::{PodIdentity, of_container};
use super::last_words::last_words;
use super::observe::{Container, Observed, observe};
use super::plan::{self, Op, Plan};
use super::probes::{Finding, Probes};
use super::remembered::{Failure, Memory, PullFailure, Waiting};
use super::report::{Reporter, Told};
use super::room::{DEFERRED, has_begun};
use super::rotation;
use super::status::{Facts, shown_waiting, status};
use crate::eviction::Victim;

/// How often the content of volumes is brought up to date.
const VOLUMES_REFRESH: Duration = Duration::from_secs(6);
/// How long after a blocked start it is tried again: what is missing may appear any moment.
const BLOCKED_RETRY: Duration = Duration::from_secs(5);
/// How long a container that the runtime could not start shows that, before its back-off shows.
const FAILED_RETRY: Duration = Duration::from_secs(1);
/// How long after it did not work out a resize is tried again: room or memory may become free any moment.
const RESIZE_RETRY: Duration = Duration::from_secs(10);
/// How long a pod may take to end that the node cannot bear any longer, as upstream.
const EVICTION_GRACE: Duration = Duration::from_secs(1);
/// So long a new pod may wait for its sandbox before it says that it is being made. When hundreds come at once, most of
/// them wait for their turn, and the masters have hundreds of others to create meanwhile.
const SANDBOX_PATIENCE: Duration = Duration::from_secs(30);
/// So long the status of a new sandbox waits for its first containers, to be told with theirs: upstream's kubelet looks
/// at them once a second.
const CONTAINERS_PATIENCE: Duration = Duration::from_secs(1);
/// Without any hint a pod is looked at this often.
const LOOK_MAX: Duration = Duration::from_secs(60);

/// What a worker is told about its pod.
#[derive(Clone, Debug)]
pub(crate) struct Wanted {
    pub(crate) pod: Arc<Pod>,
    /// Of a static pod: what the API shows of it.
    pub(crate) mirror: Option<Arc<Pod>>,
    /// The object is gone from the API, or there never was one: whatever runs is an orphan.
    pub(crate) gone: bool,
}

pub(crate) struct Worker {
    node: Arc<Node>,
    wanted: watch::Receiver<Wanted>,
    /// The runtime's state of the pod changed.
    changed: Arc<Notify>,
    memory: Memory,
    probes: Probes,
    findings: mpsc::Receiver<Finding>,
    ending_since: Option<Timestamp>,
    reporter: Reporter,
    /// Why containers are shown to wait, by name.
    waiting: BTreeMap<String, Waiting>,
    /// Failures that have no back-off of their own.
    trouble: Backoff,
    volumes_at: Instant,
    adopted: bool,
    /// The volumes of a pod that is over were dropped.
    released: bool,
}

enum Executed {
    /// Steps were taken: look again.
    Progress,
    /// Something failed: look again after a while.
    Trouble,
    /// Nothing of the pod is left.
    Finished,
}

impl Worker {
    pub(crate) fn new(node: Arc<Node>, wanted: watch::Receiver<Wanted>, changed: Arc<Notify>) -> Worker {
        let (probes, findings) = Probes::new(node.cri.clone());
        Worker {
            node,
            wanted,
            changed,
            memory: Memory::default(),
            probes,
            findings,
            ending_since: None,
            reporter: Reporter::default(),
            waiting: BTreeMap::new(),
            trouble: Backoff::new(Duration::from_secs(1), Duration::from_secs(20)),
            volumes_at: Instant::now(),
            adopted: false,
            released: false,
        }
    }

    pub(crate) async fn run(mut self) {
        let mut last_waiting = Plan::default().waiting;
        loop {
            let now = Timestamp::now();
            let mut wanted = self.wanted.borrow_and_update().clone();
            let observed = match observe(&self.node.cri, uid(&wanted.pod)).await {
                Ok(observed) => observed,
                Err(error) => {
                    tracing::warn!(%error, pod = %name(&wanted.pod), "the runtime does not say what it has");
                    self.wait(Some(after(now, Duration::from_secs(1)))).await;
                    continue;
                }
            };
            self.adopt(&wanted, &observed).await;
            self.allocate(&mut wanted);
            self.check_deadline(&wanted.pod, now);
            self.check_eviction(&wanted.pod);
            self.hear_last_words(&observed);
            self.watch_health(&wanted.pod, &observed, now);
            let ending = self.ending(&wanted, now);
            let plan = plan::plan(&wanted.pod, ending.as_ref(), &observed, &self.memory, now);
            self.tell_back_offs(&wanted.pod, &last_waiting, &plan);
            last_waiting.clone_from(&plan.waiting);
            self.waiting = shown_waiting(&self.waiting, &plan);
            let told_later = if ending.is_none() { told_later(&observed, &plan.ops) } else { None };
            let mut told = match told_later {
                Some(_) => Told::Yes,
                None => self.report(&wanted, &observed, now).await,
            };
            if ending.is_none() && !plan.is_over && self.volumes_at.elapsed() >= VOLUMES_REFRESH {
                let ips = self.node.pod_ips(&wanted.pod, &observed);
                self.node.refresh_volumes(&wanted.pod, &ips, now).await;
                self.volumes_at = Instant::now();
            }
            let mut look_again = plan.look_again;
            // What a pod came to is told before it is forgotten: its owner counts by it.
            let is_last = matches!(plan.ops.last(), Some(Op::Finish));
            if is_last && told == Told::NotYet {
                self.wait(Some(after(now, Duration::from_secs(1)))).await;
                continue;
            }
            if !plan.ops.is_empty() {
                let executed = match told_later {
                    Some(patience) => self.begin(&wanted, &observed, &plan.ops, now, patience).await,
                    None => self.execute(&wanted, &observed, &plan.ops, ending.is_some()).await,
                };
                match executed {
                    Executed::Finished => return,
                    Executed::Progress => continue,
                    Executed::Trouble => {
                        if told_later.is_some() {
                            told = self.report(&wanted, &observed, now).await;
                        }
                        let now = Timestamp::now();
                        self.trouble.next("", now);
                        let (_, until) = self.trouble.waiting("", now, now).unwrap_or_default();
                        look_again = Some(until);
                    }
                }
            } else {
                self.trouble.reset("");
            }
            if self.memory.unallocated.as_ref().is_some_and(|refusal| refusal.reason == DEFERRED) {
                look_again = earlier(look_again, after(now, RESIZE_RETRY));
            }
            if told != Told::Yes {
                look_again = earlier(look_again, after(now, Duration::from_secs(1)));
            }
            if plan.is_over && !self.released {
                // Otherwise what an evicted pod wrote would go on filling the disk.
                self.released = self.node.release_volumes(&wanted.pod).is_ok();
            }
            let has_volumes = wanted.pod.spec.as_ref().is_some_and(|spec| spec.volumes.is_some());
            if has_volumes && ending.is_none() && !plan.is_over {
                look_again = earlier(look_again, after(now, VOLUMES_REFRESH));
            }
            self.wait(look_again).await;
        }
    }

    /// Sleeps until something happens or it is time.
    async fn wait(&mut self, until: Option<Timestamp>) {
        let limit = until.map_or(LOOK_MAX, |until| {
            let left = until.duration_since(Timestamp::now());
            Duration::try_from(left).unwrap_or_default().min(LOOK_MAX)
        });
        tokio::select! {
            // The sender is the pod manager; without it the worker is about to be ended.
            _ = self.wanted.changed() => {}
            () = self.changed.notified() => {}
            Some(finding) = self.findings.recv() => self.learn(finding),
            () = tokio::time::sleep(limit) => {}
        }
        while let Ok(finding) = self.findings.try_recv() {
            self.learn(finding);
        }
    }

    /// Once: what the API was told of containers that still run is believed, so that a restart of the
    /// kubelet makes no pod unready.
    async fn adopt(&mut self, wanted: &Wanted, observed: &Observed) {
        let pod = &wanted.pod;
        if std::mem::replace(&mut self.adopted, true) {
            return;
        }
        if !wanted.gone && !plan::is_terminal(pod) {
            if !observed.is_empty() || has_begun(pod) {
                self.node.admitted.insert(pod);
            } else if pod.metadata.deletion_timestamp.is_none() {
                self.admit(pod).await;
            }
        }
        self.adopt_resize(pod);
        let Some(told) = &pod.status else { return };
        for status in told.container_statuses.iter().chain(&told.init_container_statuses).flatten() {
            let Some(id) = status.container_id.as_deref().and_then(|id| id.strip_prefix("containerd://"))
            else {
                continue;
            };
            if observed.by_id(id).is_some_and(Container::is_running) {
                if status.started == Some(true) {
                    self.memory.started.insert(id.to_owned());
                }
                if status.ready {
                    self.memory.ready.insert(id.to_owned());
                }
            }
        }
    }

    /// Decides whether a pod that has not begun may begin; if so it takes its room.
    async fn admit(&mut self, pod: &Arc<Pod>) {
        let evicted = |message| admit::Refusal { reason: "Evicted".to_owned(), message };
        let mut refused = self.node.eviction.refusal(pod).map(evicted);
        if refused.is_none() {
            refused = admit::refusal(pod, self.node.facts.has_apparmor);
        }
        if refused.is_none() {
            refused = self.node.find_room(pod).await;
        }
        if let Some(admit::Refusal { reason, message }) = refused {
            self.fail(&reason, format!("Pod was rejected: {message}"), None, false);
            self.node.events.warning(PodIdentity::of(pod).reference(None), reason, message);
        }
    }

    fn check_deadline(&mut self, pod: &Pod, now: Timestamp) {
        if self.memory.failed.is_none()
            && !plan::is_terminal(pod)
            && plan::deadline(pod).is_some_and(|deadline| deadline <= now)
        {
            let message = "Pod was active on the node longer than the specified deadline";
            self.node.events.normal(PodIdentity::of(pod).reference(None), "DeadlineExceeded", message);
            self.fail("DeadlineExceeded", message.to_owned(), None, false);
        }
    }

    /// Whether the node has decided that the pod has to go.
    fn check_eviction(&mut self, pod: &Pod) {
        if self.memory.failed.is_some() || plan::is_terminal(pod) {
            return;
        }
        if let Some(Victim { message, is_soft, .. }) = self.node.eviction.verdict(uid(pod)) {
            self.node.events.warning(PodIdentity::of(pod).reference(None), "Evicted", message.clone());
            let own = pod.spec.as_ref().and_then(|spec| spec.termination_grace_period_seconds);
            let own = Duration::from_secs(own.and_then(|own| u64::try_from(own).ok()).unwrap_or(30));
            let allowed = self.node.config.eviction_pod_grace_max.min(own);
            let grace = if is_soft { allowed.max(EVICTION_GRACE) } else { EVICTION_GRACE };
            self.fail("Evicted", message, Some(grace), true);
        }
    }

    fn fail(&mut self, reason: &str, message: String, grace: Option<Duration>, is_disruption: bool) {
        self.memory.failed = Some(Failure { reason: reason.to_owned(), message, grace, is_disruption });
    }

    /// Reads what containers that ended left as their last words, once each.
    fn hear_last_words(&mut self, observed: &Observed) {
        let here = |id: &String| observed.by_id(id).is_some();
        self.memory.last_words.retain(|id, _| here(id));
        self.memory.started.retain(here);
        self.memory.ready.retain(here);
        self.memory.condemned.retain(|id, _| here(id));
        self.memory.failed_hooks.retain(|id, _| here(id));
        for container in &observed.containers {
            let Some(exit) = container.exit() else { continue };
            self.memory.ready.remove(&container.id);
            if !self.memory.last_words.contains_key(&container.id) {
                let words = last_words(container, exit.code).unwrap_or_else(|| exit.message.clone());
                self.memory.last_words.insert(container.id.clone(), words);
            }
        }
    }

    /// Tells of containers that have just begun to wait.
    fn tell_back_offs(&self, pod: &Pod, before: &BTreeMap<String, Waiting>, plan: &Plan) {
        let identity = PodIdentity::of(pod);
        for (name, waiting) in &plan.waiting {
            if before.get(name).is_some_and(|before| before.reason == waiting.reason) {
                continue;
            }
            let about = of_container(pod, name);
            match waiting.reason.as_str() {
                "CrashLoopBackOff" => {
                    let message = format!(
                        "Back-off restarting failed container {name} in pod {}",
                        identity.in_messages()
                    );
                    self.node.events.warning(about, "BackOff", message);
                }
                "ImagePullBackOff" => {
                    let image = find(pod, name).and_then(|spec| spec.into_owned().image).unwrap_or_default();
                    self.node.events.normal(
                        about.clone(),
                        "BackOff",
                        format!("Back-off pulling image {image:?}"),
                    );
                    self.node.events.warning(about, "Failed", "Error: ImagePullBackOff");
                }
                _ => {}
            }
        }
    }

    /// Does the first steps of a pod, and tells of what was before them only if they take longer than `patience`: it is
    /// told with what comes of them otherwise. Each pod that is started costs the masters two writes less.
    async fn begin(
        &mut self,
        wanted: &Wanted,
        observed: &Observed,
        ops: &[Op],
        now: Timestamp,
        patience: Duration,
    ) -> Executed {
        let news = self.news(wanted, observed, now);
        let node = self.node.clone();
        let overdue = async {
            tokio::time::sleep(patience).await;
            node.turns.to_tell_of_waiting().await;
        };
        // Nothing is told by those who do the steps.
        let mut reporter = std::mem::take(&mut self.reporter);
        let executed = {
            let mut steps = Box::pin(self.execute(wanted, observed, ops, false));
            tokio::select! {
                executed = &mut steps => executed,
                () = overdue => {
                    let telling = async {
                        if let Some((shown, status)) = news {
                            reporter.report(&node.client, shown, status).await;
                        }
                    };
                    tokio::join!(steps, telling).0
                }
            }
        };
        self.reporter = reporter;
        executed
    }

    /// Reports the status.
    async fn report(&mut self, wanted: &Wanted, observed: &Observed, now: Timestamp) -> Told {
        match self.news(wanted, observed, now) {
            Some((shown, status)) => self.reporter.report(&self.node.client, shown, status).await,
            None => Told::Yes,
        }
    }

    /// The status, and the object that shows it. Nothing if there is none, or no more to say.
    fn news<'w>(
        &self,
        wanted: &'w Wanted,
        observed: &Observed,
        now: Timestamp,
    ) -> Option<(&'w Pod, PodStatus)> {
        if wanted.gone {
            return None;
        }
        let is_static = super::identity::is_static(&wanted.pod);
        // A static pod that the API does not show yet runs all the same.
        let shown = if is_static { wanted.mirror.as_deref()? } else { wanted.pod.as_ref() };
        let told = self.reporter.told(shown);
        let ending = self.ending_since.is_some();
        let is_over = matches!(told.phase.as_deref(), Some("Succeeded" | "Failed"));
        // Of an ended pod that the runtime has forgotten there is no more to say.
        if ending && is_over && observed.is_empty() {
            return None;
        }
        let status = status(&Facts {
            pod: &wanted.pod,
            told: &told,
            observed,
            memory: &self.memory,
            waiting: &self.waiting,
            node_ip: self.node.config.node_ip,
            ending,
            now,
        });
        // Whoever reads the status may count on the room from then on.
        if matches!(status.phase.as_deref(), Some("Succeeded" | "Failed")) {
            self.node.admitted.remove(uid(&wanted.pod));
        }
        Some((shown, status))
    }

    async fn execute(&mut self, wanted: &Wanted, observed: &Observed, ops: &[Op], ending: bool) -> Executed {
        let mut rest = ops;
        while let Some(first) = rest.first() {
            if matches!(first, Op::StopContainer { .. }) {
                let count = rest.iter().take_while(|op| matches!(op, Op::StopContainer { .. })).count();
                let (stops, others) = rest.split_at(count);
                if !self.stop(wanted, observed, stops).await {
                    return Executed::Trouble;
                }
                rest = others;
                continue;
            }
            rest = &rest[1..];
            // Whatever takes long is dropped when the pod is to end: what it did is observed then.
            let mut watch = self.wanted.clone();
            let result = tokio::select! {
                // What was asked meanwhile counts before anything more is begun, or removed.
                biased;
                () = asked_to_end(&mut watch), if !ending => return Executed::Progress,
                result = self.step(wanted, observed, first) => result,
            };
            match result {
                Executed::Progress => {}
                other => return other,
            }
        }
        Executed::Progress
    }

    async fn step(&mut self, wanted: &Wanted, observed: &Observed, op: &Op) -> Executed {
        let now = Timestamp::now();
        let pod = &wanted.pod;
        match op {
            Op::CreateSandbox { attempt } => match self.node.create_sandbox(pod, *attempt, now).await {
                Ok(()) => Executed::Progress,
                Err(()) => Executed::Trouble,
            },
            Op::StartContainer { name, attempt, sandbox, .. } => {
                self.start(wanted, observed, name, *attempt, sandbox).await;
                Executed::Progress
            }
            Op::StopContainer { .. } => Executed::Progress,
            Op::Resize { containers } => {
                self.resize(pod, containers).await;
                Executed::Progress
            }
            Op::RemoveContainer { id } => {
                if let Some(container) = observed.by_id(id) {
                    rotation::remove_files(container);
                }
                self.done(self.node.cri.remove_container(id).await)
            }
            Op::StopSandbox { id } => {
                let stopped = self.node.turns.counting(self.node.cri.stop_sandbox(id)).await;
                self.memory.stopped_sandboxes.extend(stopped.is_ok().then(|| id.clone()));
                self.done(stopped)
            }
            Op::RemoveSandbox { id } => {
                self.memory.stopped_sandboxes.remove(id);
                self.done(self.node.cri.remove_sandbox(id).await)
            }
            Op::Finish => self.finish(wanted).await,
        }
    }

    fn done(&self, result: Result<(), crate::cri::CriError>) -> Executed {
        match result {
            Ok(()) => Executed::Progress,
            Err(error) => {
                tracing::warn!(%error, "a step of a pod failed");
                Executed::Trouble
            }
        }
    }

    async fn start(&mut self, wanted: &Wanted, observed: &Observed, name: &str, attempt: u32, sandbox: &str) {
        let pod = &wanted.pod;
        let image = find(pod, name).and_then(|spec| spec.into_owned().image).unwrap_or_default();
        let before = observed.newest(name).zip(find(pod, name));
        if before.is_some_and(|(before, spec)| plan::is_outdated(before, &spec)) {
            self.memory.crashes.reset(name);
        }
        let result = self.node.start_container(pod, observed, name, attempt, sandbox).await;
        let now = Timestamp::now();
        if let (Some(resize), Some(spec)) = (&mut self.memory.resize, find(pod, name)) {
            resize.actuate(&spec);
        }
        self.memory.blocked.remove(name);
        if !matches!(result, Err(StartFailure::Pull(_))) {
            self.memory.pull_failures.remove(&image);
            self.memory.pulls.reset(&image);
        }
        match result {
            Ok(()) => {}
            Err(StartFailure::Pull(message)) => {
                self.memory.pulls.next(&image, now);
                self.memory.pull_failures.insert(image, PullFailure { at: now, message });
                return;
            }
            Err(StartFailure::Blocked(waiting)) => {
                self.memory.blocked.insert(name.to_owned(), (waiting, after(now, BLOCKED_RETRY)));
                return;
            }
            Err(StartFailure::Condemned { id, error }) => {
                self.memory.condemned.insert(id.clone(), ("FailedPostStartHook".to_owned(), None));
                self.memory.failed_hooks.insert(id, error);
            }
            Err(StartFailure::Ran(waiting)) => {
                self.memory.blocked.insert(name.to_owned(), (waiting, after(now, FAILED_RETRY)));
            }
        }
        if attempt > 0 {
            self.memory.crashes.next(name, now);
        }
    }
}

/// How long the steps of a pod that begins may take before anything is told; `None` for all other steps.
fn told_later(observed: &Observed, ops: &[Op]) -> Option<Duration> {
    let is_start = |op: &Op| matches!(op, Op::StartContainer { .. });
    match ops {
        [Op::CreateSandbox { attempt: 0 }] => Some(SANDBOX_PATIENCE),
        [_, ..] if observed.containers.is_empty() && ops.iter().all(is_start) => Some(CONTAINERS_PATIENCE),
        _ => None,
    }
}

async fn asked_to_end(wanted: &mut watch::Receiver<Wanted>) {
    let ends = |wanted: &Wanted| wanted.gone || wanted.pod.metadata.deletion_timestamp.is_some();
    if wanted.wait_for(ends).await.is_err() {
        std::future::pending::<()>().await;
    }
}

fn earlier(a: Option<Timestamp>, b: Timestamp) -> Option<Timestamp> {
    Some(a.map_or(b, |a| a.min(b)))
}

fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

fn name(pod: &Pod) -> String {
    PodIdentity::of(pod).in_messages()
}
