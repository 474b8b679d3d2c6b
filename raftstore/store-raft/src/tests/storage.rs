//! Runs openraft's storage conformance suite against the log store and state machine.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft::{OptionalSend, StorageError};
use store_env::real::{RealDisk, RealEnv, TokioRuntime};
use store_log::{Log, LogConfig};

use super::cluster::LocalNet;
use crate::encoding::envelope::FEATURE_LEVEL;
use crate::encoding::raft_types::{RaftLogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::storage::log_store::LogStore;
use crate::storage::snapshots::{SnapshotData, SnapshotStore};
use crate::storage::state_machine::StateMachine;

type Env = RealEnv<LocalNet>;
type Config = TypeConfig<TokioRuntime>;

/// Wraps the state machine to tolerate the suite's entries, which have gaps and are not in the log.
struct Gapped(StateMachine<Env>);

impl RaftStateMachine<Config> for Gapped {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = <StateMachine<Env> as RaftStateMachine<Config>>::SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<RaftLogId>, StoredMembership)> {
        self.0.applied_state().await
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<Config>>> + Unpin + OptionalSend,
    {
        while let Some(item) = entries.next().await {
            let item = item?;
            self.0.expect_next(item.0.log_id.index);
            self.0.apply_batch(std::iter::once(item))?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        self.0.get_snapshot_builder().await
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        self.0.install_snapshot(meta, snapshot).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot<SnapshotData>>> {
        self.0.get_current_snapshot().await
    }
}

/// Builds stores that share one snapshot directory, because the suite passes snapshots between them.
struct Builder {
    shared: Env,
}

fn env(dir: &tempfile::TempDir) -> Env {
    RealEnv::new(RealDisk::open(dir.path()).expect("a disk"), LocalNet::alone())
}

impl StoreBuilder<Config, LogStore<Env>, Gapped, tempfile::TempDir> for Builder {
    async fn build(&self) -> Result<(tempfile::TempDir, LogStore<Env>, Gapped), StorageError<Config>> {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let config =
            LogConfig { segment_bytes: 256 << 10, first_segment_bytes: 256 << 10, ..LogConfig::default() };
        let (log, _) = Log::open(&env(&dir), Path::new("log"), config).await.expect("a log");
        let snapshots = SnapshotStore::open(&self.shared).await.expect("snapshots");
        let archive = Arc::new(store_mvcc::Archive::in_memory());
        let machine = StateMachine::for_replay(None, archive, log.clone(), snapshots, FEATURE_LEVEL);
        Ok((dir, LogStore::new(log, Arc::new(AtomicU64::new(0))), Gapped(machine)))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_passes_openraft_conformance_suite() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    Suite::test_all(Builder { shared: env(&dir) }).await.expect("the suite passes");
}
