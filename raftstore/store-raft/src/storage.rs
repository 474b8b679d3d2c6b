//! A member's durable and applied state: the data directory, WAL, snapshots and the Raft state machine.
//!
//! [`Storage`] bundles the handles through which the rest of the crate reads that state. Log entries are
//! written and applied only by openraft, through [`log_store`] and [`state_machine`].

pub(crate) mod data_dir;
pub(crate) mod feature_gate;
pub(crate) mod lease_deadlines;
pub(crate) mod log_store;
pub(crate) mod progress;
pub(crate) mod proposal_dedup;
pub(crate) mod snapshots;
pub(crate) mod state_machine;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use store_api::metrics::DurationHistogram;
use store_env::Env;
use store_log::Log;
use store_mvcc::{Archive, History, Reader, WatchHub};

use crate::config::ReplicaConfig;
use crate::encoding::raft_values::stored_position;
use crate::error::StartError;
use crate::storage::data_dir::{LOG_DIR, dir_size};
use crate::storage::feature_gate::FeatureGate;
use crate::storage::progress::Progress;
use crate::storage::snapshots::SnapshotStore;
use crate::storage::state_machine::{ApplyContext, LatestSnapshot, SharedMvcc, StateMachine};

/// Shared handles on a member's storage.
pub(crate) struct Storage<E: Env> {
    pub(crate) log: Log<E>,
    /// Bytes appended to the log since the last snapshot, including those from before a restart.
    pub(crate) log_growth: Arc<AtomicU64>,
    pub(crate) snapshots: SnapshotStore<E>,
    pub(crate) latest_snapshot: LatestSnapshot,
    /// Set to request a snapshot ahead of schedule.
    pub(crate) snapshot_requested: AtomicBool,
    /// Set during an attempt to rebuild the history database.
    pub(crate) is_rebuilding: AtomicBool,
    pub(crate) reader: Reader,
    /// Write access to the MVCC state, for freeing compacted revisions.
    pub(crate) mvcc: SharedMvcc,
    pub(crate) archive: Arc<Archive>,
    /// Latency of commits to the history database.
    pub(crate) history_commits: DurationHistogram,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) progress: Arc<Progress>,
    pub(crate) feature_gate: Arc<FeatureGate>,
    /// Size of the data directory at the last measurement, in bytes.
    pub(crate) disk_bytes: AtomicU64,
}

/// The result of [`Storage::open`].
pub(crate) struct OpenedStorage<E: Env> {
    pub(crate) storage: Storage<E>,
    pub(crate) machine: StateMachine<E>,
    /// The random ID of this run, used in proposal IDs.
    pub(crate) boot: u64,
    /// Whether there is no Raft state at all: the member is new, or has lost everything.
    pub(crate) is_empty: bool,
}

impl<E: Env> Storage<E> {
    /// Opens the WAL and the history database, and loads the latest valid snapshot.
    pub(crate) async fn open(
        env: &E,
        config: &ReplicaConfig,
        history: Arc<dyn History>,
    ) -> Result<OpenedStorage<E>, StartError> {
        let (log, recovered) = Log::open(env, Path::new(LOG_DIR), config.log.clone()).await?;
        let snapshots = SnapshotStore::open(env)
            .await
            .map_err(|source| StartError::Io { what: "failed to open the snapshot directory", source })?;
        let archive = Archive::open(history, config.archive).await.map_err(|error| StartError::Io {
            what: "failed to open the history database",
            source: io::Error::other(error),
        })?;
        let archive = Arc::new(archive);
        let found = snapshots
            .newest(&archive)
            .await
            .map_err(|source| StartError::Io { what: "failed to load a snapshot", source })?;
        let covered =
            found.as_ref().map_or(store_api::LogIndex(0), |(_, restored)| restored.mvcc.view().applied().0);
        if let Some(purged) = recovered.state.purged.filter(|purged| purged.index > covered) {
            return Err(StartError::Damaged(format!(
                "the log starts after entry {}, which no valid snapshot covers",
                purged.index
            )));
        }
        let has_run_before = recovered.state.vote.is_some() || recovered.state.last.is_some();
        // Only a restore writes a snapshot before the log, and that snapshot covers a single entry.
        if !has_run_before && covered > store_api::LogIndex(1) {
            return Err(StartError::Damaged(format!("found a snapshot of entry {covered} but no log")));
        }
        // A crash has separated the installation of a snapshot from its purge. openraft misses that if the log ends
        // with an overwritten entry of a later term, and would leave a gap in the log.
        if let Some(snapshot_end) = found.as_ref().and_then(|(file, _)| file.meta.last_log_id)
            && recovered.state.last.is_some_and(|last| last.index < covered)
        {
            let purged = log.purge(stored_position(&snapshot_end)).await;
            purged
                .map_err(|error| StartError::Io { what: "failed to purge the log", source: error.into() })?;
        }
        let has_voted = recovered.state.vote.is_some_and(|vote| vote.term.0 > 0);
        let is_empty = !has_voted && recovered.state.last.is_none() && found.is_none();
        let boot = env.random();
        let progress = Arc::new(Progress::default());

        let latest_snapshot = LatestSnapshot::default();
        let feature_level = config.feature_level;
        let feature_gate = Arc::new(FeatureGate::default());
        let mut context = None;
        let machine = StateMachine::new(
            found,
            archive.clone(),
            log.clone(),
            |mvcc| {
                let hub = Arc::new(WatchHub::new(mvcc.reader()));
                let (feature_gate, progress) = (feature_gate.clone(), progress.clone());
                let made = ApplyContext { boot, feature_level, feature_gate, hub, progress };
                context = Some((mvcc.reader(), made.hub.clone()));
                made
            },
            snapshots.clone(),
            latest_snapshot.clone(),
            config.snapshots.frame_bytes,
        );
        let mvcc = machine.shared();
        let (reader, hub) = context.expect("invariant: StateMachine::new calls its context closure");
        let reached = feature_gate.reached();
        if reached > feature_level {
            return Err(StartError::Config(format!(
                "data directory uses feature level {reached}, but this member is limited to {feature_level}; a \
                 downgrade is not possible once all members have reached the higher level"
            )));
        }
        let storage = Storage {
            log_growth: Arc::new(AtomicU64::new(log.payload_bytes_after(covered))),
            log,
            snapshots,
            latest_snapshot,
            snapshot_requested: AtomicBool::new(false),
            is_rebuilding: AtomicBool::new(false),
            reader,
            mvcc,
            archive,
            // The same buckets as etcd's backend commit histogram.
            history_commits: DurationHistogram::new(Duration::from_millis(1)),
            hub,
            progress,
            feature_gate,
            disk_bytes: AtomicU64::new(0),
        };
        Ok(OpenedStorage { storage, machine, boot, is_empty })
    }

    /// Updates [`Self::disk_bytes`].
    pub(crate) async fn measure_disk_usage(&self, env: &E) {
        let snapshots = self.snapshots.disk_bytes().await;
        let log = dir_size(env, LOG_DIR.as_ref()).await;
        match snapshots.and_then(|snapshots| Ok(snapshots + log?)) {
            Ok(bytes) => {
                let history = self.archive.disk_bytes();
                self.disk_bytes.store(bytes + history, Ordering::Relaxed);
            }
            Err(error) => tracing::debug!(%error, "failed to measure data directory size"),
        }
    }
}
