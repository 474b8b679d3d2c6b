//! Transaction evaluation: choosing the branches, checking the operations and executing them. The counterpart
//! is etcd's `etcdserver/txn`.
//!
//! As in etcd, all compares, including nested ones, are evaluated against the state before the outermost
//! transaction. The path through the transaction is therefore known up front, and every error is detected
//! before anything is modified.

use std::cmp::Ordering;

use store_api::{
    Command, CommandOutcome, Compare, CompareTarget, Op, OpResult, Operand, Range, RangeResult, ReadError,
    Relation, Revision, StoreLeaseId, Txn, TxnResult, WriteError,
};

use crate::fields::Fields;
use crate::packed::Packed;
use crate::state::{Draft, State};
use crate::view::{Reader, View};

/// The branches and operations that a transaction will execute.
pub(crate) struct TxnPath<'a> {
    pub(crate) succeeded: bool,
    steps: Vec<Step<'a>>,
}

enum Step<'a> {
    Op(&'a Op),
    Inner(TxnPath<'a>),
}

impl<'a> TxnPath<'a> {
    pub(crate) fn choose(state: &State, txn: &'a Txn) -> TxnPath<'a> {
        let succeeded = txn.compare.iter().all(|compare| holds(state, compare));
        let ops = if succeeded { &txn.success } else { &txn.failure };
        let steps = ops.iter().map(|op| match op {
            Op::Txn(inner) => Step::Inner(TxnPath::choose(state, inner)),
            op => Step::Op(op),
        });
        TxnPath { succeeded, steps: steps.collect() }
    }
}

fn holds(state: &State, compare: &Compare) -> bool {
    let kv = state.get(&compare.key).map(Packed::fields);
    match &compare.target {
        CompareTarget::ModRevisionIs(revision) => kv.map_or(Revision(0), |kv| kv.mod_revision) == *revision,
        CompareTarget::CreateRevisionIs(revision) => {
            kv.map_or(Revision(0), |kv| kv.create_revision) == *revision
        }
        CompareTarget::VersionIs(version) => kv.map_or(0, |kv| kv.version) == *version,
        CompareTarget::ValueIs(value) => kv.is_some_and(|kv| kv.value == *value),
        CompareTarget::Exists => kv.is_some(),
        CompareTarget::Relation(Relation { range: None, is, operand }) => {
            compare_field(kv, operand).is_some_and(|ordering| is.holds(ordering))
        }
        CompareTarget::Relation(Relation { range: Some(range), is, operand }) => {
            let mut kvs = state.live_in(range).peekable();
            if kvs.peek().is_none() {
                return compare_field(None, operand).is_some_and(|ordering| is.holds(ordering));
            }
            kvs.all(|kv| compare_field(Some(kv.fields()), operand).is_some_and(|ordering| is.holds(ordering)))
        }
    }
}

/// Compares a field of `kv` with the operand. Returns `None` for the value of a missing key.
fn compare_field(kv: Option<Fields<'_>>, operand: &Operand) -> Option<Ordering> {
    let number = |property: fn(Fields<'_>) -> u64, than: i64| {
        // etcd compares revisions, versions and lease IDs as signed integers.
        (kv.map_or(0, property) as i64).cmp(&than)
    };
    Some(match operand {
        Operand::Version(than) => number(|kv| kv.version, *than),
        Operand::CreateRevision(than) => number(|kv| kv.create_revision.0, *than),
        Operand::ModRevision(than) => number(|kv| kv.mod_revision.0, *than),
        Operand::Lease(than) => number(|kv| kv.lease.0, *than),
        Operand::Value(than) => kv?.value.cmp(&than[..]),
    })
}

impl State {
    /// Checks that no operation on the path will fail.
    pub(crate) fn check_path(&self, path: &TxnPath<'_>) -> Result<(), WriteError> {
        let known = |lease: StoreLeaseId| {
            if lease == StoreLeaseId(0) || self.leases.contains_key(&lease) {
                return Ok(());
            }
            Err(WriteError::LeaseNotFound(lease))
        };
        for step in &path.steps {
            match step {
                Step::Inner(inner) => self.check_path(inner)?,
                Step::Op(Op::Put { lease, .. }) => known(*lease)?,
                Step::Op(Op::Update { key, lease, .. }) => {
                    if self.get(key).is_none() {
                        return Err(WriteError::KeyNotFound);
                    }
                    known(lease.unwrap_or_default())?;
                }
                Step::Op(Op::Read(Range { revision: Some(revision), .. })) => {
                    self.readable(*revision).map_err(|error| match error {
                        ReadError::Compacted { requested, compacted } => {
                            WriteError::Compacted { requested, compacted }
                        }
                        ReadError::FutureRevision { requested, current } => {
                            WriteError::FutureRevision { requested, current }
                        }
                        ReadError::NoQuorum(reason)
                        | ReadError::Unavailable(reason)
                        | ReadError::Stopped(reason) => WriteError::Stopped(reason),
                    })?;
                }
                Step::Op(Op::Delete { .. } | Op::Get { .. } | Op::Read(_) | Op::Txn(_)) => {}
            }
        }
        Ok(())
    }

    /// Executes a path that has passed [`State::check_path`].
    pub(crate) fn run(&mut self, path: &TxnPath<'_>, draft: &mut Draft) -> Vec<OpResult> {
        let mut results = Vec::with_capacity(path.steps.len());
        for step in &path.steps {
            results.push(match step {
                Step::Op(op) => self.run_op(op, draft),
                Step::Inner(inner) => {
                    OpResult::Txn { succeeded: inner.succeeded, results: self.run(inner, draft) }
                }
            });
        }
        results
    }

    fn run_op(&mut self, op: &Op, draft: &mut Draft) -> OpResult {
        match op {
            Op::Put { key, value, lease } => self.run_put(key, value, *lease, draft),
            Op::Update { key, value, lease } => {
                let present = self.get(key).map(Packed::unpack).expect("invariant: the path was checked");
                let value = value.as_ref().unwrap_or(&present.value);
                self.run_put(key, value, lease.unwrap_or(present.lease), draft)
            }
            Op::Delete { range } => {
                draft.ops.deletes += 1;
                let deleted: Vec<_> = self.live_in(range).map(Packed::unpack).collect();
                for kv in &deleted {
                    self.delete(&kv.key, draft);
                }
                OpResult::Delete { prev: deleted }
            }
            Op::Get { range, limit } => {
                let range = Range { limit: *limit, ..Range::now(range.clone()) };
                OpResult::Get(self.run_read(&range, draft))
            }
            Op::Read(range) => OpResult::Get(self.run_read(range, draft)),
            // Nested transactions are normally separate steps, but evaluating one here is harmless.
            Op::Txn(inner) => {
                let path = TxnPath::choose(self, inner);
                OpResult::Txn { succeeded: path.succeeded, results: self.run(&path, draft) }
            }
        }
    }

    fn run_put(&mut self, key: &[u8], value: &[u8], lease: StoreLeaseId, draft: &mut Draft) -> OpResult {
        draft.ops.puts += 1;
        let before = draft.events.len();
        self.put(key, value, lease, draft);
        let event = &draft.events[before];
        OpResult::Put { kv: event.kv.clone(), prev: event.prev.clone() }
    }

    fn run_read(&self, range: &Range, draft: &mut Draft) -> RangeResult {
        draft.ops.ranges += 1;
        let revision = if draft.events.is_empty() { self.revision } else { self.revision.next() };
        match range.revision {
            None => RangeResult { revision, ..self.range_now(range) },
            // The proposer performs the read after apply: see [`Reader::complete`].
            Some(_) => RangeResult { revision, ..RangeResult::default() },
        }
    }

    /// Checks that `requested` is neither compacted nor in the future.
    pub(crate) fn readable(&self, requested: Revision) -> Result<(), ReadError> {
        if requested < self.compacted {
            return Err(ReadError::Compacted { requested, compacted: self.compacted });
        }
        if requested > self.revision {
            return Err(ReadError::FutureRevision { requested, current: self.revision });
        }
        Ok(())
    }
}

impl Reader {
    /// Fills in the command's reads at old revisions. Apply skips them, because it would have to wait for the
    /// disk on some members and must produce the same result on all.
    pub async fn complete(&self, command: &Command, outcome: &mut CommandOutcome) -> Result<(), ReadError> {
        let mut command = command;
        while let Command::Guarded { command: inner, .. } = command {
            command = inner;
        }
        match (command, outcome) {
            (Command::Txn(txn), CommandOutcome::Txn(result)) => self.view().complete(txn, result).await,
            _ => Ok(()),
        }
    }
}

impl View {
    /// Evaluates a read-only transaction against this view.
    pub async fn read_txn(&self, txn: &Txn) -> Result<TxnResult, ReadError> {
        let mut result = {
            let path = TxnPath::choose(self.state(), txn);
            // Run on a cheap copy of the state, so that any write would be discarded.
            let mut state = self.state().clone();
            let results = state.run(&path, &mut Draft::default());
            TxnResult { succeeded: path.succeeded, revision: self.revision(), results }
        };
        self.complete(txn, &mut result).await?;
        Ok(result)
    }

    async fn complete(&self, txn: &Txn, result: &mut TxnResult) -> Result<(), ReadError> {
        let mut branches = vec![(txn, result.succeeded, &mut result.results)];
        while let Some((txn, succeeded, results)) = branches.pop() {
            let ops = if succeeded { &txn.success } else { &txn.failure };
            for (op, result) in ops.iter().zip(results) {
                match (op, result) {
                    (Op::Read(range), OpResult::Get(read)) if range.revision.is_some() => {
                        *read = RangeResult { revision: read.revision, ..self.read(range).await? };
                    }
                    (Op::Txn(inner), OpResult::Txn { succeeded, results }) => {
                        branches.push((inner, *succeeded, results));
                    }
                    _ => {}
                }
            }
        }
        Ok(())
    }
}
