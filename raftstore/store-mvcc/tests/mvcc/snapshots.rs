//! Snapshot tests: round trips, truncation and corruption.

use std::iter::{empty, once};

use bytes::Bytes;
use futures::executor::block_on;
use store_api::{Command, KeyValue, LogIndex, Revision, StoreLeaseId, Term};
use store_mvcc::{Mvcc, SnapshotError, SnapshotReader};

use crate::commands::{apply, delete, put, txn};

fn sample() -> Mvcc {
    let mut mvcc = Mvcc::new();
    apply(&mut mvcc, &Command::LeaseGrant { id: StoreLeaseId(3), ttl_seconds: 60 }).expect("grant");
    for i in 0..40 {
        apply(&mut mvcc, &txn(vec![put(&format!("k{}", i % 7), &format!("value {i}"))])).expect("put");
    }
    apply(&mut mvcc, &txn(vec![delete("k1"), put("leased", "x")])).expect("delete");
    apply(&mut mvcc, &Command::Compact { revision: Revision(20) }).expect("compact");
    mvcc
}

/// Returns the frames of a snapshot.
pub(crate) fn frames(mvcc: &Mvcc, extra: &'static str, frame_bytes: usize) -> Vec<Bytes> {
    let mut writer = mvcc.view().snapshot(Bytes::from(extra), frame_bytes);
    let mut frames = Vec::new();
    while let Some(frame) = block_on(writer.next()).expect("the values are readable") {
        frames.push(frame);
    }
    frames
}

fn bytes_of(mvcc: &Mvcc) -> Vec<u8> {
    frames(mvcc, "window", 128).into_iter().flatten().collect()
}

fn read(bytes: &[u8], step: usize) -> Result<(Mvcc, Bytes), SnapshotError> {
    let mut reader = SnapshotReader::new();
    for piece in bytes.chunks(step) {
        reader.push(piece)?;
    }
    reader.finish()
}

#[test]
fn counters_that_could_overflow_are_refused() {
    let is_accepted = |revision: u64, version: u64| {
        let kv = KeyValue {
            key: "k".into(),
            value: "v".into(),
            create_revision: Revision(2),
            mod_revision: Revision(2),
            version,
            lease: StoreLeaseId(0),
        };
        let mvcc =
            Mvcc::from_contents(Revision(revision), (LogIndex(1), Term(1)), once(kv), empty(), empty());
        read(&bytes_of(&mvcc.expect("valid contents")), 100).is_ok()
    };
    let largest = i64::MAX.unsigned_abs();
    assert!(is_accepted(largest, largest));
    assert!(!is_accepted(3, u64::MAX));
    assert!(!is_accepted(largest + 1, 1));
}

#[test]
fn snapshot_restores_from_any_chunk_size() {
    let mvcc = sample();
    let bytes = bytes_of(&mvcc);
    for step in [1, 7, 128, bytes.len()] {
        let (restored, extra) = read(&bytes, step).expect("valid snapshot");
        assert_eq!(extra, "window");
        assert_eq!(restored.view().applied(), mvcc.view().applied());
        assert_eq!(restored.view().state_hash(), mvcc.view().state_hash());
        assert_eq!(bytes_of(&restored), bytes);
    }
}

#[test]
fn values_deleted_at_the_compacted_revision_are_not_in_use_after_a_restore() {
    let mut mvcc = Mvcc::new();
    apply(&mut mvcc, &txn(vec![put("kept", "1"), put("deleted", "large")])).expect("put");
    apply(&mut mvcc, &txn(vec![delete("deleted")])).expect("delete");
    assert_eq!(mvcc.view().used_bytes(), 5 + 12);
    apply(&mut mvcc, &Command::Compact { revision: Revision(3) }).expect("compact");
    let (restored, _) = read(&bytes_of(&mvcc), 128).expect("valid snapshot");
    assert_eq!((mvcc.view().used_bytes(), restored.view().used_bytes()), (5, 5));
}

#[test]
fn empty_store_snapshot_round_trips() {
    let (restored, _) = read(&bytes_of(&Mvcc::new()), 1).expect("valid snapshot");
    assert_eq!(restored.view().revision(), Revision::EMPTY);
}

#[test]
fn any_corruption_or_truncation_is_rejected() {
    let bytes = bytes_of(&sample());
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        assert!(read(&damaged, damaged.len()).is_err(), "a flipped bit at {at} was not detected");
    }
    for len in 0..bytes.len() {
        let cut = read(&bytes[..len], bytes.len()).err();
        assert_eq!(cut, Some(SnapshotError::Incomplete(len as u64)));
    }
}
