//! Applying commands.

use std::sync::Arc;

use bytes::Bytes;
use store_api::{
    Command, CommandOutcome, KeyValue, LogIndex, Op, Revision, Setting, StoreLeaseId, Term, Txn, TxnResult,
    WriteError,
};

use crate::archive::Archive;
use crate::origin::{Made, Origins, Written};
use crate::packed::Fields;
use crate::path::Path;
use crate::state::{Draft, RevisionRecord, State, StoreLease};
use crate::view::{Newest, Reader, View};

/// The longest life of a store lease, as etcd has it.
const TTL_SECONDS_MAX: u64 = 9_000_000_000;

/// What applying one command answers and did.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The answer for whoever proposed it.
    pub outcome: Result<CommandOutcome, WriteError>,
    /// What changed, for the watch hub and for the owner of lease expiry.
    pub effect: Effect,
}

/// What one command changed. Empty for refused commands and for those that changed nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effect {
    /// The revision it made, if any.
    pub record: Option<RevisionRecord>,
    /// The compacted revision, if it was raised.
    pub compacted: Option<Revision>,
    /// The store lease that came or went, if any.
    pub lease: Option<LeaseChange>,
}

/// A change of the set of store leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease came into being.
    Granted(StoreLease),
    /// A lease went, and its keys with it.
    Revoked(StoreLeaseId),
}

/// The state machine: one writer owns it. What it applied is visible to readers at once; only a whole
/// entry ever is.
#[derive(Debug)]
pub struct Mvcc {
    newest: Arc<Newest>,
    archive: Arc<Archive>,
    origins: Origins,
}

impl Default for Mvcc {
    fn default() -> Mvcc {
        Mvcc::new()
    }
}

impl Mvcc {
    /// How many compacted revisions each applied command frees: enough to outrun the writer that makes one
    /// revision a command, few enough to cost it microseconds. The owner frees the rest when it has time.
    pub const RECLAIM_PER_APPLY: usize = 2;

    /// The empty store at revision 1, with its past in memory.
    pub fn new() -> Mvcc {
        Mvcc::with_archive(Arc::new(Archive::in_memory()))
    }

    /// The empty store at revision 1, whose old values are found through `archive`.
    pub fn with_archive(archive: Arc<Archive>) -> Mvcc {
        Mvcc::from_state(State::new(), archive)
    }

    pub(crate) fn from_state(state: State, archive: Arc<Archive>) -> Mvcc {
        let newest = Arc::new(Newest::new(state));
        Mvcc { newest, archive, origins: Origins::default() }
    }

    /// A store at `revision` that begins with live keys, store leases and settings of another one, all that
    /// was before compacted. The error says why they cannot be the state of a store.
    pub fn from_contents(
        revision: Revision,
        applied: (LogIndex, Term),
        kvs: impl Iterator<Item = KeyValue>,
        leases: impl Iterator<Item = StoreLease>,
        settings: impl Iterator<Item = (String, Setting)>,
    ) -> Result<Mvcc, String> {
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
                return Err(format!("the key {:?} cannot be", String::from_utf8_lossy(&kv.key)));
            }
            let known = kv.lease == StoreLeaseId(0) || state.leases.contains_key(&kv.lease);
            // A lease that is gone takes its keys with it; those are a moment from that.
            let kv = if known { kv } else { KeyValue { lease: StoreLeaseId(0), ..kv } };
            state.attach(&kv.key, kv.lease);
            if !state.insert_base(&Fields::of(&kv)) {
                return Err("a key is there twice".to_owned());
            }
        }
        state.begin_at(revision);
        Ok(Mvcc::from_state(state, Arc::new(Archive::in_memory())))
    }

    /// Applies the entry `at`, which came in `term` with one command. A refused command changes nothing but
    /// the applied index.
    pub fn apply(&mut self, at: LogIndex, term: Term, command: &Command, fence: Option<Term>) -> Applied {
        self.entry(at, term, |entry| entry.apply(command, fence, Written::default()))
    }

    /// Applies the entry `at`, which came in `term`: readers see all that `apply` does with it at once. It
    /// does nothing for an entry that carries no command: a blank one or a change of membership.
    pub fn entry<T>(&mut self, at: LogIndex, term: Term, apply: impl FnOnce(&mut Entry<'_>) -> T) -> T {
        let origins = &mut self.origins;
        self.newest.change(|state| {
            state.applied = (at, term);
            apply(&mut Entry { state, origins, term })
        })
    }

    /// The door for readers; stays valid over [`Mvcc::install`].
    pub fn reader(&self) -> Reader {
        Reader::new(&self.newest, &self.archive)
    }

    /// The last applied entry.
    pub fn applied(&self) -> (LogIndex, Term) {
        self.newest.look(|state| state.applied)
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        self.newest.look(|state| state.revision)
    }

    /// [`View::state_hash`] of the state as applied.
    pub fn state_hash(&self) -> u64 {
        self.newest.look(State::hash)
    }

    /// The state as applied.
    pub fn view(&self) -> View {
        self.newest.view(&self.archive)
    }

    /// Whether compacted revisions are left to free.
    pub fn has_garbage(&self) -> bool {
        self.newest.look(|state| state.reclaimable().is_some())
    }

    /// Frees at most `records_max` compacted revisions and says whether more are left. Every
    /// [`Mvcc::apply`] frees a few anyway; an idle owner may call this to be done sooner.
    pub fn reclaim(&mut self, records_max: usize) -> bool {
        self.newest.change(|state| state.reclaim(records_max))
    }

    /// Replaces the whole state by `restored` (from a [`crate::SnapshotReader`]), whose old values must be in
    /// memory or in this state's own archive. Call [`crate::WatchHub::reset`] afterwards.
    pub fn install(&mut self, restored: Mvcc) {
        let mut restored = restored.newest.look(State::clone);
        // Dropped outside the lock: all of the state before goes with it.
        let before = self.newest.change(|state| {
            restored.ops = state.ops;
            std::mem::replace(state, restored)
        });
        self.archive.reset();
        drop(before);
    }
}

/// An entry that is being applied.
#[derive(Debug)]
pub struct Entry<'a> {
    state: &'a mut State,
    origins: &'a mut Origins,
    term: Term,
}

impl Entry<'_> {
    /// Says which commands are about to be applied, which then takes less time.
    pub fn prefetch<'c>(&self, commands: impl Iterator<Item = &'c Command>) {
        self.state.prefetch(commands.filter_map(first_put));
    }

    /// Applies a command of this entry, and keeps with the revision, if one is made, when it was written and
    /// by whom. Refused, it changes nothing.
    pub fn apply(&mut self, command: &Command, fence: Option<Term>, written: Written<'_>) -> Applied {
        let made = self.origins.made(written);
        let mut applying = Applying { state: &mut *self.state, made, effect: Effect::default() };
        let outcome = match fence {
            Some(carried) if carried != self.term => Err(WriteError::Fenced { carried, current: self.term }),
            _ => applying.execute(command),
        };
        let effect = applying.effect;
        self.state.reclaim(Mvcc::RECLAIM_PER_APPLY);
        Applied { outcome, effect }
    }
}

/// The key that a command puts, if it is of the usual kind.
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

/// One command on its way into the state.
struct Applying<'a> {
    state: &'a mut State,
    made: Made,
    effect: Effect,
}

impl Applying<'_> {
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
        let path = Path::choose(self.state, txn);
        self.state.admits(&path)?;
        // Nothing is refused from here on, so that nothing need be undone.
        let mut draft = Draft::new(self.made.clone());
        let results = self.state.run(&path, &mut draft);
        self.effect.record = self.state.commit(draft);
        self.state.ops.ranges += txn.compare.len() as u64;
        Ok(TxnResult { succeeded: path.succeeded, revision: self.state.revision, results })
    }

    fn set(&mut self, name: &str, expected: u64, value: &Bytes) -> Result<CommandOutcome, WriteError> {
        self.expect_setting(name, expected)?;
        let version = expected + 1;
        // A copy, lest the setting keep the whole message alive.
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
        self.effect.compacted = Some(requested);
        Ok(CommandOutcome::Compacted(requested))
    }

    fn grant(&mut self, lease: StoreLease) -> Result<CommandOutcome, WriteError> {
        if lease.id == StoreLeaseId(0) {
            return Err(WriteError::Invalid("a store lease needs an id other than 0".into()));
        }
        if lease.ttl_seconds == 0 || lease.ttl_seconds > TTL_SECONDS_MAX {
            return Err(WriteError::Invalid(format!(
                "the time to live of a store lease is 1 to {TTL_SECONDS_MAX} seconds, not {}",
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
        let mut draft = Draft::new(self.made.clone());
        for key in &lease.keys {
            self.state.delete(key, &mut draft);
        }
        draft.ops.deletes = lease.keys.len() as u64;
        self.effect.record = self.state.commit(draft);
        self.effect.lease = Some(LeaseChange::Revoked(id));
        Ok(CommandOutcome::Lease(self.state.revision))
    }
}
