//! What a backup holds that a restore goes on with.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use store_api::{KeyRange, KeyValue, LogIndex, Range, ReadError, Revision, Setting, Term, election_timeout};
use store_mvcc::{Mvcc, SnapshotError, SnapshotReader, StoreLease, View};

/// By how much a restore raises the revision: more than any store can have given out since the backup.
/// What `etcdutl snapshot restore --bump-revision` recommends.
pub const REVISION_BUMP: u64 = 1_000_000_000;
/// The life of a lease of which only the id is still known.
const ENDED_LEASE_SECONDS: u64 = 60;

/// Why a backup cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be read or written.
    #[error("the file cannot be read or written")]
    Io(#[from] io::Error),
    /// It is not what it should be.
    #[error("the backup is damaged: {0}")]
    Damaged(String),
    /// One of our own, and damaged.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// The live keys of one moment, and what belongs to them.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The newest revision.
    pub revision: Revision,
    /// In key order.
    pub kvs: Vec<KeyValue>,
    /// The store leases.
    pub leases: Vec<StoreLease>,
    /// The settings: users and roles among them. A snapshot of etcd's has no others.
    pub settings: Vec<(String, Setting)>,
}

impl Content {
    /// Reads a snapshot of our own.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Content, BackupError> {
        let mut reader = SnapshotReader::new();
        reader.push(bytes)?;
        let (mvcc, _) = reader.finish()?;
        Ok(Content::from_state(&mvcc))
    }

    /// What a state holds now.
    pub fn from_state(mvcc: &Mvcc) -> Content {
        let view = mvcc.view();
        let everything = Range::now(KeyRange::all());
        let kvs = view.range(&everything).map(|read| read.kvs).unwrap_or_default();
        Content::with(&view, &kvs)
    }

    /// The keys that a state held at one of its revisions that are not compacted. All else is as it is now: the
    /// revision too, for what the store has given out since must not come again. Leases of these keys that have
    /// ended since are there again, and soon run out: without them the keys would stay for ever.
    pub async fn at_revision(view: &View, revision: Revision) -> Result<Content, ReadError> {
        let everything = Range { revision: Some(revision), ..Range::now(KeyRange::all()) };
        let mut content = Content::with(view, &view.read(&everything).await?.kvs);
        let ended: BTreeSet<_> = content
            .kvs
            .iter()
            .map(|kv| kv.lease)
            .filter(|id| id.0 != 0 && view.lease(*id).is_none())
            .collect();
        content
            .leases
            .extend(ended.into_iter().map(|id| StoreLease { id, ttl_seconds: ENDED_LEASE_SECONDS }));
        Ok(content)
    }

    fn with(view: &View, kvs: &[Arc<KeyValue>]) -> Content {
        Content {
            revision: view.revision(),
            kvs: kvs.iter().map(|kv| KeyValue::clone(kv)).collect(),
            leases: view.leases(),
            // Members that begin anew run the times that they were configured with. What is wanted stays wanted.
            settings: view.settings().filter(|(name, _)| name != election_timeout::CURRENT_SETTING).collect(),
        }
    }

    /// A state that begins with this, `bump` revisions later, all before it compacted. Keys keep the
    /// revisions that made them.
    pub fn restore(&self, bump: u64, applied: (LogIndex, Term)) -> Result<Mvcc, BackupError> {
        let revision = Revision(self.revision.0.saturating_add(bump.max(1)));
        let leases = self.leases.iter().copied();
        let settings = self.settings.iter().cloned();
        Mvcc::from_contents(revision, applied, self.kvs.iter().cloned(), leases, settings)
            .map_err(BackupError::Damaged)
    }
}
