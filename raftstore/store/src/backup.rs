//! Backup and restore. The etcd counterpart is `etcdutl snapshot`.
//!
//! A restore always creates a new cluster. Its revision is bumped past any revision that the old cluster can have
//! issued and all earlier history is marked as compacted, so watchers resynchronize instead of seeing revisions go
//! backwards.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # let (old_dir, new_dir) = (tempfile::tempdir()?, tempfile::tempdir()?);
//! use store::Store;
//! use store::backup::{Backup, Format, REVISION_BUMP};
//!
//! let store = Store::builder(old_dir.path()).start().await?;
//! store.ready().await?;
//! let revision = store.put("key", "value").await?;
//! let bytes = store.backup(Format::Native).await?;
//! store.shutdown().await;
//!
//! let builder = Store::builder(new_dir.path());
//! builder.restore(&Backup::parse(&bytes)?.restore(REVISION_BUMP)?).await?;
//! let restored = builder.start().await?;
//! restored.ready().await?;
//! assert!(restored.get("key").await?.is_some());
//! assert!(restored.status().revision > revision);
//! # restored.shutdown().await; Ok(()) }
//! ```

use std::path::Path;
use std::sync::Arc;
use std::time::SystemTime;
use std::{fs, io};

use bytes::Bytes;
use store_api::{KeyValue, LogIndex, Member, MemberId, ReadError, Revision, TimeError, WrittenAt};
pub use store_backup::BackupError;
pub use store_backup::content::REVISION_BUMP;
use store_backup::{Content, etcd};
use store_env::real::RealDisk;
use store_mvcc::{Mvcc, Pin, Search, SnapshotReader, View};
use store_raft::backup as raft;

use crate::bootstrap::cluster::format_cluster_id;
use crate::bootstrap::identity::{Identity, random_id};
use crate::error::Error;
use crate::replica;

/// Marks the cluster's keys in a backup of release 0.2.0. They can no longer be read, and Secrets are lost without them.
const OBSOLETE_KEYS_PREFIX: &[u8] = b"xebec:attachment:";
/// The amount that is read from a backup at a time.
const READ_BYTES: usize = 64 << 10;

/// The file format of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// This store's snapshot format, which supports point-in-time restore.
    Native,
    /// etcd's snapshot format, which `etcdutl snapshot restore` accepts.
    Etcd,
}

impl Format {
    /// Detects the format of a backup file.
    pub fn detect(bytes: &[u8]) -> Format {
        if etcd::is_snapshot(bytes) { Format::Etcd } else { Format::Native }
    }
}

pub(crate) async fn encode(view: &View, format: Format) -> Result<Vec<u8>, BackupError> {
    match format {
        Format::Native => Ok(raft::frames(view).await?),
        Format::Etcd => {
            let mut out = io::Cursor::new(Vec::new());
            etcd::export(view, &mut out).await?;
            Ok(out.into_inner())
        }
    }
}

/// The state at one revision with its history, which stays readable while the store moves on.
pub struct Snapshot {
    view: View,
    _pin: Option<Pin>,
}

impl Snapshot {
    /// Returns the revision.
    pub fn revision(&self) -> Revision {
        self.view.revision()
    }

    /// Returns the number of live keys.
    pub fn key_count(&self) -> u64 {
        self.view.key_count()
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.view.leases().len()
    }

    /// Returns the value of a live key.
    pub fn get(&self, key: &str) -> Option<Bytes> {
        self.view.get(key.as_bytes()).map(|kv| kv.value.clone())
    }

    /// Writes a [`Format::Native`] backup a frame at a time, and returns its size. Every call writes the same bytes.
    /// It blocks the thread, so it belongs in `spawn_blocking`.
    pub fn write_blocking(&self, out: &mut (dyn io::Write + Send)) -> io::Result<u64> {
        futures::executor::block_on(raft::write_frames(&self.view, out))
    }
}

/// Takes backups of a running member. It keeps the data directory locked, like a [`Client`](crate::Client).
#[derive(Clone)]
pub struct BackupSource(pub(crate) Arc<dyn raft::Backups>);

impl BackupSource {
    /// Returns the state that this member has applied.
    pub fn snapshot(&self) -> Snapshot {
        let (view, pin) = self.0.view();
        Snapshot { view, _pin: Some(pin) }
    }
}

/// The full state of a member, including uncompacted history, loaded into memory.
pub struct State(pub(crate) Mvcc);

impl State {
    /// Loads the state of a stopped member by replaying its WAL on top of its latest snapshot. The result can
    /// include writes that were never acknowledged. Fails with [`Error::DataDirInUse`] if the member is running.
    pub async fn from_data_dir(data_dir: &Path) -> Result<State, Error> {
        replica::ensure_exists(data_dir)?;
        let env = replica::offline_env(replica::open_data_dir(data_dir)?);
        raft::read_data_dir(&env).await.map(State).map_err(Error::io(data_dir))
    }

    /// Loads the latest Raft snapshot of a member, which may be running. Returns `None` if there is no snapshot
    /// that covers `index` yet.
    pub fn from_latest_snapshot(data_dir: &Path, index: LogIndex) -> Result<Option<State>, BackupError> {
        let mut latest = None;
        for entry in fs::read_dir(data_dir.join(raft::SNAPSHOT_DIR))? {
            let entry = entry?;
            if let Some(covered) = raft::position_of(Path::new(&entry.file_name())) {
                latest = latest.max(Some((covered, entry.path())));
            }
        }
        let Some((_, path)) = latest.filter(|(covered, _)| *covered >= index) else { return Ok(None) };
        // The member may just have replaced the file with a newer snapshot.
        fs::read(path).ok().map(|bytes| State::parse(&bytes)).transpose()
    }

    /// Loads a backup in the [`Format::Native`] format.
    pub fn parse(bytes: &[u8]) -> Result<State, BackupError> {
        let mut reader = SnapshotReader::new();
        reader.push(bytes)?;
        let (state, extra) = reader.finish()?;
        if extra.starts_with(OBSOLETE_KEYS_PREFIX) {
            return Err(store_mvcc::SnapshotError::Obsolete.into());
        }
        Ok(State(state))
    }

    /// Like [`State::parse`], for a backup that is not in memory.
    pub fn read(backup: &mut dyn io::Read) -> Result<State, BackupError> {
        let (mut reader, mut buffer) = (SnapshotReader::new(), vec![0; READ_BYTES]);
        loop {
            match backup.read(&mut buffer)? {
                0 => return Ok(State(reader.finish()?.0)),
                length => reader.push(&buffer[..length])?,
            }
        }
    }

    /// Returns the state as a [`Snapshot`].
    pub fn snapshot(&self) -> Snapshot {
        Snapshot { view: self.0.view(), _pin: None }
    }

    /// Returns the latest revision.
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    /// Returns true if this state has applied more of the Raft log than `other`.
    pub fn is_ahead_of(&self, other: &State) -> bool {
        self.0.applied() > other.0.applied()
    }

    /// Returns the latest revision that was written at or before `time`.
    pub fn revision_at(&self, time: SystemTime) -> Result<Revision, TimeError> {
        match self.0.view().revision_at(WrittenAt::of(time), None, usize::MAX)? {
            Search::Found(revision) | Search::Before(revision) => Ok(revision),
        }
    }

    /// Encodes the state as a backup file.
    pub async fn encode(&self, format: Format) -> Result<Vec<u8>, BackupError> {
        encode(&self.0.view(), format).await
    }

    /// Returns the keys and leases as of the latest revision.
    pub fn latest(&self) -> Backup {
        Backup(Content::from_state(&self.0))
    }

    /// Returns the keys as of an earlier, uncompacted revision, for a point-in-time restore. [`Backup::revision`]
    /// of the result is still the latest revision, since revisions must never be reused.
    pub async fn at_revision(&self, revision: Revision) -> Result<Backup, ReadError> {
        Content::at_revision(&self.0.view(), revision).await.map(Backup)
    }
}

/// The verified contents of a backup: the keys, leases and settings at one revision.
#[derive(Clone, Debug)]
pub struct Backup(Content);

impl Backup {
    /// Parses and verifies a backup in either format.
    pub fn parse(bytes: &[u8]) -> Result<Backup, BackupError> {
        Backup::load(bytes, true)
    }

    /// Like [`Backup::parse`], but also accepts a copy of etcd's `db` file, which has no trailing hash.
    pub fn parse_without_hash(bytes: &[u8]) -> Result<Backup, BackupError> {
        Backup::load(bytes, false)
    }

    fn load(bytes: &[u8], hash_required: bool) -> Result<Backup, BackupError> {
        match Format::detect(bytes) {
            Format::Etcd => etcd::import(bytes, hash_required).map(Backup),
            Format::Native => Content::from_snapshot(bytes).map(Backup),
        }
    }

    /// Returns the store's revision at the time of the backup.
    pub fn revision(&self) -> Revision {
        self.0.revision
    }

    /// Returns the live keys and their values, in key order.
    pub fn key_values(&self) -> &[KeyValue] {
        &self.0.kvs
    }

    /// Removes the keys for which `keep` returns false.
    pub fn retain(&mut self, keep: impl FnMut(&KeyValue) -> bool) {
        self.0.kvs.retain(keep);
    }

    /// Copies `key`, which must have no lease, from `state` unless this backup has it at a later revision.
    pub fn copy_if_newer(&mut self, state: &State, key: &str) {
        let Some(theirs) = state.0.view().get(key.as_bytes()).map(Arc::unwrap_or_clone) else { return };
        self.advance_to(theirs.mod_revision);
        match self.0.kvs.binary_search_by(|kv| kv.key.cmp(&theirs.key)) {
            Ok(index) if self.0.kvs[index].mod_revision > theirs.mod_revision => {}
            Ok(index) => self.0.kvs[index] = theirs,
            Err(index) => self.0.kvs.insert(index, theirs),
        }
    }

    /// Returns a backup of the same revision and leases with other keys, and without settings such as users.
    pub fn with_key_values(self, mut kvs: Vec<KeyValue>) -> Backup {
        kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key));
        Backup(Content { kvs, settings: Vec::new(), ..self.0 })
    }

    /// Returns the number of keys.
    pub fn key_count(&self) -> usize {
        self.0.kvs.len()
    }

    /// Returns the number of leases.
    pub fn lease_count(&self) -> usize {
        self.0.leases.len()
    }

    /// Raises the revision to at least `revision`, for a cluster that is known to have reached it.
    pub fn advance_to(&mut self, revision: Revision) {
        self.0.revision = self.0.revision.max(revision);
    }

    /// Builds the initial state of a new cluster. `revision_bump` must exceed the number of writes since the
    /// backup was taken; [`REVISION_BUMP`] is a safe choice.
    pub fn restore(&self, revision_bump: u64) -> Result<RestoredState, BackupError> {
        self.0.restore(revision_bump, raft::RESTORED_AT).map(RestoredState)
    }
}

/// The initial state of a restored cluster. Write it to each member with
/// [`Builder::restore`](crate::Builder::restore).
pub struct RestoredState(Mvcc);

impl RestoredState {
    /// Returns the revision at which the new cluster starts.
    pub fn revision(&self) -> Revision {
        self.0.revision()
    }

    /// Encodes the state as a backup file.
    pub async fn encode(&self, format: Format) -> Result<Vec<u8>, BackupError> {
        encode(&self.0.view(), format).await
    }

    /// Writes the state to an empty data directory as a new cluster with `member` as its only voter, like etcd's
    /// `--force-new-cluster`. Returns the new cluster ID. The member gets a new ID too, so members of the old
    /// cluster cannot interact with it.
    pub async fn force_new_cluster(&self, data_dir: &Path, member: &Member) -> Result<String, Error> {
        let member = Member { id: MemberId(random_id()), ..member.clone() };
        let cluster_id = format_cluster_id(random_id());
        let env = replica::offline_env(replica::wait_for_data_dir(data_dir).await?);
        let written = store_raft::recovery::force_new_cluster(&env, &self.0, &cluster_id, &member).await;
        written.map_err(Error::io(data_dir))?;
        Ok(cluster_id)
    }

    pub(crate) fn hash(&self) -> u64 {
        self.0.state_hash()
    }

    pub(crate) async fn write(&self, data_dir: &Path, identity: &Identity) -> Result<(), Error> {
        let env = replica::offline_env(replica::wait_for_data_dir(data_dir).await?);
        raft::restore(&env, &self.0, &identity.members).await.map_err(Error::io(data_dir))?;
        store_raft::claim(&env, &identity.cluster_id, identity.member.id).await.map_err(Error::io(data_dir))
    }
}

/// An exclusive lock on a data directory. It keeps a member from starting while the directory is replaced.
#[derive(Debug)]
pub struct DataDirLock {
    _disk: RealDisk,
}

impl DataDirLock {
    /// Locks a data directory, creating it if necessary. Fails with [`Error::DataDirInUse`] if a member is running.
    pub fn acquire(data_dir: &Path) -> Result<DataDirLock, Error> {
        Ok(DataDirLock { _disk: replica::open_data_dir(data_dir)? })
    }
}
