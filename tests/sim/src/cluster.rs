//! The simulated cluster: starts, kills and calls members, and restarts those that stop after an I/O error.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use checker::Finding;
use parking_lot::{Mutex, MutexGuard};
use store_api::{
    Command, CommandOutcome, MemberId, MemberRole, Operations, StoreHandle, WriteContext, WriteError,
};
use store_raft::{Replica, ReplicaConfig};

use crate::coverage::Event;
use crate::env::{Crash, SimEnv, SimRuntime, Tag, World, record};
use crate::parameters::Parameters;
use crate::recorder::Recorder;
use crate::rules;

/// The timeout of a client request.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_millis(1200);
/// Time allowed for the cluster to recover after fault injection ends.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Additional time allowed for each chunk of a snapshot. Chunks are tiny here, and each lost one costs a timeout.
const CHUNK_ALLOWANCE: Duration = Duration::from_millis(100);
/// Delay between two attempts of a [`Retry`].
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Delay before a member that stopped after an I/O error is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(100);
/// The run number that marks a member as shutting down.
const SHUTTING_DOWN: u64 = 0;

/// A shared handle on the members of a run.
#[derive(Clone)]
pub(crate) struct Cluster {
    world: World,
    pub(crate) parameters: Parameters,
    pub(crate) recorder: Recorder,
    shared: Arc<Mutex<Shared>>,
}

/// A change to the configuration of all members.
pub(crate) type Reconfigure = fn(ReplicaConfig) -> ReplicaConfig;

#[derive(Default)]
struct Shared {
    /// All members, running or not.
    members: BTreeSet<MemberId>,
    replicas: BTreeMap<MemberId, Arc<Replica<SimEnv>>>,
    /// The run of each running member.
    up: BTreeMap<MemberId, Run>,
    starts: u64,
    reconfigure: Option<Reconfigure>,
    failures: Vec<Failure>,
    /// The member that was made to diverge, which is excluded from state comparison.
    diverged: Option<MemberId>,
}

/// One run of a member's process.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Run {
    number: u64,
    /// The number of I/O errors that its disk had returned before it started.
    earlier_errors: u64,
}

/// A member that stopped or failed to start without an I/O error. It is a violation unless it is taken.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    member: MemberId,
    pub(crate) reason: String,
    pub(crate) kind: FailureKind,
}

/// The way in which a member failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    Stopped,
    /// It did not start, and reported that its data directory is damaged.
    ReportedDamage,
    /// It did not start for another reason.
    FailedToStart,
}

impl Cluster {
    /// Creates a cluster with no running members.
    pub(crate) fn new(world: World, parameters: Parameters) -> Cluster {
        let shared = Shared { members: world.members().into_iter().collect(), ..Shared::default() };
        let recorder = Recorder::new(world.clone());
        Cluster { world, parameters, recorder, shared: Arc::new(Mutex::new(shared)) }
    }

    pub(crate) fn world(&self) -> &World {
        &self.world
    }

    /// Returns all members, running or not.
    pub(crate) fn members(&self) -> Vec<MemberId> {
        self.shared().members.iter().copied().collect()
    }

    /// Returns all members that are not among `ids`.
    pub(crate) fn others(&self, ids: &[MemberId]) -> Vec<MemberId> {
        self.members().into_iter().filter(|id| !ids.contains(id)).collect()
    }

    /// Returns the member that leads in the highest term, if any.
    pub(crate) fn leader(&self) -> Option<MemberId> {
        self.leaders().pop()
    }

    /// Returns the members that take themselves for the leader, by ascending term.
    pub(crate) fn leaders(&self) -> Vec<MemberId> {
        let statuses = self.members().into_iter().filter_map(|id| Some(self.handle(id)?.status()));
        let mut leaders: Vec<_> = statuses.filter(|status| status.role == MemberRole::Leader).collect();
        leaders.sort_by_key(|status| status.term);
        leaders.into_iter().map(|status| status.id).collect()
    }

    /// Starts a new member on an empty disk. It waits to be added to the membership.
    pub(crate) fn admit(&self, id: MemberId) {
        self.shared().members.insert(id);
        self.start(id);
    }

    /// Kills a removed member permanently, unless it has stopped by itself.
    pub(crate) fn dismiss(&self, id: MemberId) {
        self.shared().members.remove(&id);
        self.kill(id, Crash::Power);
        self.shared()
            .failures
            .retain(|failure| failure.member != id || !failure.reason.contains("permanently removed"));
    }

    /// Starts a member if it is down. Clients can reach it once it has recovered from its disk.
    pub(crate) fn start(&self, id: MemberId) {
        let (run, reconfigure) = {
            let mut shared = self.shared();
            if !shared.members.contains(&id) || shared.up.contains_key(&id) {
                return;
            }
            shared.starts += 1;
            let run = Run { number: shared.starts, earlier_errors: self.world.disk(id).errors() };
            shared.up.insert(id, run);
            (run, shared.reconfigure.unwrap_or(|config| config))
        };
        let first = self.world.members();
        let members = if first.contains(&id) { first.to_vec() } else { self.members() };
        let members = members.into_iter().map(|id| self.world.member(id)).collect();
        let config = ReplicaConfig::new("simulated", self.world.member(id), members);
        let config = ReplicaConfig { bootstrap: first.contains(&id), ..config };
        let config = reconfigure(self.parameters.apply(config, self.world.now()));
        let cluster = self.clone();
        let history = Arc::new(self.world.history(id));
        self.world.start(id, move |env| async move {
            let (kind, reason) = match Replica::start_with_history(env, config, history).await {
                Err(error) => (
                    if error.is_damage() { FailureKind::ReportedDamage } else { FailureKind::FailedToStart },
                    format!("member {id} failed to start: {error}"),
                ),
                Ok(replica) => {
                    let replica = Arc::new(replica);
                    cluster.shared().replicas.insert(id, replica.clone());
                    (FailureKind::Stopped, format!("member {id} stopped: {}", replica.stopped().await))
                }
            };
            cluster.supervise(run, Failure { member: id, reason, kind });
        });
    }

    /// Restarts a member that failed after an I/O error, as its supervisor would. Records any other failure.
    fn supervise(&self, run: Run, failure: Failure) {
        let id = failure.member;
        let is_current = move |cluster: &Cluster| cluster.shared().up.get(&id) == Some(&run);
        if !is_current(self) {
            return;
        }
        record(format_args!("{}", failure.reason));
        self.shared().replicas.remove(&id);
        if failure.kind == FailureKind::ReportedDamage || self.world.disk(id).errors() == run.earlier_errors {
            return self.shared().failures.push(failure);
        }
        Event::StopAfterIoError.hit();
        let cluster = self.clone();
        self.world.spawn(async move {
            cluster.sleep(RESTART_DELAY).await;
            if is_current(&cluster) {
                cluster.restart(id);
            }
        });
    }

    /// Kills a member if it is running.
    pub(crate) fn kill(&self, id: MemberId, crash_kind: Crash) {
        if self.shared().up.remove(&id).is_none() {
            return;
        }
        let replica = self.shared().replicas.remove(&id);
        self.world.kill(id, crash_kind);
        drop(replica);
    }

    /// Kills a member's process and starts it again.
    pub(crate) fn restart(&self, id: MemberId) {
        self.kill(id, Crash::Process);
        self.start(id);
    }

    /// Restarts all members, with `reconfigure` applied from now on.
    pub(crate) fn restart_all(&self, reconfigure: Option<Reconfigure>) {
        self.shared().reconfigure = reconfigure;
        self.members().into_iter().for_each(|id| self.restart(id));
    }

    /// Shuts a member down gracefully if it is running. Clients lose access immediately.
    pub(crate) async fn shut_down(&self, id: MemberId) {
        let replica = {
            let mut shared = self.shared();
            let Some(replica) = shared.replicas.remove(&id) else { return };
            // Keep the member marked as running, so that it is not restarted during the shutdown.
            shared.up.entry(id).and_modify(|run| run.number = SHUTTING_DOWN);
            replica
        };
        let stop = async move {
            replica.retire().await;
            replica.shutdown().await;
        };
        SimRuntime::spawn_as(Tag::member(id), stop).await.ok();
        if self.shared().up.get(&id).is_some_and(|run| run.number == SHUTTING_DOWN) {
            self.kill(id, Crash::Process);
        }
    }

    /// Transfers leadership if `from` is the leader.
    pub(crate) fn transfer(&self, from: MemberId, to: MemberId) {
        if let Some(replica) = self.replica(from) {
            // A failed transfer is acceptable: it leads to an election.
            SimRuntime::spawn_as(Tag::member(from), async move { replica.transfer_leader(to).await.ok() });
        }
    }

    pub(crate) fn handle(&self, id: MemberId) -> Option<StoreHandle> {
        self.replica(id).map(|replica| replica.handle())
    }

    /// Returns the members that accept client requests and are not paused.
    pub(crate) fn ready(&self) -> Vec<MemberId> {
        self.shared().replicas.keys().copied().filter(|id| !self.world.is_paused(*id)).collect()
    }

    /// Returns whether a member is running and knows that the membership names it.
    pub(crate) fn is_named(&self, id: MemberId) -> bool {
        self.replica(id).is_some_and(|replica| replica.is_named())
    }

    /// Returns whether the cluster must survive the loss of a member. Until it is founded, it needs all of them.
    pub(crate) fn is_founded(&self) -> bool {
        let is_named = |id: &MemberId| self.is_named(*id);
        self.members().into_iter().filter(is_named).count() > self.members().len() / 2 + 1
    }

    /// Returns the violations among unexpected stops, failed starts and task panics.
    pub(crate) fn failures(&self) -> Option<Finding> {
        let reasons: Vec<String> =
            self.shared().failures.iter().map(|failure| failure.reason.clone()).collect();
        let all = [self.world.panics(), reasons].concat();
        Some(rules::violation(rules::KEEPS_RUNNING, all.first()?, all.join("\n")))
    }

    /// Removes and returns the failure of a member that was expected to fail.
    pub(crate) fn take_failure(&self, id: MemberId) -> Option<Failure> {
        let mut shared = self.shared();
        let at = shared.failures.iter().position(|failure| failure.member == id)?;
        Some(shared.failures.remove(at))
    }

    /// Returns a violation of `rule`, with the status of all members as its detail.
    pub(crate) fn violation(&self, rule: &str, what: impl Into<String>) -> Finding {
        let describe = |id: MemberId| {
            let Some(status) = self.handle(id).map(|store| store.status()) else {
                return format!("member {id} is down");
            };
            let members: Vec<_> = status.members.iter().map(|(member, kind)| (member.id.0, kind)).collect();
            format!(
                "member {id}: {:?} in term {}, last entry {}, applied {}, revision {}, named: {}, members {members:?}",
                status.role,
                status.term,
                status.last_log,
                status.applied,
                status.revision,
                self.is_named(id)
            )
        };
        rules::violation(rule, what, self.members().into_iter().map(describe).collect::<Vec<_>>().join("\n"))
    }

    /// Excludes a member from state comparison.
    pub(crate) fn mark_diverged(&self, id: MemberId) {
        self.shared().diverged = Some(id);
    }

    pub(crate) fn is_diverged(&self, id: MemberId) -> bool {
        self.shared().diverged == Some(id)
    }

    /// Runs `work` as a task of member `id`, like a request handler. Returns `None` if the member is down or
    /// is killed in the meantime.
    pub(crate) async fn on<T, F>(&self, id: MemberId, work: impl FnOnce(StoreHandle) -> F) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let handle = self.handle(id)?;
        SimRuntime::spawn_as(Tag::member(id), work(handle)).await.ok()
    }

    /// Like [`Cluster::on`], but with the member's administrative interface.
    pub(crate) async fn operate<T, F>(
        &self,
        id: MemberId,
        work: impl FnOnce(Arc<dyn Operations>) -> F,
    ) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let operations = self.replica(id)?.operations();
        SimRuntime::spawn_as(Tag::member(id), work(operations)).await.ok()
    }

    /// Proposes a command through member `id`.
    pub(crate) async fn propose(
        &self,
        id: MemberId,
        command: Command,
    ) -> Option<Result<CommandOutcome, WriteError>> {
        self.on(
            id,
            |store| async move { store.propose(command, WriteContext::default(), REQUEST_TIMEOUT).await },
        )
        .await
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.world.sleep(duration).await;
    }

    /// Returns a retry loop that lasts for `timeout`.
    pub(crate) fn retry(&self, timeout: Duration) -> Retry<'_> {
        Retry { cluster: self, until: self.world.now() + timeout, allows_snapshot: false, is_first: true }
    }

    /// Returns a retry loop that lasts until the cluster must have recovered from all faults.
    pub(crate) fn recovery(&self) -> Retry<'_> {
        let until = self.world.now().max(self.parameters.faults_end) + RECOVERY_TIMEOUT;
        Retry { cluster: self, until, allows_snapshot: true, is_first: true }
    }

    /// Returns the number of chunks in the largest snapshot.
    pub(crate) fn snapshot_chunks(&self) -> u32 {
        let files = self.members().into_iter().flat_map(|id| self.world.disk(id).files());
        let snapshots = files.filter(|(path, _)| path.extension().is_some_and(|end| end == "snapshot"));
        let bytes = snapshots.map(|(_, content)| content.len()).max().unwrap_or(0);
        (bytes / self.parameters.chunk_bytes) as u32
    }

    fn replica(&self, id: MemberId) -> Option<Arc<Replica<SimEnv>>> {
        self.shared().replicas.get(&id).cloned()
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }
}

/// Paces the attempts of a loop with a deadline.
pub(crate) struct Retry<'a> {
    cluster: &'a Cluster,
    until: Duration,
    /// Whether the deadline is yet to be extended for a snapshot transfer.
    allows_snapshot: bool,
    is_first: bool,
}

impl Retry<'_> {
    /// Waits until the next attempt is due. Returns `false` once the deadline has passed.
    pub(crate) async fn attempt(&mut self) -> bool {
        if !std::mem::take(&mut self.is_first) {
            self.cluster.sleep(RETRY_DELAY).await;
        }
        let now = self.cluster.world.now();
        if now > self.until && std::mem::take(&mut self.allows_snapshot) {
            self.until += CHUNK_ALLOWANCE * self.cluster.snapshot_chunks();
        }
        now <= self.until
    }
}
