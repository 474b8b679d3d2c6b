//! Round-trip tests for etcd snapshot export and import, and tests of restore.

use std::io::Cursor;

use bytes::Bytes;
use futures::executor::block_on;
use store_api::{AUTH_SETTING, Command, KeyRange, LogIndex, Op, Revision, Setting, StoreLeaseId, Term, Txn};
use store_backup::etcd::{export, import, is_snapshot};
use store_backup::{BackupError, Content};
use store_mvcc::{Mvcc, SnapshotReader};

fn put(key: String, value: String, lease: u64) -> Op {
    Op::Put { key: Bytes::from(key), value: Bytes::from(value), lease: StoreLeaseId(lease) }
}

fn store() -> Mvcc {
    let mut mvcc = Mvcc::new();
    let mut index = 0;
    let mut apply = |command: Command| {
        index += 1;
        mvcc.apply(LogIndex(index), Term(3), &command, None).outcome.expect("applied");
    };
    let txn = |success| Command::Txn(Txn { success, ..Txn::default() });
    apply(Command::LeaseGrant { id: StoreLeaseId(7), ttl_seconds: 600 });
    for i in 0..500 {
        let lease = if i % 10 == 0 { 7 } else { 0 };
        apply(txn(vec![
            put(format!("k{}", i % 90), format!("value {i}"), lease),
            put(format!("j{i}"), "x".repeat(i), 0),
        ]));
    }
    apply(txn(vec![Op::Delete { range: KeyRange::prefix("k1") }]));
    apply(Command::Compact { revision: Revision(300) });
    apply(txn(vec![Op::Delete { range: KeyRange::prefix("k2") }, put("last".into(), String::new(), 0)]));
    mvcc
}

fn file(mvcc: &Mvcc) -> Vec<u8> {
    let mut file = Cursor::new(Vec::new());
    let bytes = block_on(export(&mvcc.view(), &mut file)).expect("written");
    assert_eq!(bytes, file.get_ref().len() as u64);
    file.into_inner()
}

fn check_equal(left: &Content, right: &Content) {
    assert_eq!(left.revision, right.revision);
    assert_eq!(left.kvs, right.kvs);
    assert_eq!(left.leases, right.leases);
}

#[test]
fn export_then_import_round_trips() {
    let mvcc = store();
    let file = file(&mvcc);
    assert!(is_snapshot(&file));
    check_equal(&import(&file, true).expect("valid snapshot"), &Content::from_state(&mvcc));
}

#[test]
fn users_and_roles_round_trip() {
    // Authentication enabled, the user `ann`, the role `app`, and the token signing key.
    let value = Bytes::from_static(b"\x08\x01\x12\x05\x0a\x03ann\x1a\x05\x0a\x03app\x22\x03key");
    let mut mvcc = Mvcc::new();
    for expected in 0..3 {
        let command = Command::Set { name: AUTH_SETTING.to_owned(), expected, value: value.clone() };
        mvcc.apply(LogIndex(expected + 1), Term(1), &command, None).outcome.expect("applied");
    }
    let file = file(&mvcc);
    let value = Bytes::from_static(b"\x08\x01\x12\x07\x0a\x03ann\x22\x00\x1a\x05\x0a\x03app");
    let settings = import(&file, true).expect("valid snapshot").settings;
    assert_eq!(settings, [(AUTH_SETTING.to_owned(), Setting { version: 3, value })]);
}

#[test]
fn restore_bumps_the_revision_and_compacts_history() {
    let before = store();
    let content = Content::from_state(&before);
    let mvcc = content.restore(1000, (LogIndex(1), Term(1))).expect("restore");
    let revision = Revision(before.revision().0 + 1000);
    assert_eq!((mvcc.revision(), mvcc.view().compacted()), (revision, revision));
    assert_eq!(Content::from_state(&mvcc).kvs, content.kvs);
    assert_eq!(mvcc.view().lease_keys(StoreLeaseId(7)), before.view().lease_keys(StoreLeaseId(7)));

    // The restored state round-trips through both the native format and etcd's.
    let again = native_round_trip(&mvcc);
    assert_eq!(again.view().state_hash(), mvcc.view().state_hash());
    check_equal(&import(&file(&mvcc), true).expect("valid snapshot"), &Content::from_state(&mvcc));
}

/// Round-trips a state machine through a native snapshot.
fn native_round_trip(mvcc: &Mvcc) -> Mvcc {
    let mut writer = mvcc.view().snapshot(Bytes::new(), 1000);
    let mut reader = SnapshotReader::new();
    while let Some(frame) = block_on(writer.next()).expect("in memory") {
        reader.push(&frame).expect("valid snapshot");
    }
    reader.finish().expect("valid snapshot").0
}

#[test]
fn any_uncompacted_revision_can_be_restored() {
    let mut mvcc = Mvcc::new();
    let mut seen = Vec::new();
    for index in 1..=60_u64 {
        let change = match index {
            30 => Op::Delete { range: KeyRange::prefix("k1") },
            _ => put(format!("k{}", index % 7), format!("value {index}"), 0),
        };
        let change = Command::Txn(Txn { success: vec![change], ..Txn::default() });
        mvcc.apply(LogIndex(index), Term(1), &change, None).outcome.expect("applied");
        seen.push((mvcc.revision(), Content::from_state(&mvcc).kvs));
    }
    let compact = Command::Compact { revision: Revision(20) };
    mvcc.apply(LogIndex(61), Term(1), &compact, None).outcome.expect("applied");
    let view = native_round_trip(&mvcc).view();
    for (revision, kvs) in seen {
        let historical = block_on(Content::at_revision(&view, revision));
        match historical {
            Ok(historical) => assert_eq!(
                (historical.revision, historical.kvs),
                (mvcc.revision(), kvs),
                "revision {revision}"
            ),
            Err(error) => assert!(revision < Revision(20), "revision {revision}: {error}"),
        }
    }
}

#[test]
fn corrupt_file_is_rejected() {
    let intact = file(&store());
    for at in (0..intact.len()).step_by(5001) {
        let mut damaged = intact.clone();
        damaged[at] ^= 2;
        let result = import(&damaged, true);
        assert!(matches!(result, Err(BackupError::Damaged(_))), "a flipped bit at {at} was not detected");
    }
    let cut = &intact[..intact.len() - 32];
    assert!(import(cut, true).is_err(), "the digest is required");
    assert!(import(cut, false).is_ok(), "a plain database file is accepted");
}
