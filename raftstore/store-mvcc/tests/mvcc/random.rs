//! Seeded random commands, with every outcome and many reads checked against the model.

use bytes::Bytes;
use futures::executor::block_on;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_api::{
    Command, CommandOutcome, Compare, CompareTarget, Comparison, KeyRange, LogIndex, Op, Operand, Range,
    Relation, Revision, StoreLeaseId, Term, Txn, WatchRequest, WriteError,
};
use store_mvcc::{Mvcc, SnapshotReader, WatchHub};

use crate::model::Model;
use crate::snapshots::frames;
use crate::watches::drain;

const STEPS: u64 = 250;

fn key(rng: &mut SmallRng) -> Bytes {
    let names = ["a", "a/1", "a/2", "a/21", "a\u{7f}", "b", "b/1", "c"];
    Bytes::from(names[rng.random_range(0..names.len())])
}

fn key_range(rng: &mut SmallRng) -> KeyRange {
    match rng.random_range(0..5) {
        0 => KeyRange::all(),
        1 => KeyRange::prefix(key(rng)),
        2 => KeyRange { start: key(rng), end: Some(key(rng)) },
        _ => KeyRange::key(key(rng)),
    }
}

fn op(rng: &mut SmallRng, revision: u64, depth: usize) -> Op {
    match rng.random_range(0..9) {
        0 => Op::Delete { range: key_range(rng) },
        1 => Op::Get { range: key_range(rng), limit: rng.random_range(0..3) },
        2 => Op::Update {
            key: key(rng),
            value: rng.random_bool(0.5).then(|| Bytes::from("updated")),
            lease: rng.random_bool(0.5).then(|| StoreLeaseId(rng.random_range(0..4))),
        },
        3 => Op::Read(Range {
            range: key_range(rng),
            revision: rng.random_bool(0.5).then(|| Revision(revision.saturating_sub(rng.random_range(0..3)))),
            limit: rng.random_range(0..3),
            count_only: rng.random_bool(0.2),
        }),
        4 if depth > 0 => Op::Txn(Box::new(txn(rng, revision, depth - 1))),
        _ => {
            let value = Bytes::from(rng.random_range(0..4_u32).to_string());
            let lease = if rng.random_bool(0.3) { rng.random_range(1..4) } else { 0 };
            Op::Put { key: key(rng), value, lease: StoreLeaseId(lease) }
        }
    }
}

fn ops(rng: &mut SmallRng, max: usize, revision: u64, depth: usize) -> Vec<Op> {
    (0..rng.random_range(0..=max)).map(|_| op(rng, revision, depth)).collect()
}

fn relation(rng: &mut SmallRng, revision: u64) -> Relation {
    let number = rng.random_range(0..revision + 1) as i64;
    let small = rng.random_range(-1..4);
    Relation {
        range: rng.random_bool(0.5).then(|| key_range(rng)),
        is: [Comparison::Equal, Comparison::Greater, Comparison::Less, Comparison::NotEqual]
            [rng.random_range(0..4)],
        operand: match rng.random_range(0..5) {
            0 => Operand::Version(small),
            1 => Operand::CreateRevision(number),
            2 => Operand::ModRevision(number),
            3 => Operand::Lease(small),
            _ => Operand::Value(Bytes::from(small.to_string())),
        },
    }
}

fn txn(rng: &mut SmallRng, revision: u64, depth: usize) -> Txn {
    let compare = (0..rng.random_range(0..2))
        .map(|_| Compare {
            key: key(rng),
            target: match rng.random_range(0..8) {
                0 => CompareTarget::ModRevisionIs(Revision(rng.random_range(0..revision + 1))),
                1 => CompareTarget::CreateRevisionIs(Revision(0)),
                2 => CompareTarget::VersionIs(rng.random_range(0..3)),
                3 => CompareTarget::ValueIs(Bytes::from("1")),
                4 => CompareTarget::Exists,
                _ => CompareTarget::Relation(relation(rng, revision)),
            },
        })
        .collect();
    Txn { compare, success: ops(rng, 3, revision, depth), failure: ops(rng, 2, revision, depth) }
}

fn command(rng: &mut SmallRng, revision: u64) -> Command {
    match rng.random_range(0..20) {
        0 => Command::Compact { revision: Revision(rng.random_range(0..revision + 2)) },
        1 | 2 => Command::LeaseGrant { id: StoreLeaseId(rng.random_range(1..4)), ttl_seconds: 5 },
        3 => Command::LeaseRevoke { id: StoreLeaseId(rng.random_range(1..4)) },
        4 => {
            let (name, expected) = (setting(rng), rng.random_range(0..4));
            Command::Set { name, expected, value: Bytes::from("s") }
        }
        5 => {
            let (name, version) = (setting(rng), rng.random_range(0..4));
            Command::Guarded { name, version, command: Box::new(Command::Txn(txn(rng, revision, 1))) }
        }
        _ => Command::Txn(txn(rng, revision, 2)),
    }
}

fn setting(rng: &mut SmallRng) -> String {
    ["one", "two"][rng.random_range(0..2)].to_owned()
}

fn check_reads(mvcc: &Mvcc, model: &Model, rng: &mut SmallRng) {
    let range = Range {
        range: key_range(rng),
        revision: rng.random_bool(0.8).then(|| Revision(rng.random_range(0..model.revision + 2))),
        limit: rng.random_range(0..4),
        count_only: rng.random_bool(0.1),
    };
    assert_eq!(mvcc.view().range(&range), model.range(&range), "{range:?}");
    let mut page = model.range(&range);
    if let (Ok(page), 1..) = (&mut page, range.limit) {
        page.count = page.count.min(range.limit + 1);
    }
    assert_eq!(block_on(mvcc.view().read_page(&range)), page, "{range:?}");
}

/// Asserts that a watch delivers every uncompacted revision as the model predicts.
fn check_history(mvcc: &Mvcc, model: &Model, range: KeyRange) {
    let first = Revision(model.compacted);
    let hub = WatchHub::new(mvcc.reader());
    let mut watch =
        hub.watch(WatchRequest { range: range.clone(), start: Some(first) }).expect("not compacted");
    let expected = model.events(&range, first.0);
    let seen: Vec<_> = drain(&mut watch);
    assert_eq!(seen, expected, "{range:?} from {first}");
}

#[test]
fn random_history_matches_the_model() {
    for seed in 0..20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut mvcc, mut model) = (Mvcc::new(), Model::new());
        for step in 1..=STEPS {
            let command = command(&mut rng, model.revision);
            let fence = match rng.random_range(0..10) {
                0 => Some(Term(6)),
                1 => Some(Term(7)),
                _ => None,
            };
            let mut seen = mvcc.apply(LogIndex(step), Term(7), &command, fence).outcome;
            if let Ok(outcome) = &mut seen {
                block_on(mvcc.reader().complete(&command, outcome)).expect("the revisions are readable");
            }
            let expected = model.apply(Term(7), &command, fence);
            match (&seen, &expected) {
                (Err(WriteError::Invalid(_)), Err(WriteError::Invalid(_))) => {}
                _ => assert_eq!(seen, expected, "seed {seed}, step {step}: {command:?}"),
            }
            // A read-only transaction gives the same result without a log entry.
            if let (Command::Txn(txn), Ok(CommandOutcome::Txn(applied))) = (&command, &seen)
                && txn.is_read_only()
            {
                let read = block_on(mvcc.view().read_txn(txn));
                assert_eq!(read.as_ref(), Ok(applied), "seed {seed}, step {step}: {command:?}");
            }
            check_reads(&mvcc, &model, &mut rng);
            if step % 50 == 0 {
                check_history(&mvcc, &model, key_range(&mut rng));
                let mut reader = SnapshotReader::new();
                for frame in frames(&mvcc, "", 64) {
                    reader.push(&frame).expect("valid snapshot");
                }
                let (restored, _) = reader.finish().expect("valid snapshot");
                assert_eq!(restored.view().state_hash(), mvcc.view().state_hash());
                check_history(&restored, &model, KeyRange::all());
                check_reads(&restored, &model, &mut rng);
                mvcc.install(restored);
            }
        }
    }
}

#[test]
fn reclaim_timing_does_not_affect_the_state() {
    let mut rng = SmallRng::seed_from_u64(1);
    let (mut eager, mut lazy) = (Mvcc::new(), Mvcc::new());
    for step in 1..=STEPS {
        let command = command(&mut rng, eager.view().revision().0);
        let outcomes =
            [&mut eager, &mut lazy].map(|mvcc| mvcc.apply(LogIndex(step), Term(1), &command, None));
        assert_eq!(outcomes[0], outcomes[1]);
        eager.reclaim(usize::MAX);
    }
    assert_eq!(eager.view().state_hash(), lazy.view().state_hash());
    let bytes = |mvcc: &Mvcc| frames(mvcc, "extra", 100);
    assert_eq!(bytes(&eager), bytes(&lazy));
}
