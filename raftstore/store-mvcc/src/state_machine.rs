//! The state machine, which applies committed commands. The counterpart is etcd's `etcdserver/apply`.

use std::sync::Arc;

use bytes::Bytes;
use store_api::{
    Command, CommandOutcome, KeyValue, LogIndex, Op, Revision, Setting, StoreLeaseId, Term, Txn, TxnResult,
    WriteError,
};
use store_probes::{Mutant, Probe};

use crate::archive::Archive;
use crate::fields::Fields;
use crate::lease::StoreLease;
use crate::provenance::{AuthorInterner, Provenance, Written};
use crate::state::{Draft, RevisionRecord, State};
use crate::txn::TxnPath;
use crate::view::{CurrentState, Reader, View};

/// Why [`Mvcc::from_contents`] rejected a key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContentsError {
    /// The key is empty, or was modified at or after the store's revision.
    #[error("key {:?} is empty or has a future revision", String::from_utf8_lossy(.0))]
    InvalidKey(Bytes),
    /// The key occurs twice.
    #[error("duplicate key {:?}", String::from_utf8_lossy(.0))]
    DuplicateKey(Bytes),
}

/// Maximum TTL of a store lease, as in etcd.
const TTL_SECONDS_MAX: u64 = 9_000_000_000;

/// The outcome and effect of applying one command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The result for the proposer.
    pub outcome: Result<CommandOutcome, WriteError>,
    /// The changes, for the watch hub and for lease expiry tracking.
    pub effect: Effect,
}

/// The changes made by one command. Empty if the command was rejected or changed nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    /// The new revision, if any.
    pub record: Option<RevisionRecord>,
    /// The store lease that was granted or revoked, if any.
    pub lease: Option<LeaseChange>,
}

/// A change to the set of store leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted(StoreLease),
    /// A lease was revoked and its keys were deleted.
    Revoked(StoreLeaseId),
}

/// The state machine, owned by a single writer. Each entry becomes visible to readers atomically, as soon as
/// it is applied.
#[derive(Debug)]
pub struct Mvcc {
    current: Arc<CurrentState>,
    archive: Arc<Archive>,
    interner: AuthorInterner,
}

impl Default for Mvcc {
    fn default() -> Mvcc {
        Mvcc::new()
    }
}

impl Mvcc {
    /// Number of compacted revisions freed per applied command. It outpaces the one revision that a command
    /// creates and costs only microseconds. The owner frees the rest when idle.
    pub const RECLAIM_PER_APPLY: usize = 2;

    /// Creates an empty store at revision 1 that keeps its history in memory.
    pub fn new() -> Mvcc {
        Mvcc::with_archive(Arc::new(Archive::in_memory()))
    }

    /// Creates an empty store at revision 1 that reads evicted values through `archive`.
    pub fn with_archive(archive: Arc<Archive>) -> Mvcc {
        Mvcc::from_state(State::new(), archive)
    }

    pub(crate) fn from_state(state: State, archive: Arc<Archive>) -> Mvcc {
        let current = Arc::new(CurrentState::new(state));
        Mvcc { current, archive, interner: AuthorInterner::default() }
    }

    /// Creates a store at `revision` from another store's live keys, leases and settings, with all earlier
    /// revisions compacted. Fails if they do not form a valid state.
    pub fn from_contents(
        revision: Revision,
        applied: (LogIndex, Term),
        kvs: impl Iterator<Item = KeyValue>,
        leases: impl Iterator<Item = StoreLease>,
        settings: impl Iterator<Item = (String, Setting)>,
    ) -> Result<Mvcc, ContentsError> {
        let mut state = State::new();
        state.applied = applied;
        for (name, setting) in settings {
            state.set(&name, setting);
        }
        for lease in leases {
            state.grant(lease);
        }
        for kv in kvs {
            if kv.key.is_empty() || kv.mod_revision >= revision {
                return Err(ContentsError::InvalidKey(kv.key));
            }
            let known = kv.lease == StoreLeaseId(0) || state.leases.contains_key(&kv.lease);
            // The key's lease was just revoked and the key was about to be deleted. Keep it without a lease.
            let kv = if known { kv } else { KeyValue { lease: StoreLeaseId(0), ..kv } };
            state.attach(&kv.key, kv.lease);
            if !state.insert_base(&Fields::of(&kv)) {
                return Err(ContentsError::DuplicateKey(kv.key));
            }
        }
        state.begin_at(revision);
        Ok(Mvcc::from_state(state, Arc::new(Archive::in_memory())))
    }

    /// Applies the log entry at index `at`, which holds one command. A rejected command advances only the
    /// applied index.
    pub fn apply(&mut self, at: LogIndex, term: Term, command: &Command, fence: Option<Term>) -> Applied {
        self.entry(at, term, |entry| entry.apply(command, fence, Written::default()))
    }

    /// Applies the log entry at index `at`. Everything that `apply` does becomes visible atomically. For an
    /// entry without commands (a no-op or a membership change), `apply` does nothing.
    pub fn entry<T>(&mut self, at: LogIndex, term: Term, apply: impl FnOnce(&mut Entry<'_>) -> T) -> T {
        let interner = &mut self.interner;
        self.current.update(|state| {
            state.applied = (at, term);
            apply(&mut Entry { state, interner, term })
        })
    }

    /// Returns a read handle, which stays valid across [`Mvcc::install`].
    pub fn reader(&self) -> Reader {
        Reader::new(&self.current, &self.archive)
    }

    /// Returns the index and term of the last applied entry.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.current.read(|state| state.applied)
    }

    /// Returns the current revision.
    pub fn revision(&self) -> Revision {
        self.current.read(|state| state.revision)
    }

    /// Returns the [`View::state_hash`] of the current state.
    pub fn state_hash(&self) -> u64 {
        self.current.read(State::hash)
    }

    /// Returns a view of the current state.
    pub fn view(&self) -> View {
        self.current.view(&self.archive)
    }

    /// Returns whether compacted revisions remain to be freed.
    pub fn has_garbage(&self) -> bool {
        self.current.read(|state| state.reclaimable().is_some())
    }

    /// Frees up to `records_max` compacted revisions and returns whether more remain. Every [`Mvcc::apply`]
    /// frees a few, and an idle owner can call this to finish sooner.
    pub fn reclaim(&mut self, records_max: usize) -> bool {
        self.current.update(|state| state.reclaim(records_max))
    }

    /// Replaces the whole state with `restored`, which comes from a [`crate::SnapshotReader`]. Its old values
    /// must be in memory or in this state's archive. Call [`crate::WatchHub::reset`] afterward.
    pub fn install(&mut self, restored: Mvcc) {
        let mut restored = restored.current.read(State::clone);
        // Drop the previous state outside the lock, because freeing it is slow.
        let before = self.current.update(|state| {
            restored.ops = state.ops;
            std::mem::replace(state, restored)
        });
        self.archive.reset();
        drop(before);
    }
}

/// A log entry that is being applied.
#[derive(Debug)]
pub struct Entry<'a> {
    state: &'a mut State,
    interner: &'a mut AuthorInterner,
    term: Term,
}

impl Entry<'_> {
    /// Prefetches the keys of the commands that are about to be applied. This only affects speed.
    pub fn prefetch<'c>(&self, commands: impl Iterator<Item = &'c Command>) {
        self.state.prefetch(commands.filter_map(first_put));
    }

    /// Applies one command of the entry. If it creates a revision, `written` is stored with it. A rejected
    /// command changes nothing.
    pub fn apply(&mut self, command: &Command, fence: Option<Term>, written: Written<'_>) -> Applied {
        let provenance = self.interner.intern(written);
        let mut applier = Applier { state: &mut *self.state, provenance, effect: Effect::default() };
        let outcome = match fence {
            Some(carried) if carried != self.term && !Mutant::FenceIgnored.is_active() => {
                Probe::WriteFenced.hit();
                Err(WriteError::Fenced { carried, current: self.term })
            }
            _ => applier.execute(command),
        };
        let effect = applier.effect;
        self.state.reclaim(Mvcc::RECLAIM_PER_APPLY);
        Applied { outcome, effect }
    }
}

/// Returns the key of a command's first operation if that is a put, which is the common case.
fn first_put(command: &Command) -> Option<&[u8]> {
    match command {
        Command::Txn(Txn { success, .. }) => match success.first()? {
            Op::Put { key, .. } => Some(key),
            _ => None,
        },
        Command::Guarded { command, .. } => first_put(command),
        _ => None,
    }
}

/// The context for applying one command.
struct Applier<'a> {
    state: &'a mut State,
    provenance: Provenance,
    effect: Effect,
}

impl Applier<'_> {
    fn execute(&mut self, command: &Command) -> Result<CommandOutcome, WriteError> {
        match command {
            Command::Txn(txn) => self.txn(txn).map(CommandOutcome::Txn),
            Command::Compact { revision } => self.compact(*revision),
            Command::LeaseGrant { id, ttl_seconds } => {
                self.grant(StoreLease { id: *id, ttl_seconds: *ttl_seconds })
            }
            Command::LeaseRevoke { id } => self.revoke(*id),
            Command::Set { name, expected, value } => self.set(name, *expected, value),
            Command::Guarded { name, version, command } => {
                self.expect_setting(name, *version)?;
                self.execute(command)
            }
        }
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResult, WriteError> {
        txn.validate().map_err(|fault| WriteError::Invalid(fault.to_string()))?;
        let path = TxnPath::choose(self.state, txn);
        self.state.check_path(&path)?;
        // Nothing can fail from here on, so no rollback is needed.
        let mut draft = Draft::new(self.provenance.clone());
        let results = self.state.run(&path, &mut draft);
        self.effect.record = self.state.commit(draft);
        self.state.ops.ranges += txn.compare.len() as u64;
        Ok(TxnResult { succeeded: path.succeeded, revision: self.state.revision, results })
    }

    fn set(&mut self, name: &str, expected: u64, value: &Bytes) -> Result<CommandOutcome, WriteError> {
        self.expect_setting(name, expected)?;
        let version = expected + 1;
        // Copy the value, so that the setting does not keep the whole message buffer alive.
        self.state.set(name, Setting { version, value: Bytes::copy_from_slice(value) });
        Ok(CommandOutcome::Set(version))
    }

    fn expect_setting(&self, name: &str, expected: u64) -> Result<(), WriteError> {
        match self.state.settings.get(name).map_or(0, |setting| setting.version) {
            version if version == expected => Ok(()),
            version => Err(WriteError::SettingChanged { name: name.to_owned(), version }),
        }
    }

    fn compact(&mut self, requested: Revision) -> Result<CommandOutcome, WriteError> {
        let State { compacted, revision: current, .. } = *self.state;
        if requested <= compacted {
            return Err(WriteError::Compacted { requested, compacted });
        }
        if requested > current {
            return Err(WriteError::FutureRevision { requested, current });
        }
        self.state.compact(requested);
        Ok(CommandOutcome::Compacted(requested))
    }

    fn grant(&mut self, lease: StoreLease) -> Result<CommandOutcome, WriteError> {
        if lease.id == StoreLeaseId(0) {
            return Err(WriteError::Invalid("store lease id must not be 0".into()));
        }
        if lease.ttl_seconds == 0 || lease.ttl_seconds > TTL_SECONDS_MAX {
            return Err(WriteError::Invalid(format!(
                "store lease TTL must be between 1 and {TTL_SECONDS_MAX} seconds, got {}",
                lease.ttl_seconds
            )));
        }
        if self.state.leases.contains_key(&lease.id) {
            return Err(WriteError::LeaseExists(lease.id));
        }
        self.state.grant(lease);
        self.effect.lease = Some(LeaseChange::Granted(lease));
        Ok(CommandOutcome::Lease(self.state.revision))
    }

    fn revoke(&mut self, id: StoreLeaseId) -> Result<CommandOutcome, WriteError> {
        let lease = self.state.revoke(id).ok_or(WriteError::LeaseNotFound(id))?;
        let mut draft = Draft::new(self.provenance.clone());
        for key in &lease.keys {
            self.state.delete(key, &mut draft);
        }
        draft.ops.deletes = lease.keys.len() as u64;
        self.effect.record = self.state.commit(draft);
        self.effect.lease = Some(LeaseChange::Revoked(id));
        Ok(CommandOutcome::Lease(self.state.revision))
    }
}
