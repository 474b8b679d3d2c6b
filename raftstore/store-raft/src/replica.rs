//! The lifecycle of a replica: startup, background tasks and shutdown.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use openraft::{AsyncRuntime, Raft, SnapshotPolicy, StepDownPolicy};
use parking_lot::Mutex;
use store_api::{Member, MemberId, Operations, StoreHandle};
use store_election::{Timer, Voter};
use store_env::{Env, PeerNet};
use store_log::Vote;
use store_mvcc::{History, MemoryHistory};
use tokio::sync::mpsc;

use crate::backup::Backups;
use crate::components::{Components, FailureCounters};
use crate::config::ReplicaConfig;
use crate::deadline::with_progress;
use crate::election::Election;
use crate::encoding::raft_values::{VoteWire, founding_membership, vote_from_stored};
use crate::error::{StartError, TransferError};
use crate::leadership::clones::{CloneDetector, Standing};
use crate::leadership::monitor::{self, MembershipSender};
use crate::leadership::status::Leadership;
use crate::leadership::transfer;
use crate::local_store::LocalStore;
use crate::maintenance::disk_health::DiskMonitor;
use crate::maintenance::{corruption_check, history_archive, main_loop, scrub};
use crate::membership::change::MembershipChanger;
use crate::membership::feature_negotiation;
use crate::read::confirmation::{self, Confirmer};
use crate::read::linearizable::{ReadBarrier, ReadRequests};
use crate::state::ReplicaState;
use crate::storage::data_dir;
use crate::storage::log_store::{self, LogStore};
use crate::storage::{OpenedStorage, Storage};
use crate::store_leases::expiry;
use crate::store_leases::keep_alive::LeaseKeeper;
use crate::transport::peer_service::PeerHandler;
use crate::transport::raft_client::{ClientContext, RaftClients};
use crate::write::batching::{Batcher, ProposalQueue, ProposalReceiver};
use crate::write::propose::Proposer;
use crate::write::quota::Quota;
use crate::write::stall::StallMonitor;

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
        config: ReplicaConfig,
        history: Arc<dyn History>,
    ) -> Result<Replica<E>, StartError> {
        // Validate the configuration before claiming the directory.
        let raft_config = raft_config(&config)?;
        data_dir::check_markers(&env).await?;
        let incarnation = data_dir::check_identity(&env, &config).await?;
        let OpenedStorage { storage, machine, boot, is_empty } =
            Storage::open(&env, &config, history).await?;
        if is_empty && config.bootstrap {
            found_cluster(&storage, &config).await?;
        }
        let (me, now) = (config.member.id, env.now());
        let timer = Timer::start(me, config.timings.election_timeout, config.timeout_override, now);
        let recorded_timeout = data_dir::read_promise(&env, timer.promise_max()).await?;
        let ballot =
            storage.log.state().vote.and_then(vote_from_stored).map(|vote| VoteWire::of(&vote).ballot());
        if ballot.is_none() {
            skip_restored_term(&storage).await?;
        }
        let voter = Voter::start(me, incarnation, ballot, recorded_timeout, now);
        let election = Arc::new(Election::new(voter, timer));
        let config = Arc::new(config);
        let (queue, proposals) = ProposalQueue::new();
        let context = Arc::new(ClientContext {
            env: env.clone(),
            config: config.clone(),
            snapshots: storage.snapshots.clone(),
            latest_snapshot: storage.latest_snapshot.clone(),
            log: storage.log.clone(),
            logs_of_voters: Mutex::default(),
            progress: storage.progress.clone(),
            membership: MembershipSender::default(),
            election: election.clone(),
            forwarded: Arc::default(),
            queue: Arc::new(queue),
        });
        let log_store = LogStore::new(storage.log.clone(), storage.log_growth.clone())
            .with_election(env.clone(), election.clone());
        let clients = RaftClients { context: context.clone() };
        // openraft applies the committed entries before it returns.
        let replay = Box::pin(Raft::new(me.0, Arc::new(raft_config), clients, log_store, machine));
        let committed = storage.log.state().committed.map_or(0, |position| position.index.0);
        let report =
            || tracing::info!(applied = storage.progress.applied().0, committed, "replaying the log");
        let raft = with_progress::<E, _>(report, replay).await;
        let raft = raft.map_err(|fatal| StartError::Raft(fatal.to_string()))?;

        let state = Arc::new(ReplicaState::new(env, config, storage, raft, election));
        let (components, reads) = assemble(&state, &context, boot);
        state.env.net().serve(Arc::new(PeerHandler::new(&components)));
        let replica = Replica { components, tasks: Mutex::default() };
        // openraft has published the membership once it answers.
        state.raft.with_raft_state(|_| ()).await.map_err(|fatal| StartError::Raft(fatal.to_string()))?;
        if !is_empty && let Standing::Copy(reason) = replica.components.clones.check_at_start().await {
            replica.shutdown().await;
            return Err(StartError::Cloned(reason));
        }
        *replica.tasks.lock() =
            spawn_tasks(&replica.components, context.membership.clone(), reads, proposals);
        Ok(replica)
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

    /// Returns whether this member's latest membership names its incarnation, and those of all voters.
    pub fn is_named(&self) -> bool {
        let state = &self.components.state;
        let named = state.membership().get_node(&state.config.member.id.0).and_then(|own| own.incarnation);
        named == Some(state.election.incarnation()) && !state.is_founding()
    }

    /// Waits until the replica stops and returns the reason.
    pub async fn stopped(&self) -> String {
        let stopping = self.components.state.stopping();
        stopping.await.ok();
        self.components.state.stop_reason().unwrap_or_default()
    }

    /// Hands the leadership to another voter if this member has it, and keeps this member from campaigning. It goes
    /// on serving until [`Replica::shutdown`]. Waits for a successor for at most five seconds.
    pub async fn retire(&self) {
        transfer::retire(&self.components.leadership).await;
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

    /// Gives up the leader lease and transfers leadership to `to`. This member must be the leader.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), TransferError> {
        transfer::transfer_and_wait(&self.components.leadership, to).await
    }
}

/// The queues of the reads on this member, and of their confirmations on the leader.
type ReadQueues = (ReadRequests, mpsc::Receiver<confirmation::Request>);

/// Creates the components around `state`. Also returns the read queues for [`spawn_tasks`].
fn assemble<E: Env>(
    state: &Arc<ReplicaState<E>>,
    context: &ClientContext<E>,
    boot: u64,
) -> (Arc<Components<E>>, ReadQueues) {
    let quota = Arc::new(Quota::new(state.clone()));
    let batcher =
        Arc::new(Batcher { state: state.clone(), quota: quota.clone(), queue: context.queue.clone() });
    let proposer = Arc::new(Proposer::new(state.clone(), batcher.clone(), boot));
    let leadership = Arc::new(Leadership::new(state.clone()));
    let (confirmer, confirmations) = Confirmer::new(leadership.clone());
    let confirmer = Arc::new(confirmer);
    let (reads, requests) = ReadBarrier::new(state.clone(), confirmer.clone());
    let components = Components {
        state: state.clone(),
        forwarded: context.forwarded.clone(),
        changer: Arc::new(MembershipChanger::new(leadership.clone(), confirmer.clone())),
        leases: LeaseKeeper {
            state: state.clone(),
            leadership: leadership.clone(),
            confirmer: confirmer.clone(),
        },
        disks: DiskMonitor::new(leadership.clone(), quota),
        failures: FailureCounters::default(),
        proposer,
        batcher,
        reads,
        confirmer,
        stalls: StallMonitor::new(state.clone()),
        clones: CloneDetector::new(leadership.clone(), boot),
        leadership,
    };
    (Arc::new(components), (requests, confirmations))
}

/// Starts the background tasks. Changing their order changes the schedule of every simulator seed.
fn spawn_tasks<E: Env>(
    components: &Arc<Components<E>>,
    membership: MembershipSender,
    (reads, confirmations): ReadQueues,
    proposals: ProposalReceiver,
) -> Vec<TaskOf<E>> {
    vec![
        spawn(components, |c| async move { monitor::run(&c.leadership, &c.clones, &membership).await }),
        spawn(components, |c| async move { main_loop::run(&c.leadership, &c.proposer, &c.disks).await }),
        spawn(components, |c| async move { c.disks.run().await }),
        spawn(components, |c| async move { history_archive::run(&c.state).await }),
        spawn(components, |c| async move { scrub::run(&c.leadership).await }),
        spawn(components, |c| async move { corruption_check::run(&c.leadership).await }),
        spawn(components, |c| async move { monitor::record_timeouts(&c.state).await }),
        spawn(components, |c| async move { c.changer.run().await }),
        spawn(components, |c| async move { feature_negotiation::run(&c.state).await }),
        spawn(components, |c| async move { c.reads.run(reads).await }),
        spawn(components, |c| async move { c.batcher.run(proposals).await }),
        spawn(components, |c| async move { expiry::run(&c.leadership, &c.proposer).await }),
        spawn(components, |c| async move { c.confirmer.run(confirmations).await }),
        spawn(components, |c| async move { c.stalls.run(&c.failures.proposals).await }),
        spawn(components, |c| async move { c.clones.run().await }),
    ]
}

/// Spawns a task that keeps all components alive, so that a dropped [`Replica`] continues to serve its peers.
/// If it panics, the replica stops: the task may have left shared state half changed, so restarting it is unsafe.
fn spawn<E: Env, F>(
    components: &Arc<Components<E>>,
    task: impl FnOnce(Arc<Components<E>>) -> F + Send + 'static,
) -> TaskOf<E>
where
    F: Future<Output = ()> + Send + 'static,
{
    let components = components.clone();
    E::Runtime::spawn(async move {
        if let Err(panic) = AssertUnwindSafe(task(components.clone())).catch_unwind().await {
            components.state.stop("a background task panicked; report the panic that is logged above");
            resume_unwind(panic);
        }
    })
}

/// Writes the initial membership. If the cluster exists already, this member lost its data, and its leader says so.
async fn found_cluster<E: Env>(storage: &Storage<E>, config: &ReplicaConfig) -> Result<(), StartError> {
    // Each member publishes its own client URL later.
    let unpublished = |member: &Member| Member { client_url: String::new(), ..member.clone() };
    let members: Vec<Member> = config.initial_members.iter().map(unpublished).collect();
    let membership = founding_membership(&members).map_err(|error| StartError::Config(error.to_string()))?;
    let written = log_store::initialize(&storage.log, membership).await;
    written.map_err(|error| StartError::Io {
        what: "failed to write the initial membership",
        source: error.into(),
    })
}

/// Makes a restored member vote for nobody in the term of its snapshot. A leader of that term would take the restored
/// entry for its own first one.
async fn skip_restored_term<E: Env>(storage: &Storage<E>) -> Result<(), StartError> {
    let (_, term) = storage.reader.view().applied();
    if term.0 == 0 {
        return Ok(());
    }
    let vote = Vote { term, voted_for: Some(MemberId(0)), committed: false };
    let saved = storage.log.save_vote(vote).await;
    saved.map_err(|error| StartError::Io { what: "failed to save the first vote", source: error.into() })
}

fn raft_config(config: &ReplicaConfig) -> Result<openraft::Config, StartError> {
    let timings = &config.timings;
    if config.bootstrap && !config.initial_members.iter().any(|member| member.id == config.member.id) {
        return Err(StartError::Config("this member is not among the initial members".to_owned()));
    }
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft = openraft::Config {
        cluster_name: config.cluster_id.clone(),
        // `leadership::heartbeat` decides when to send heartbeats and to campaign, because openraft cannot change
        // its timeouts while it runs. These only limit how long it waits for the reply to a heartbeat, for that to
        // a vote request, and for a quorum before it rejects writes.
        enable_tick: false,
        enable_heartbeat: false,
        enable_elect: false,
        heartbeat_interval: 5_000,
        election_timeout_min: 30_000,
        election_timeout_max: 60_000,
        install_snapshot_timeout: ms(timings.install_timeout),
        max_payload_entries: 512,
        // Replicate from the log for as long as it has the entries that a follower needs.
        replication_lag_threshold: u64::MAX,
        // The maintenance loop triggers snapshots, because it knows the size of the last one.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.snapshots.entries_kept,
        purge_batch_size: 64,
        snapshot_max_chunk_size: config.snapshots.chunk_bytes as u64,
        // A follower's log becomes shorter if it starts from an older copy. openraft would panic.
        allow_log_reversion: Some(true),
        enable_leader_restore: Some(false),
        // openraft would transfer leadership without giving up the leader lease first.
        removed_leader_step_down: StepDownPolicy::Never,
        backoff: Some("20ms 40ms ...200ms".to_owned()),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| StartError::Config(error.to_string()))
}
