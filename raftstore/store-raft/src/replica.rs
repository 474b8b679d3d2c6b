//! Starting, stopping and changing a replica.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use openraft::errors::{InitializeError, RaftError};
use openraft::{AsyncRuntime, Raft, SnapshotPolicy, StepDownPolicy};
use store_api::{
    ChangeError, Command, CommandOutcome, Consistency, Key, KeyHistory, LeaderLease, Member, MemberId,
    Operations, Range, RangeResult, ReadError, Revision, Store, StoreHandle, StoreLeaseId, StoreStatus,
    TimeError, Txn, TxnResult, Watch, WatchError, WatchRequest, WriteContext, WriteError, WrittenAt,
};
use store_env::{Env, PeerNet};
use store_log::{Log, OpenError};
use store_mvcc::{Archive, History, MemoryHistory, WatchHub};
use tokio::sync::watch;

use crate::archiving;
use crate::backup::Backups;
use crate::config::ReplicaConfig;
use crate::disk_health;
use crate::divergence;
use crate::duties;
use crate::folder::{LOG_DIR, check_identity, check_quarantine};
use crate::lead;
use crate::levels::{self, Levels};
use crate::log_store::LogStore;
use crate::network::Links;
use crate::node::{Node, Parts, Shared, Voting, lock};
use crate::peer_service::Service;
use crate::profile;
use crate::progress::Progress;
use crate::propose::{Deadline, RETRY_DELAY};
use crate::read;
use crate::scrub;
use crate::snapshots::SnapshotStore;
use crate::state_machine::{Current, Outside, StateMachine};
use crate::types::Peer;
use crate::wire::MembershipCall;

/// How long a transfer of leadership may take before it counts as failed.
const TRANSFER_WAIT: Duration = Duration::from_secs(3);

/// One running member. Dropping it does not stop it: call [`Replica::shutdown`].
pub struct Replica<E: Env> {
    pub(crate) node: Arc<Node<E>>,
    tasks: Mutex<Vec<TaskOf<E>>>,
}

type TaskOf<E> = <<E as Env>::Runtime as AsyncRuntime>::JoinHandle<()>;

/// Why a replica did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data folder belongs to another cluster or member.
    #[error(
        "the data folder belongs to member {found_member} of cluster {found_cluster:?}, not to member \
         {member} of cluster {cluster:?}: give this member a folder of its own"
    )]
    IdentityMismatch {
        /// The cluster it belongs to.
        found_cluster: String,
        /// The member it belongs to.
        found_member: MemberId,
        /// The cluster expected.
        cluster: String,
        /// The member expected.
        member: MemberId,
    },
    /// What is in the data folder cannot be used.
    #[error(
        "the data folder is damaged: {0}; this member must not go on with it: remove it from the cluster \
         and add it again under a new id"
    )]
    Damaged(String),
    /// The log cannot be used.
    #[error(transparent)]
    Log(#[from] OpenError),
    /// The disk failed.
    #[error("the data folder cannot be read or written: {what}")]
    Io {
        /// What was tried.
        what: &'static str,
        /// What the disk said.
        #[source]
        source: io::Error,
    },
    /// The configuration cannot be used.
    #[error("the configuration of the replica is not valid: {0}")]
    Config(String),
    /// openraft did not start.
    #[error("raft did not start: {0}")]
    Raft(String),
}

/// Why leadership was not transferred.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// This member does not lead.
    #[error("this member does not lead")]
    NotLeader,
    /// The target is not a voter.
    #[error("member {0} is not a voter")]
    NotVoter(MemberId),
    /// Leadership did not move in time; an election may still follow.
    #[error("leadership did not move in time")]
    Timeout,
}

impl<E: Env> Replica<E> {
    /// Opens the data folder and joins in. Old values stay in memory.
    pub async fn start(env: E, config: ReplicaConfig) -> Result<Replica<E>, StartError> {
        Replica::start_with_history(env, config, Arc::new(MemoryHistory::default())).await
    }

    /// Opens the data folder and joins in. Old values beyond what memory has room for are kept in
    /// `history`, which belongs to this data folder and may have lost what it had.
    pub async fn start_with_history(
        env: E,
        mut config: ReplicaConfig,
        history: Arc<dyn History>,
    ) -> Result<Replica<E>, StartError> {
        // Refused before the folder is claimed.
        raft_config(&config)?;
        check_quarantine(&env).await?;
        let profile = check_identity(&env, &config).await?;
        if let Some(profile) = profile {
            config.timings = config.timings.with_election(profile.election_millis);
        }
        let raft_config = raft_config(&config)?;
        let (log, recovered) = Log::open(&env, Path::new(LOG_DIR), config.log.clone()).await?;
        let snapshots = SnapshotStore::open(&env)
            .await
            .map_err(|source| StartError::Io { what: "opening the snapshots", source })?;
        let archive = Archive::open(history, config.archive).await.map_err(|error| StartError::Io {
            what: "opening the history",
            source: io::Error::other(error),
        })?;
        let archive = Arc::new(archive);
        let found = snapshots
            .newest(&archive)
            .await
            .map_err(|source| StartError::Io { what: "reading the snapshots", source })?;
        let covered =
            found.as_ref().map_or(store_api::LogIndex(0), |(_, restored)| restored.mvcc.view().applied().0);
        if let Some(purged) = recovered.state.purged.filter(|purged| purged.index > covered) {
            return Err(StartError::Damaged(format!(
                "the log begins behind entry {}, and no whole snapshot reaches so far",
                purged.index
            )));
        }
        let used = recovered.state.vote.is_some() || recovered.state.last.is_some();
        let voting = Voting {
            not_before: used.then(|| env.now().plus(config.timings.election_max)),
            must_catch_up: recovered.must_catch_up,
            floor: None,
        };
        let boot = env.random();
        let progress = Arc::new(Progress::default());
        let grown = Arc::new(AtomicU64::new(0));
        let current = Current::default();
        let feature_level = config.feature_level;
        let levels = Arc::new(Levels::default());
        let mut outside = None;
        let machine = StateMachine::new(
            found,
            archive.clone(),
            |mvcc| {
                let hub = Arc::new(WatchHub::new(mvcc.reader()));
                let (levels, progress) = (levels.clone(), progress.clone());
                let made = Outside { boot, feature_level, levels, hub, progress };
                outside = Some((mvcc.reader(), made.hub.clone()));
                made
            },
            snapshots.clone(),
            current.clone(),
            config.snapshots.frame_bytes,
        );
        let mvcc = machine.shared();
        let (reader, hub) = outside.expect("invariant: the state machine asks for its outside");
        let reached = levels.reached();
        if reached > feature_level {
            return Err(StartError::Config(format!(
                "the data folder has what feature level {reached} brought, this member is to read up to \
                 {feature_level}: once all members had the higher level there is no way back"
            )));
        }
        let id = config.member.id.0;
        let bootstrap = config.bootstrap.then(|| config.initial_members.clone());
        let must_catch_up = recovered.must_catch_up;
        let log_store = LogStore::new(log.clone(), grown.clone());
        let (proposals, waiting) = lead::queue();
        let shared = Arc::new(Shared::new(Parts {
            env,
            config,
            boot,
            log,
            snapshots,
            current,
            reader,
            mvcc,
            archive,
            hub,
            progress,
            grown,
            levels,
            profile_version: profile.map_or(0, |profile| profile.version),
            voting,
            proposals,
        }));
        let links = Links { shared: shared.clone() };
        let raft = Raft::new(id, Arc::new(raft_config), links, log_store, machine)
            .await
            .map_err(|fatal| StartError::Raft(fatal.to_string()))?;
        let (reads, requests) = read::queue();
        let node = Arc::new(Node { shared, raft, reads, changing: tokio::sync::Mutex::new(()) });
        node.shared.env.net().serve(Arc::new(Service::new(&node)));

        if let Some(members) = bootstrap {
            initialize(&node, members).await?;
        }
        let mut tasks = vec![
            E::Runtime::spawn(duties::attend(node.clone())),
            E::Runtime::spawn(duties::upkeep(node.clone())),
            E::Runtime::spawn(disk_health::attend(node.clone())),
            E::Runtime::spawn(archiving::keep(node.clone())),
            E::Runtime::spawn(scrub::keep(node.clone())),
            E::Runtime::spawn(divergence::keep(node.clone())),
            E::Runtime::spawn(profile::keep(node.clone())),
            E::Runtime::spawn(levels::agree(node.clone())),
        ];
        let reading = node.clone();
        tasks.push(E::Runtime::spawn(async move { reading.serve_reads(requests).await }));
        let leading = node.clone();
        tasks.push(E::Runtime::spawn(async move { leading.lead_what_waits(waiting).await }));
        if must_catch_up {
            node.raft.runtime_config().elect(false);
            tasks.push(E::Runtime::spawn(duties::catch_up(node.clone())));
        }
        Ok(Replica { node, tasks: Mutex::new(tasks) })
    }

    /// The door to the store.
    pub fn handle(&self) -> StoreHandle {
        StoreHandle::new(Arc::new(Door { node: self.node.clone() }))
    }

    /// The operator's side of this member.
    pub fn operations(&self) -> Arc<dyn Operations> {
        Arc::new(Door { node: self.node.clone() })
    }

    /// The side of it that makes backups.
    pub fn backups(&self) -> Arc<dyn Backups> {
        Arc::new(Door { node: self.node.clone() })
    }

    /// Waits until the replica has stopped, and says why.
    pub async fn stopped(&self) -> String {
        let stopping = self.node.shared.stopping();
        stopping.await.ok();
        self.node.shared.stop_reason().unwrap_or_default()
    }

    /// Ready when the cluster has another election time for this member, which it runs after its next start:
    /// it is to be shut down and started on the same folder. Until then it goes on as it is.
    pub async fn restart_requested(&self) {
        self.node.shared.restart.notified().await;
    }

    /// Stops: what was acknowledged is on disk, what waits gets `Stopped`. Idempotent.
    pub async fn shutdown(&self) {
        self.node.shared.stop("the replica was shut down");
        if let Err(error) = self.node.raft.shutdown().await {
            tracing::warn!(%error, "raft did not end well");
        }
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        for task in tasks {
            if let Err(error) = task.await {
                tracing::warn!(%error, "a task of the replica did not end well");
            }
        }
        self.node.shared.log.close().await;
    }

    /// Adds a member that receives the log and does not vote; returns once it is in the membership.
    pub async fn add_learner(&self, member: Member, timeout: Duration) -> Result<(), ChangeError> {
        self.node.change_membership(MembershipCall::AddLearner(member), timeout).await
    }

    /// Makes a voter of a learner.
    pub async fn promote(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.node.change_membership(MembershipCall::Promote(id), timeout).await
    }

    /// Removes a member; if it leads, leadership is given to another one first.
    pub async fn remove(&self, id: MemberId, timeout: Duration) -> Result<(), ChangeError> {
        self.node.change_membership(MembershipCall::Remove(id), timeout).await
    }

    /// Gives the leader lease up and hands leadership, which this member must have, to `to`.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), TransferError> {
        transfer(&self.node, to).await
    }

    /// Lets a store lease live its full time again, which is returned in seconds. Asks the holder of the
    /// leader lease, since nobody else can promise that it does not expire.
    pub async fn keep_alive(&self, id: StoreLeaseId, timeout: Duration) -> Result<u64, WriteError> {
        self.node.keep_alive(id, timeout).await
    }
}

/// Gives the leader lease up and hands leadership, which this member must have, to `to`.
pub(crate) async fn transfer<E: Env>(node: &Arc<Node<E>>, to: MemberId) -> Result<(), TransferError> {
    let leader = node.leader().filter(|leader| leader.is_self).ok_or(TransferError::NotLeader)?;
    if to == leader.member.id {
        return Ok(());
    }
    if !node.membership().voter_ids().any(|voter| voter == to.0) {
        return Err(TransferError::NotVoter(to));
    }
    // On a task of its own, because it must not be left half done by a caller that gives up.
    let giving = node.clone();
    let begun = E::Runtime::spawn(async move { giving.hand_over(to).await }).await;
    if !begun.is_ok_and(|begun| begun) {
        return Err(TransferError::NotLeader);
    }
    let deadline = Deadline::<E>::after(TRANSFER_WAIT);
    loop {
        if node.leader().is_some_and(|now| now.term > leader.term) {
            return Ok(());
        }
        if deadline.limit(E::Runtime::sleep(RETRY_DELAY)).await.is_none() {
            return Err(TransferError::Timeout);
        }
    }
}

async fn initialize<E: Env>(node: &Node<E>, members: Vec<Member>) -> Result<(), StartError> {
    let initialized =
        node.raft.is_initialized().await.map_err(|fatal| StartError::Raft(fatal.to_string()))?;
    if initialized {
        return Ok(());
    }
    // Where clients reach a member it publishes itself: so the others know whether it ever took part.
    let unseen = |member: Member| (member.id.0, Peer(Member { client_url: String::new(), ..member }));
    let members: BTreeMap<u64, Peer> = members.into_iter().map(unseen).collect();
    match node.raft.initialize(members).await {
        Ok(()) => Ok(()),
        // Another member was faster and has sent its log already.
        Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(error) => Err(StartError::Raft(error.to_string())),
    }
}

fn raft_config(config: &ReplicaConfig) -> Result<openraft::Config, StartError> {
    let timings = &config.timings;
    if config.bootstrap && !config.initial_members.iter().any(|member| member.id == config.member.id) {
        return Err(StartError::Config("the member is not one of the initial members".to_owned()));
    }
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let raft = openraft::Config {
        cluster_name: config.cluster_id.clone(),
        heartbeat_interval: ms(timings.heartbeat),
        election_timeout_min: ms(timings.election_min),
        election_timeout_max: ms(timings.election_max),
        install_snapshot_timeout: ms(timings.install_timeout),
        max_payload_entries: 512,
        // A follower gets the log for as long as the log has what it lacks.
        replication_lag_threshold: u64::MAX,
        // Upkeep knows how large the last one was.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: config.snapshots.entries_kept,
        purge_batch_size: 64,
        snapshot_max_chunk_size: config.snapshots.chunk_bytes as u64,
        enable_pre_vote: Some(true),
        enable_leader_restore: Some(false),
        // A leader that can send but hears nobody stops its heartbeats for a while, so that the others may
        // elect one that a quorum can talk to.
        quorum_loss_probe_interval: Some(2 * ms(timings.election_max)),
        // It would transfer leadership without dropping the leader lease first.
        removed_leader_step_down: StepDownPolicy::Never,
        backoff: "20ms 40ms ...200ms".to_owned(),
        ..openraft::Config::default()
    };
    raft.validate().map_err(|error| StartError::Config(error.to_string()))
}

/// The replica as those above it see it.
pub(crate) struct Door<E: Env> {
    pub(crate) node: Arc<Node<E>>,
}

#[async_trait]
impl<E: Env> Store for Door<E> {
    async fn propose(
        &self,
        command: Command,
        context: WriteContext,
        timeout: Duration,
    ) -> Result<CommandOutcome, WriteError> {
        let outcome = self.node.propose(command, context, timeout).await;
        if matches!(outcome, Err(WriteError::NoLeader { .. } | WriteError::Unknown(_))) {
            self.node.shared.counters.proposals_failed.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    async fn barrier(&self, consistency: Consistency, timeout: Duration) -> Result<Revision, ReadError> {
        let outcome = self.node.barrier(consistency, timeout).await;
        if matches!(outcome, Err(ReadError::NoQuorum(_))) {
            self.node.shared.counters.reads_failed.fetch_add(1, Ordering::Relaxed);
        }
        outcome
    }

    fn range_local(&self, range: &Range) -> Result<RangeResult, ReadError> {
        match self.node.shared.stop_reason() {
            Some(reason) => Err(ReadError::Stopped(reason)),
            None => self.node.shared.reader.range(range),
        }
    }

    async fn read(&self, range: &Range, timeout: Duration) -> Result<RangeResult, ReadError> {
        self.node.read(range, timeout).await
    }

    async fn read_txn(&self, txn: &Txn, timeout: Duration) -> Result<TxnResult, ReadError> {
        self.node.read_txn(txn, timeout).await
    }

    fn key_history(&self, key: &Key, limit: usize) -> Result<KeyHistory, ReadError> {
        match self.node.shared.stop_reason() {
            Some(reason) => Err(ReadError::Stopped(reason)),
            None => Ok(self.node.shared.reader.view().key_history(key, limit)),
        }
    }

    async fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        self.node.revision_at(WrittenAt::of(time)).await
    }

    fn watch(&self, request: WatchRequest) -> Result<Watch, WatchError> {
        self.node.shared.hub.watch(request)
    }

    fn revision(&self) -> Revision {
        self.node.shared.reader.revision()
    }

    fn status(&self) -> StoreStatus {
        self.node.status()
    }

    fn leader_lease(&self) -> Option<LeaderLease> {
        self.node.leader_lease()
    }

    fn leader_lease_changes(&self) -> watch::Receiver<u64> {
        self.node.shared.lease_changes.subscribe()
    }
}
