//! The lifecycle of a replica: startup, background tasks and shutdown.

use std::sync::Arc;
use std::time::Duration;

use openraft::{AsyncRuntime, Raft, SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use store_api::{ChangeError, Member, MemberId, Operations, StoreHandle, StoreLeaseId, WriteError};
use store_env::{Env, PeerNet};
use store_log::LogState;
use store_mvcc::{History, MemoryHistory};
use store_probes::Mutant;

use crate::backup::Backups;
use crate::components::{Components, FailureCounters};
use crate::config::ReplicaConfig;
use crate::encoding::rpc::MembershipCall;
use crate::error::{StartError, TransferError};
use crate::leadership::bootstrap;
use crate::leadership::catch_up::{Stage, VoteGuard, Voting};
use crate::leadership::election_timeout::ElectionTimeouts;
use crate::leadership::leader_lease::LeaseTracker;
use crate::leadership::monitor::{self, MembershipSender};
use crate::leadership::status::Leadership;
use crate::leadership::timeout_override::{self, Promises};
use crate::leadership::transfer;
use crate::local_store::LocalStore;
use crate::maintenance::disk_health::DiskMonitor;
use crate::maintenance::{corruption_check, history_archive, main_loop, scrub};
use crate::membership::change::MembershipChanger;
use crate::membership::feature_negotiation;
use crate::read::linearizable::{ReadBarrier, ReadRequests};
use crate::state::ReplicaState;
use crate::storage::data_dir::{self, check_contradicted, check_identity, check_quarantine};
use crate::storage::log_store::LogStore;
use crate::storage::{OpenedStorage, Storage};
use crate::store_leases::expiry;
use crate::store_leases::keep_alive::LeaseKeeper;
use crate::transport::peer_service::PeerHandler;
use crate::transport::raft_client::{ClientContext, RaftClients};
use crate::write::batching::{Batcher, ProposalQueue, ProposalReceiver};
use crate::write::propose::Proposer;
use crate::write::quota::Quota;

/// A running member. Dropping it does not stop it; call [`Replica::shutdown`].
pub struct Replica<E: Env> {
    pub(crate) components: Arc<Components<E>>,
    tasks: Mutex<Vec<TaskOf<E>>>,
}

type TaskOf<E> = <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<()>;

impl<E: Env> Replica<E> {
    /// Opens the data directory and starts the member, keeping all old values in memory.
    pub async fn start(env: E, config: ReplicaConfig) -> Result<Replica<E>, StartError> {
        Replica::start_with_history(env, config, Arc::new(MemoryHistory::default())).await
    }

    /// Opens the data directory and starts the member. Old values that exceed the memory budget are stored in
    /// `history`, which must belong to this data directory and is rebuilt if it has lost data.
    pub async fn start_with_history(
        env: E,
        mut config: ReplicaConfig,
        history: Arc<dyn History>,
    ) -> Result<Replica<E>, StartError> {
        // Validate the configuration before claiming the directory.
        raft_config(&config)?;
        check_contradicted(&env).await?;
        check_quarantine(&env).await?;
        let profile = check_identity(&env, &config).await?;
        if let Some(profile) = profile {
            config.timings = config.timings.with_election(profile.election_millis);
        }
        config.timeout_override.take_if(|_| Mutant::TimeoutOverrideIgnored.is_active());
        let cluster_timeout = config.timings.election_max;
        if let Some(timeouts) = config.timeout_override {
            tracing::info!(
                election_timeout = ?timeouts.election,
                heartbeat_interval = ?timeouts.heartbeat,
                ?cluster_timeout,
                "overriding the cluster's election timeout on this member"
            );
            config.timings = config.timings.with_override(timeouts);
        }
        config.timings.transfer_timeout = config.timings.transfer_timeout.max(config.timings.heartbeat * 3);
        let mut promised = data_dir::read_promise(&env).await?;
        let earlier_timeout = promised.max(cluster_timeout);
        if config.timings.election_max > earlier_timeout {
            promised = config.timings.election_max;
            let saved = data_dir::save_promise(&env, promised).await;
            saved
                .map_err(|source| StartError::Io { what: "failed to record the election timeout", source })?;
        }
        let raft_config = raft_config(&config)?;
        let OpenedStorage { storage, machine, boot, has_run_before, is_empty, must_catch_up } =
            Storage::open(&env, &config, history).await?;
        let stage = bootstrap_stage(&config, is_empty, &storage.log.state());
        let is_restricted = must_catch_up || stage != Stage::Done;
        let raft_config = openraft::Config { enable_elect: !is_restricted, ..raft_config };
        let config = Arc::new(config);
        let voting = Voting {
            not_before: has_run_before.then(|| env.now().plus(config.timings.election_max)),
            must_catch_up,
            stage,
            ..Voting::default()
        };
        let mut tracker = LeaseTracker::new(config.member.id, config.timings.lease());
        if has_run_before {
            tracker.record_leader_contact(env.now());
            if earlier_timeout > config.timings.election_max {
                tracker.promise(env.now(), earlier_timeout);
            }
        }
        let (queue, proposals) = ProposalQueue::new();
        let context = Arc::new(ClientContext {
            env: env.clone(),
            config: config.clone(),
            cluster_timeout,
            snapshots: storage.snapshots.clone(),
            progress: storage.progress.clone(),
            membership: MembershipSender::default(),
            tracker: Arc::new(Mutex::new(tracker)),
            forwarded: Arc::default(),
            queue: Arc::new(queue),
        });
        let log_store = LogStore::new(storage.log.clone(), storage.log_growth.clone());
        let clients = RaftClients { context: context.clone() };
        let raft = Raft::new(config.member.id.0, Arc::new(raft_config), clients, log_store, machine)
            .await
            .map_err(|fatal| StartError::Raft(fatal.to_string()))?;

        let state = Arc::new(ReplicaState::new(env, config, storage, raft));
        let profile_version = profile.map_or(0, |profile| profile.version);
        let (components, reads) = assemble(&state, &context, voting, boot, profile_version, promised);
        state.env.net().serve(Arc::new(PeerHandler::new(&components)));
        if is_empty && state.config.bootstrap && stage == Stage::Done {
            bootstrap::initialize(&state).await.map_err(|error| StartError::Raft(error.to_string()))?;
        }
        let mut tasks = spawn_tasks(&components, context.membership.clone(), reads, proposals);
        if is_restricted {
            tasks.push(spawn(&components, |c| async move {
                bootstrap::run(&c.state, &c.votes).await;
                c.votes.run().await;
            }));
        }
        if let Some(timeouts) = state.config.timeout_override {
            tasks.push(spawn(&components, move |c| async move {
                timeout_override::send_heartbeats(&c.leadership, timeouts.heartbeat).await;
            }));
        }
        Ok(Replica { components, tasks: Mutex::new(tasks) })
    }

    /// Returns a handle for reads, writes and watches.
    pub fn handle(&self) -> StoreHandle {
        StoreHandle::new(Arc::new(LocalStore { components: self.components.clone() }))
    }

    /// Returns a handle for status, leases and cluster administration.
    pub fn operations(&self) -> Arc<dyn Operations> {
        Arc::new(LocalStore { components: self.components.clone() })
    }

    /// Returns a handle for taking backups.
    pub fn backups(&self) -> Arc<dyn Backups> {
        Arc::new(LocalStore { components: self.components.clone() })
    }

    /// Returns whether this member withholds its vote because its log may lack entries that it acknowledged.
    pub fn is_catching_up(&self) -> bool {
        self.components.votes.stage() != Stage::Done || self.components.votes.must_catch_up()
    }

    /// Waits until the replica stops and returns the reason.
    pub async fn stopped(&self) -> String {
        let stopping = self.components.state.stopping();
        stopping.await.ok();
        self.components.state.stop_reason().unwrap_or_default()
    }

    /// Completes when the member must restart to apply a new election timeout. The caller should shut it down
    /// and start it again on the same data directory; until then it keeps running normally.
    pub async fn restart_requested(&self) {
        self.components.timeouts.restart_requested().await;
    }

    /// Stops the replica. Acknowledged writes are on disk, and pending requests fail with `Stopped`.
    /// Idempotent.
    pub async fn shutdown(&self) {
        self.components.state.stop("replica was shut down");
        if let Err(error) = self.components.state.raft.shutdown().await {
            tracing::warn!(%error, "Raft shutdown failed");
        }
        let tasks = std::mem::take(&mut *self.tasks.lock());
        for task in tasks {
            if let Err(error) = task.await {
                tracing::warn!(%error, "replica task failed during shutdown");
            }
        }
        self.components.state.storage.log.close().await;
    }

    /// Adds a non-voting member and returns once the change is committed.
    pub async fn add_learner(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::AddLearner(member), timeout).await
    }

    /// Promotes a learner to voter.
    pub async fn promote(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::Promote(id), timeout).await
    }

    /// Removes a member. If it is the leader, leadership is transferred first.
    pub async fn remove(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.components.changer.change_membership(MembershipCall::Remove(id), timeout).await
    }

    /// Gives up the leader lease and transfers leadership to `to`. This member must be the leader.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), TransferError> {
        transfer::transfer_and_wait(&self.components.leadership, to).await
    }

    /// Renews a store lease and returns its TTL in seconds. The request goes to the leader lease holder, the
    /// only member that can guarantee the renewal.
    pub async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        self.components.leases.keep_alive(id, timeout).await
    }
}

/// Creates the components around `state`. Also returns the read queue for [`spawn_tasks`].
fn assemble<E: Env>(
    state: &Arc<ReplicaState<E>>,
    context: &ClientContext<E>,
    voting: Voting,
    boot: u64,
    profile_version: u64,
    promised: Duration,
) -> (Arc<Components<E>>, ReadRequests) {
    let quota = Arc::new(Quota::new(state.clone()));
    let batcher =
        Arc::new(Batcher { state: state.clone(), quota: quota.clone(), queue: context.queue.clone() });
    let proposer = Arc::new(Proposer::new(state.clone(), batcher.clone(), boot));
    let (reads, requests) = ReadBarrier::new(state.clone());
    let reads = Arc::new(reads);
    let leadership = Arc::new(Leadership::new(state.clone(), context.tracker.clone()));
    let promises = Arc::new(Promises::new(leadership.clone(), context.cluster_timeout, promised));
    let timeouts = Arc::new(ElectionTimeouts::new(
        leadership.clone(),
        proposer.clone(),
        promises.clone(),
        profile_version,
    ));
    let components = Components {
        state: state.clone(),
        forwarded: context.forwarded.clone(),
        votes: VoteGuard::new(state.clone(), voting),
        changer: Arc::new(MembershipChanger::new(leadership.clone(), timeouts.clone())),
        leases: LeaseKeeper { state: state.clone(), leadership: leadership.clone(), reads: reads.clone() },
        disks: DiskMonitor::new(leadership.clone(), quota),
        failures: FailureCounters::default(),
        proposer,
        batcher,
        reads,
        leadership,
        promises,
        timeouts,
    };
    (Arc::new(components), requests)
}

/// Starts the background tasks. Changing their order changes the schedule of every simulator seed.
fn spawn_tasks<E: Env>(
    components: &Arc<Components<E>>,
    membership: MembershipSender,
    reads: ReadRequests,
    proposals: ProposalReceiver,
) -> Vec<TaskOf<E>> {
    vec![
        spawn(components, |c| async move { monitor::run(&c.leadership, &c.votes, &membership).await }),
        spawn(components, |c| async move {
            main_loop::run(&c.leadership, &c.proposer, &c.changer, &c.disks).await
        }),
        spawn(components, |c| async move { c.disks.run().await }),
        spawn(components, |c| async move { history_archive::run(&c.state).await }),
        spawn(components, |c| async move { scrub::run(&c.leadership).await }),
        spawn(components, |c| async move { corruption_check::run(&c.leadership).await }),
        spawn(components, |c| async move { c.timeouts.run().await }),
        spawn(components, |c| async move { feature_negotiation::run(&c.state).await }),
        spawn(components, |c| async move { c.reads.run(reads).await }),
        spawn(components, |c| async move { c.batcher.run(proposals).await }),
        spawn(components, |c| async move { expiry::run(&c.leadership, &c.proposer).await }),
    ]
}

/// Spawns a task that keeps all components alive, so that a dropped [`Replica`] continues to serve its peers.
fn spawn<E: Env, F>(
    components: &Arc<Components<E>>,
    task: impl FnOnce(Arc<Components<E>>) -> F + Send + 'static,
) -> TaskOf<E>
where
    F: Future<Output = ()> + Send + 'static,
{
    let components = components.clone();
    E::Runtime::spawn(async move {
        task(components.clone()).await;
        drop(components);
    })
}

/// Returns how far this member has come in the bootstrap. The only member of a cluster needs no confirmation.
fn bootstrap_stage(config: &ReplicaConfig, is_empty: bool, log: &LogState) -> Stage {
    match log.last {
        None if is_empty && !config.bootstrap => Stage::Joining,
        _ if !config.bootstrap || config.initial_members.len() == 1 => Stage::Done,
        None if Mutant::EmptyMemberVotes.is_active() => Stage::Done,
        None if is_empty => Stage::Empty,
        Some(last) if last.term.0 == 0 => Stage::Initialized,
        _ => Stage::Done,
    }
}

fn raft_config(config: &ReplicaConfig) -> Result<openraft::Config, StartError> {
    let timings = &config.timings;
    if config.bootstrap && !config.initial_members.iter().any(|member| member.id == config.member.id) {
        return Err(StartError::Config("this member is not among the initial members".to_owned()));
    }
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft = openraft::Config {
        cluster_name: config.cluster_id.clone(),
        heartbeat_interval: ms(timings.heartbeat),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        install_snapshot_timeout: ms(timings.install_timeout),
        max_payload_entries: 512,
        // Replicate from the log for as long as it has the entries that a follower needs.
        replication_lag_threshold: u64::MAX,
        // The maintenance loop triggers snapshots, because it knows the size of the last one.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.snapshots.entries_kept,
        purge_batch_size: 64,
        snapshot_max_chunk_size: config.snapshots.chunk_bytes as u64,
        // A follower's log becomes shorter when it truncates a torn tail. Without this, the leader would
        // never send it the lost entries again.
        allow_log_reversion: Some(!Mutant::NoLogReversion.is_active()),
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // A leader that can send but not receive pauses its heartbeats, so that the others can elect a
        // reachable one. A follower campaigns after up to twice `election_max` and a tick, so the pause is longer.
        quorum_loss_probe_interval: Some(3 * ms(timings.election_max)),
        // openraft would transfer leadership without giving up the leader lease first.
        removed_leader_step_down: StepDownPolicy::Never,
        backoff: "20ms 40ms ...200ms".to_owned(),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| StartError::Config(error.to_string()))
}
