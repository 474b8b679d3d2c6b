//! Tests of individual commands and reads.

use bytes::Bytes;
use store_api::{
    Command, CommandOutcome, KeyRange, LogIndex, Op, Range, Revision, StoreLeaseId, Term, Txn, WriteError,
};
use store_mvcc::Mvcc;

pub(crate) fn put(key: &str, value: &str) -> Op {
    Op::Put {
        key: Bytes::copy_from_slice(key.as_bytes()),
        value: Bytes::copy_from_slice(value.as_bytes()),
        lease: StoreLeaseId(0),
    }
}

pub(crate) fn delete(key: &str) -> Op {
    Op::Delete { range: KeyRange::key(Bytes::copy_from_slice(key.as_bytes())) }
}

pub(crate) fn txn(success: Vec<Op>) -> Command {
    Command::Txn(Txn { success, ..Txn::default() })
}

/// Applies a command as the next entry and returns its outcome.
pub(crate) fn apply(mvcc: &mut Mvcc, command: &Command) -> Result<CommandOutcome, WriteError> {
    let LogIndex(last) = mvcc.view().applied().0;
    mvcc.apply(LogIndex(last + 1), Term(1), command, None).outcome
}

fn check_rejected(success: Vec<Op>) {
    let mut mvcc = Mvcc::new();
    let before = mvcc.view().state_hash();
    let outcome = apply(&mut mvcc, &txn(success));
    assert!(matches!(outcome, Err(WriteError::Invalid(_))), "{outcome:?}");
    assert_eq!(mvcc.view().state_hash(), before);
    assert_eq!(mvcc.view().applied().0, LogIndex(1), "a rejected command advances the applied index");
}

#[test]
fn duplicate_or_empty_key_in_txn_is_rejected() {
    check_rejected(vec![put("k", "1"), put("k", "2")]);
    check_rejected(vec![put("k", "1"), delete("k")]);
    check_rejected(vec![Op::Delete { range: KeyRange::prefix("") }, put("k", "1")]);
    check_rejected(vec![put("", "1")]);
}

#[test]
fn fence_from_another_term_rejects_the_write() {
    let mut mvcc = Mvcc::new();
    let write = txn(vec![put("k", "1")]);
    let rejected = mvcc.apply(LogIndex(1), Term(4), &write, Some(Term(3)));
    assert_eq!(rejected.outcome, Err(WriteError::Fenced { carried: Term(3), current: Term(4) }));
    assert_eq!(rejected.effect.record, None);
    assert!(mvcc.apply(LogIndex(2), Term(4), &write, Some(Term(4))).outcome.is_ok());
}

#[test]
fn view_is_immutable() {
    let mut mvcc = Mvcc::new();
    let reader = mvcc.reader();
    apply(&mut mvcc, &txn(vec![put("k", "1")])).expect("put");
    let view = reader.view();
    apply(&mut mvcc, &txn(vec![put("k", "2")])).expect("put");
    apply(&mut mvcc, &Command::Compact { revision: Revision(3) }).expect("compact");
    assert_eq!(view.get(b"k").expect("the key exists").value, "1");
    assert_eq!(view.revision(), Revision(2));
    assert_eq!(reader.view().get(b"k").expect("the key exists").value, "2");
}

#[test]
fn compaction_frees_overwritten_values() {
    let mut mvcc = Mvcc::new();
    for i in 0..1000 {
        apply(&mut mvcc, &txn(vec![put("k", &format!("{i:04}"))])).expect("put");
    }
    let full = mvcc.view().stored_bytes();
    let revision = mvcc.view().revision();
    apply(&mut mvcc, &Command::Compact { revision }).expect("compact");
    while mvcc.reclaim(100) {}
    // The live value and the `prev` of the compacted revision's event remain.
    assert_eq!((full, mvcc.view().stored_bytes()), (5 * 1000, 5 * 2));
    assert_eq!(mvcc.view().record_count(), 1);
}

#[test]
fn revoking_a_lease_deletes_its_keys_under_one_revision() {
    let mut mvcc = Mvcc::new();
    let id = StoreLeaseId(9);
    let leased = |key: &'static str| Op::Put { key: key.into(), value: "v".into(), lease: id };
    assert_eq!(apply(&mut mvcc, &txn(vec![leased("a")])), Err(WriteError::LeaseNotFound(id)));
    apply(&mut mvcc, &Command::LeaseGrant { id, ttl_seconds: 5 }).expect("grant");
    apply(&mut mvcc, &txn(vec![leased("a"), leased("b"), leased("c")])).expect("put");
    apply(&mut mvcc, &txn(vec![put("b", "detached")])).expect("put");
    assert_eq!(mvcc.view().lease_keys(id), ["a", "c"]);
    assert_eq!(apply(&mut mvcc, &Command::LeaseRevoke { id }), Ok(CommandOutcome::Lease(Revision(4))));
    let left = mvcc.view().range(&Range::now(KeyRange::all())).expect("range").kvs;
    assert_eq!(left.iter().map(|kv| kv.key.clone()).collect::<Vec<_>>(), ["b"]);
    assert_eq!(mvcc.view().leases(), []);
}
