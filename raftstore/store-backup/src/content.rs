//! The contents of a backup, and restoring a state machine from them. The counterpart is `etcdutl snapshot
//! restore`.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use store_api::{KeyRange, KeyValue, LogIndex, Range, ReadError, Revision, Setting, Term};
use store_mvcc::{ContentsError, Mvcc, SnapshotError, SnapshotReader, StoreLease, View};

/// The default amount by which a restore raises the revision. It exceeds any number of revisions that the
/// store can have issued since the backup, and is the value recommended for `etcdutl snapshot restore
/// --bump-revision`.
pub const REVISION_BUMP: u64 = 1_000_000_000;
/// TTL in seconds of a recreated lease whose original TTL is no longer known.
const ENDED_LEASE_SECONDS: u64 = 60;

/// A failure to read, write or restore a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// An I/O error occurred.
    #[error("failed to read or write the backup file")]
    Io(#[from] io::Error),
    /// The backup is corrupt.
    #[error("backup is corrupt: {0}")]
    Damaged(String),
    /// The keys do not form a valid state.
    #[error("backup is corrupt: {0}")]
    Contents(ContentsError),
    /// A snapshot in the native format is invalid.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// The live keys at one revision, with the leases and settings.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The latest revision of the source store.
    pub revision: Revision,
    /// The live keys, in key order.
    pub kvs: Vec<KeyValue>,
    /// The store leases.
    pub leases: Vec<StoreLease>,
    /// The settings, including users and roles, which are the only setting in an etcd snapshot.
    pub settings: Vec<(String, Setting)>,
}

impl Content {
    /// Reads a snapshot in the native format.
    pub fn from_snapshot(bytes: &[u8]) -> Result<Content, BackupError> {
        let mut reader = SnapshotReader::new();
        reader.push(bytes)?;
        let (mvcc, _) = reader.finish()?;
        Ok(Content::from_state(&mvcc))
    }

    /// Returns the current contents of a state machine.
    pub fn from_state(mvcc: &Mvcc) -> Content {
        let view = mvcc.view();
        let everything = Range::now(KeyRange::all());
        let kvs = view.range(&everything).map(|read| read.kvs).unwrap_or_default();
        Content::with(&view, &kvs)
    }

    /// Returns the keys as of an uncompacted `revision`, for a point-in-time restore.
    ///
    /// Everything else is taken from the current state, including the revision, because revisions issued
    /// since then must not be reused. Leases of these keys that have since ended are recreated with a short
    /// TTL. Otherwise the keys would never expire.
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
            settings: view.settings().collect(),
        }
    }

    /// Builds a state machine from these contents, with the revision raised by `bump` and everything before
    /// it compacted. Keys keep their create and mod revisions.
    pub fn restore(&self, bump: u64, applied: (LogIndex, Term)) -> Result<Mvcc, BackupError> {
        let revision = Revision(self.revision.0.saturating_add(bump.max(1)));
        let leases = self.leases.iter().copied();
        let settings = self.settings.iter().cloned();
        Mvcc::from_contents(revision, applied, self.kvs.iter().cloned(), leases, settings)
            .map_err(BackupError::Contents)
    }
}
