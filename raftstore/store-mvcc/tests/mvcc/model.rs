//! The reference model: a list of all writes, scanned from the start for every query. It is slow, simple, and
//! independent of the implementation.

use std::collections::BTreeMap;
use std::sync::Arc;

use store_api::{
    Command, CommandOutcome, Compare, CompareTarget, Comparison, Event, EventKind, Key, KeyRange, KeyValue,
    Op, OpResult, Operand, Range, RangeResult, ReadError, Relation, Revision, StoreLeaseId, Term, Txn,
    TxnResult, Value, WriteError,
};

#[derive(Clone)]
struct Write {
    revision: u64,
    key: Key,
    /// `None` is a delete.
    value: Option<Value>,
    lease: u64,
}

#[derive(Clone)]
pub(crate) struct Model {
    writes: Vec<Write>,
    pub(crate) revision: u64,
    pub(crate) compacted: u64,
    leases: BTreeMap<u64, u64>,
    settings: BTreeMap<String, u64>,
}

impl Model {
    pub(crate) fn new() -> Model {
        Model {
            writes: Vec::new(),
            revision: 1,
            compacted: 0,
            leases: BTreeMap::new(),
            settings: BTreeMap::new(),
        }
    }

    /// Returns a key as of `revision`.
    fn key_at(&self, key: &[u8], revision: u64) -> Option<Arc<KeyValue>> {
        let mut found: Option<KeyValue> = None;
        for write in self.writes.iter().filter(|write| write.key == key && write.revision <= revision) {
            found = write.value.as_ref().map(|value| KeyValue {
                key: write.key.clone(),
                value: value.clone(),
                create_revision: found.as_ref().map_or(Revision(write.revision), |kv| kv.create_revision),
                mod_revision: Revision(write.revision),
                version: found.as_ref().map_or(0, |kv| kv.version) + 1,
                lease: StoreLeaseId(write.lease),
            });
        }
        found.map(Arc::new)
    }

    fn range_at(&self, range: &KeyRange, revision: u64) -> Vec<Arc<KeyValue>> {
        let mut keys: Vec<&Key> = self.writes.iter().map(|write| &write.key).collect();
        keys.sort();
        keys.dedup();
        keys.into_iter()
            .filter(|key| range.contains(key))
            .filter_map(|key| self.key_at(key, revision))
            .collect()
    }

    pub(crate) fn range(&self, range: &Range) -> Result<RangeResult, ReadError> {
        let (compacted, current) = (Revision(self.compacted), Revision(self.revision));
        let at = range.revision.unwrap_or(current);
        if at < compacted {
            return Err(ReadError::Compacted { requested: at, compacted });
        }
        if at > current {
            return Err(ReadError::FutureRevision { requested: at, current });
        }
        let all = self.range_at(&range.range, at.0);
        let count = all.len() as u64;
        let limit = if range.limit == 0 { count } else { range.limit.min(count) };
        let kvs = if range.count_only { Vec::new() } else { all[..limit as usize].to_vec() };
        Ok(RangeResult { more: !range.count_only && limit < count, kvs, count, revision: current })
    }

    pub(crate) fn apply(
        &mut self,
        term: Term,
        command: &Command,
        fence: Option<Term>,
    ) -> Result<CommandOutcome, WriteError> {
        if let Some(carried) = fence
            && carried != term
        {
            return Err(WriteError::Fenced { carried, current: term });
        }
        match command {
            Command::Txn(txn) => self.txn(txn).map(CommandOutcome::Txn),
            Command::Compact { revision } => {
                if revision.0 <= self.compacted {
                    return Err(WriteError::Compacted {
                        requested: *revision,
                        compacted: Revision(self.compacted),
                    });
                }
                if revision.0 > self.revision {
                    return Err(WriteError::FutureRevision {
                        requested: *revision,
                        current: Revision(self.revision),
                    });
                }
                self.compacted = revision.0;
                Ok(CommandOutcome::Compacted(*revision))
            }
            Command::LeaseGrant { id, ttl_seconds } => {
                if self.leases.contains_key(&id.0) {
                    return Err(WriteError::LeaseExists(*id));
                }
                self.leases.insert(id.0, *ttl_seconds);
                Ok(CommandOutcome::Lease(Revision(self.revision)))
            }
            Command::LeaseRevoke { id } => {
                if self.leases.remove(&id.0).is_none() {
                    return Err(WriteError::LeaseNotFound(*id));
                }
                let attached = self.range_at(&KeyRange::all(), self.revision);
                let attached: Vec<_> = attached.into_iter().filter(|kv| kv.lease == *id).collect();
                for kv in &attached {
                    self.write(kv.key.clone(), None, 0);
                }
                self.revision += u64::from(!attached.is_empty());
                Ok(CommandOutcome::Lease(Revision(self.revision)))
            }
            Command::Set { name, expected, .. } => {
                self.expect_setting(name, *expected)?;
                self.settings.insert(name.clone(), expected + 1);
                Ok(CommandOutcome::Set(expected + 1))
            }
            Command::Guarded { name, version, command } => {
                self.expect_setting(name, *version)?;
                self.apply(term, command, None)
            }
        }
    }

    fn expect_setting(&self, name: &str, expected: u64) -> Result<(), WriteError> {
        let version = self.settings.get(name).copied().unwrap_or(0);
        if version == expected {
            return Ok(());
        }
        Err(WriteError::SettingChanged { name: name.to_owned(), version })
    }

    fn write(&mut self, key: Key, value: Option<Value>, lease: u64) {
        self.writes.push(Write { revision: self.revision + 1, key, value, lease });
    }

    fn txn(&mut self, txn: &Txn) -> Result<TxnResult, WriteError> {
        for paths in [&txn.success, &txn.failure] {
            for path in all_paths(paths) {
                for (i, op) in path.iter().enumerate() {
                    let (Op::Put { key, .. } | Op::Update { key, .. }) = op else { continue };
                    let again = path.iter().enumerate().any(|(j, other)| match other {
                        Op::Put { key: other, .. } | Op::Update { key: other, .. } => j != i && other == key,
                        Op::Delete { range } => range.contains(key),
                        _ => false,
                    });
                    if again {
                        return Err(WriteError::Invalid("twice".into()));
                    }
                }
            }
        }
        let (now, before) = (self.revision, self.writes.len());
        let original = self.clone();
        let done = self.branch(txn, &original, before);
        match done {
            Ok((succeeded, results)) => {
                self.revision = now + u64::from(self.writes.len() > before);
                Ok(TxnResult { succeeded, revision: Revision(self.revision), results })
            }
            Err(error) => {
                self.writes.truncate(before);
                Err(error)
            }
        }
    }

    /// Executes a transaction whose compares are evaluated against `original`. Stops at the first error.
    fn branch(
        &mut self,
        txn: &Txn,
        original: &Model,
        before: usize,
    ) -> Result<(bool, Vec<OpResult>), WriteError> {
        let now = self.revision;
        let succeeded = txn.compare.iter().all(|compare| original.holds(compare));
        let mut results = Vec::new();
        for op in if succeeded { &txn.success } else { &txn.failure } {
            results.push(match op {
                Op::Put { key, value, lease } => self.put(key, value.clone(), lease.0)?,
                Op::Update { key, value, lease } => {
                    let Some(old) = original.key_at(key, now) else { return Err(WriteError::KeyNotFound) };
                    let value = value.clone().unwrap_or_else(|| old.value.clone());
                    // A lease that is kept is known to exist.
                    let kept = lease.is_none().then_some(old.lease.0);
                    self.put(key, value, kept.unwrap_or_else(|| lease.expect("the lease is set").0))?
                }
                Op::Delete { range } => {
                    let prev = self.range_at(range, now + 1);
                    for kv in &prev {
                        self.write(kv.key.clone(), None, 0);
                    }
                    OpResult::Delete { prev }
                }
                Op::Get { range, limit } => {
                    let range = Range { limit: *limit, ..Range::now(range.clone()) };
                    OpResult::Get(self.read(&range, before)?)
                }
                Op::Read(range) => OpResult::Get(self.read(range, before)?),
                Op::Txn(inner) => {
                    let (succeeded, results) = self.branch(inner, original, before)?;
                    OpResult::Txn { succeeded, results }
                }
            });
        }
        Ok((succeeded, results))
    }

    fn put(&mut self, key: &Key, value: Value, lease: u64) -> Result<OpResult, WriteError> {
        if lease != 0 && !self.leases.contains_key(&lease) {
            return Err(WriteError::LeaseNotFound(StoreLeaseId(lease)));
        }
        let next = self.revision + 1;
        let prev = self.key_at(key, next);
        self.write(key.clone(), Some(value), lease);
        Ok(OpResult::Put { kv: self.key_at(key, next).expect("just written"), prev })
    }

    /// Executes a read in a transaction that started after `before` writes.
    fn read(&self, range: &Range, before: usize) -> Result<RangeResult, WriteError> {
        let (now, changed) = (self.revision, u64::from(self.writes.len() > before));
        let result = match range.revision {
            Some(_) => self.range(range),
            // The read also sees the transaction's earlier writes.
            None => {
                Model { revision: now + 1, ..self.clone() }.range(&Range { revision: None, ..range.clone() })
            }
        };
        match result {
            Ok(result) => Ok(RangeResult { revision: Revision(now + changed), ..result }),
            Err(ReadError::Compacted { requested, compacted }) => {
                Err(WriteError::Compacted { requested, compacted })
            }
            Err(ReadError::FutureRevision { requested, current }) => {
                Err(WriteError::FutureRevision { requested, current })
            }
            Err(other) => Err(WriteError::Stopped(other.to_string())),
        }
    }

    fn holds(&self, compare: &Compare) -> bool {
        let kv = self.key_at(&compare.key, self.revision);
        match &compare.target {
            CompareTarget::ModRevisionIs(r) => kv.map_or(0, |kv| kv.mod_revision.0) == r.0,
            CompareTarget::CreateRevisionIs(r) => kv.map_or(0, |kv| kv.create_revision.0) == r.0,
            CompareTarget::VersionIs(v) => kv.map_or(0, |kv| kv.version) == *v,
            CompareTarget::ValueIs(value) => kv.is_some_and(|kv| kv.value == *value),
            CompareTarget::Exists => kv.is_some(),
            CompareTarget::Relation(Relation { range, is, operand }) => {
                let range = range.clone().unwrap_or_else(|| KeyRange::key(compare.key.clone()));
                let kvs = self.range_at(&range, self.revision);
                let holds = |kv: Option<&KeyValue>| {
                    let (left, right) = match operand {
                        Operand::Version(n) => (kv.map_or(0, |kv| kv.version), *n),
                        Operand::CreateRevision(n) => (kv.map_or(0, |kv| kv.create_revision.0), *n),
                        Operand::ModRevision(n) => (kv.map_or(0, |kv| kv.mod_revision.0), *n),
                        Operand::Lease(n) => (kv.map_or(0, |kv| kv.lease.0), *n),
                        Operand::Value(value) => {
                            return kv.is_some_and(|kv| match is {
                                Comparison::Equal => kv.value == *value,
                                Comparison::NotEqual => kv.value != *value,
                                Comparison::Greater => kv.value > *value,
                                Comparison::Less => kv.value < *value,
                            });
                        }
                    };
                    let left = left as i64;
                    match is {
                        Comparison::Equal => left == right,
                        Comparison::NotEqual => left != right,
                        Comparison::Greater => left > right,
                        Comparison::Less => left < right,
                    }
                };
                if kvs.is_empty() { holds(None) } else { kvs.iter().all(|kv| holds(Some(kv))) }
            }
        }
    }

    /// Returns the events that a watch on `range` must deliver from revision `first` on.
    pub(crate) fn events(&self, range: &KeyRange, first: u64) -> Vec<(Revision, Vec<Event>)> {
        let mut by_revision: BTreeMap<Revision, Vec<Event>> = BTreeMap::new();
        for write in self.writes.iter().filter(|w| w.revision >= first && range.contains(&w.key)) {
            let revision = Revision(write.revision);
            let tombstone = KeyValue {
                key: write.key.clone(),
                value: Value::new(),
                create_revision: Revision(0),
                mod_revision: revision,
                version: 0,
                lease: StoreLeaseId(0),
            };
            let after = self.key_at(&write.key, write.revision);
            by_revision.entry(revision).or_default().push(Event {
                kind: if after.is_some() { EventKind::Put } else { EventKind::Delete },
                kv: after.unwrap_or_else(|| Arc::new(tombstone)),
                prev: self.key_at(&write.key, write.revision - 1),
            });
        }
        by_revision.into_iter().collect()
    }
}

/// Returns the operations on every possible path through the nested transactions.
fn all_paths(ops: &[Op]) -> Vec<Vec<&Op>> {
    let mut paths = vec![Vec::new()];
    for op in ops {
        let continued = match op {
            Op::Txn(inner) => [all_paths(&inner.success), all_paths(&inner.failure)].concat(),
            op => vec![vec![op]],
        };
        paths = paths
            .iter()
            .flat_map(|path: &Vec<&Op>| continued.iter().map(|more| [path.clone(), more.clone()].concat()))
            .collect();
    }
    paths
}
