//! Archive tests: reading evicted values, adopting existing history, corruption and rebuilds.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::executor::block_on;
use store_api::{Command, KeyRange, Range, ReadError, Revision, WatchRequest};
use store_mvcc::{
    Archive, ArchiveConfig, BlockMark, History, HistoryError, MemoryHistory, Mvcc, SnapshotReader, WatchHub,
};

use crate::commands::{apply, delete, put, txn};
use crate::snapshots::frames;
use crate::watches::drain;

const CONFIG: ArchiveConfig = ArchiveConfig { resident_bytes: 50, block_bytes: 40, backlog_bytes: u64::MAX };

/// An in-memory history that returns corrupt blocks on demand.
#[derive(Debug, Default)]
struct CorruptibleHistory {
    blocks: MemoryHistory,
    broken: std::sync::atomic::AtomicBool,
}

impl CorruptibleHistory {
    fn corrupt(&self) {
        self.broken.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

#[async_trait]
impl History for CorruptibleHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        self.blocks.blocks().await
    }

    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        self.blocks.append(blocks).await
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        let bytes = self.blocks.read(mark).await?;
        if !self.broken.load(std::sync::atomic::Ordering::Relaxed) {
            return Ok(bytes);
        }
        let mut damaged = bytes.to_vec();
        damaged[60] ^= 1;
        Ok(Bytes::from(damaged))
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.blocks.prune_below(revision).await
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.broken.store(false, std::sync::atomic::Ordering::Relaxed);
        self.blocks.clear().await
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}

fn open(history: Arc<dyn History>) -> Arc<Archive> {
    Arc::new(block_on(Archive::open(history, CONFIG)).expect("open archive"))
}

/// Writes revisions 2 to 61 over seven keys, periodically deleting one of them.
fn fill(mvcc: &mut Mvcc) {
    for i in 0..60 {
        let command = match i % 9 {
            8 => txn(vec![delete("k1"), put("k2", &format!("with a delete {i}"))]),
            _ => txn(vec![put(&format!("k{}", i % 7), &format!("value {i}"))]),
        };
        apply(mvcc, &command).expect("applied");
    }
}

fn advance(archive: &Archive, mvcc: &Mvcc) {
    while block_on(archive.advance(mvcc.view())).expect("archive old values") {}
}

fn at(revision: u64) -> Range {
    Range { revision: Some(Revision(revision)), ..Range::now(KeyRange::all()) }
}

/// Asserts that reads, watches and snapshots match those of a store that keeps its history in memory.
fn check_same(mvcc: &Mvcc, plain: &Mvcc) {
    for revision in 0..=mvcc.revision().0 {
        let read = block_on(mvcc.view().read(&at(revision)));
        assert_eq!(read, plain.view().range(&at(revision)), "at {revision}");
    }
    let watch = |mvcc: &Mvcc| {
        let request = WatchRequest { range: KeyRange::all(), start: Some(mvcc.view().compacted()) };
        drain(&mut WatchHub::new(mvcc.reader()).watch(request).expect("a watch"))
    };
    assert_eq!(watch(mvcc), watch(plain));
    assert_eq!(frames(mvcc, "", 100), frames(plain, "", 100));
}

fn pair(history: Arc<dyn History>) -> (Arc<Archive>, Mvcc, Mvcc) {
    let archive = open(history);
    let (mut mvcc, mut plain) = (Mvcc::with_archive(archive.clone()), Mvcc::new());
    fill(&mut mvcc);
    fill(&mut plain);
    (archive, mvcc, plain)
}

#[test]
fn reads_watches_and_snapshots_see_evicted_values() {
    let (archive, mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    let unavailable = mvcc.view().range(&at(5));
    assert!(matches!(unavailable, Err(ReadError::Unavailable(_))), "{unavailable:?}");
    assert!(mvcc.view().range(&at(60)).is_ok(), "recent revisions stay in memory");
    check_same(&mvcc, &plain);
}

#[test]
fn restored_store_adopts_existing_history() {
    let history = Arc::new(MemoryHistory::default());
    let (archive, mut mvcc, mut plain) = pair(history.clone());
    advance(&archive, &mvcc);
    let snapshot = frames(&mvcc, "", 1000);
    for store in [&mut mvcc, &mut plain] {
        apply(store, &Command::Compact { revision: Revision(30) }).expect("compacted");
    }
    block_on(archive.prune_below(Revision(30))).expect("prune");
    check_same(&mvcc, &plain);

    let again = open(history);
    let mut reader = SnapshotReader::with_archive(again.clone());
    for frame in snapshot {
        reader.push(&frame).expect("valid snapshot");
    }
    let (mut restored, _) = reader.finish().expect("valid snapshot");
    advance(&again, &restored);
    assert!(again.moved() > Revision(30));
    assert!(restored.view().range(&at(40)).is_err(), "the value is evicted again");
    apply(&mut restored, &Command::Compact { revision: Revision(30) }).expect("compacted");
    check_same(&restored, &plain);
}

#[test]
fn incoming_state_is_archived_alongside_the_current_one() {
    let (archive, mut mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    // The leader has the same history and twice as many revisions.
    let mut leader = Mvcc::new();
    fill(&mut leader);
    fill(&mut leader);
    archive.begin_incoming();
    let mut reader = SnapshotReader::with_archive(archive.clone());
    for frame in frames(&leader, "", 100) {
        reader.push(&frame).expect("valid snapshot");
        while block_on(archive.advance_incoming(reader.view())).expect("archive old values") {}
        advance(&archive, &mvcc);
    }
    check_same(&mvcc, &plain);
    let (incoming, _) = reader.finish().expect("valid snapshot");
    for revision in [5, 100] {
        let read = incoming.view().range(&at(revision));
        assert!(matches!(read, Err(ReadError::Unavailable(_))), "{revision} is in memory: {read:?}");
    }
    assert!(archive.is_incoming_intact());
    mvcc.install(incoming);
    check_same(&mvcc, &leader);
    advance(&archive, &mvcc);
    check_same(&mvcc, &leader);

    archive.begin_incoming();
    block_on(archive.advance_incoming(leader.view())).expect("adopt the blocks");
    block_on(archive.begin_rebuild()).expect("cleared");
    assert!(!archive.is_incoming_intact(), "its blocks were cleared");
}

#[test]
fn mismatched_history_is_detected_and_rebuilt() {
    let history = Arc::new(MemoryHistory::default());
    let (archive, mvcc, _) = pair(history.clone());
    advance(&archive, &mvcc);

    let other = open(history);
    let (mut mvcc, mut plain) = (Mvcc::with_archive(other.clone()), Mvcc::new());
    for store in [&mut mvcc, &mut plain] {
        apply(store, &txn(vec![put("other", "past")])).expect("applied");
        fill(store);
    }
    let mismatch = block_on(other.advance(mvcc.view()));
    assert!(matches!(mismatch, Err(HistoryError::Damaged(_))), "{mismatch:?}");
    let missing = block_on(other.begin_rebuild()).expect("cleared");
    assert_eq!(missing, Revision(0), "nothing had been evicted");
    assert!(other.finish_rebuild(missing));
    advance(&other, &mvcc);
    check_same(&mvcc, &plain);
}

#[test]
fn readers_wait_while_corrupt_history_is_rebuilt() {
    let history = Arc::new(CorruptibleHistory::default());
    let (archive, mvcc, plain) = pair(history.clone());
    advance(&archive, &mvcc);
    history.corrupt();
    let view = mvcc.view();
    let range = at(5);
    let mut read = Box::pin(view.read(&range));
    assert_eq!(read.as_mut().now_or_never(), None, "the read blocks");
    assert!(archive.damaged().is_some());

    let missing = block_on(archive.begin_rebuild()).expect("cleared");
    let mut scratch = Mvcc::with_archive(archive.clone());
    assert!(!archive.finish_rebuild(missing), "the history has not been refilled");
    fill(&mut scratch);
    block_on(archive.refill(&scratch.view())).expect("refilled");
    assert!(archive.finish_rebuild(missing));
    assert_eq!(block_on(read), plain.view().range(&range));
    advance(&archive, &mvcc);
    check_same(&mvcc, &plain);
}

#[test]
fn scrub_detects_corrupt_blocks() {
    let history = Arc::new(CorruptibleHistory::default());
    let (archive, mvcc, _) = pair(history.clone());
    advance(&archive, &mvcc);
    let mut after = Revision(0);
    while let Some(last) = block_on(archive.scrub(after)) {
        after = last;
    }
    assert_eq!((after, archive.damaged()), (archive.moved(), None));
    history.corrupt();
    block_on(archive.scrub(Revision(0)));
    assert!(archive.damaged().is_some());
}

#[test]
fn snapshot_pins_the_history_it_needs() {
    let (archive, mut mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    let mut writer = mvcc.view().snapshot(Bytes::new(), 100);
    let early = mvcc.view();
    apply(&mut mvcc, &Command::Compact { revision: Revision(50) }).expect("compacted");
    block_on(archive.prune_below(Revision(50))).expect("prune");
    let mut seen = Vec::new();
    while let Some(frame) = block_on(writer.next()).expect("the history is pinned") {
        seen.push(frame);
    }
    assert_eq!(seen, frames(&plain, "", 100));
    drop(writer);
    block_on(archive.prune_below(Revision(50))).expect("prune");
    let gone = block_on(early.read(&at(20)));
    assert!(matches!(gone, Err(ReadError::Compacted { .. })), "{gone:?}");
}

#[test]
fn replay_evicts_old_values_even_if_the_history_was_pruned_later() {
    let history: Arc<dyn History> = Arc::new(MemoryHistory::default());
    let (archive, mut before, mut plain) = pair(history.clone());
    for _ in 0..2 {
        fill(&mut before);
        fill(&mut plain);
    }
    advance(&archive, &before);
    block_on(archive.prune_below(Revision(150))).expect("prune");

    let config = ArchiveConfig { backlog_bytes: 200, ..CONFIG };
    let archive = Arc::new(block_on(Archive::open(history, config)).expect("open archive"));
    let mut replayed = Mvcc::with_archive(archive.clone());
    for _ in 0..3 {
        fill(&mut replayed);
        if let Some(due) = archive.take_overdue(&replayed.reader()) {
            block_on(archive.catch_up(&replayed.reader(), due)).expect("archive old values");
        }
    }
    assert!(matches!(replayed.view().range(&at(20)), Err(ReadError::Unavailable(_))), "still in memory");
    check_same(&replayed, &plain);
}

#[test]
fn compacted_values_no_longer_count_toward_the_budget() {
    let archive = open(Arc::new(MemoryHistory::default()));
    let mut mvcc = Mvcc::with_archive(archive.clone());
    for _ in 0..100 {
        apply(&mut mvcc, &txn(vec![put("k", "v")])).expect("applied");
        let revision = mvcc.revision();
        apply(&mut mvcc, &Command::Compact { revision }).expect("compacted");
        assert_eq!(block_on(archive.advance(mvcc.view())), Ok(false), "at revision {revision}");
    }
}

#[test]
fn incoming_state_is_archived_only_after_a_rebuild() {
    let (archive, incoming, _) = pair(Arc::new(MemoryHistory::default()));
    let missing = block_on(archive.begin_rebuild()).expect("cleared");
    archive.begin_incoming();
    block_on(archive.advance_incoming(incoming.view())).expect("skipped");
    assert_eq!(archive.block_count(), 0);
    block_on(archive.begin_rebuild()).expect("a second attempt");
    assert!(archive.is_incoming_intact(), "its values are still in memory");
    assert!(archive.finish_rebuild(missing));
    block_on(archive.advance_incoming(incoming.view())).expect("archived");
    assert!(archive.block_count() > 0);
}

#[test]
fn incoming_state_leaves_no_gap_after_a_rebuild() {
    let (archive, mut incoming, _) = pair(Arc::new(MemoryHistory::default()));
    archive.begin_incoming();
    block_on(archive.advance_incoming(incoming.view())).expect("archived");
    assert!(archive.finish_rebuild(block_on(archive.begin_rebuild()).expect("cleared")));
    for _ in 0..100 {
        apply(&mut incoming, &txn(vec![put("k", "v")])).expect("applied");
    }
    block_on(archive.advance_incoming(incoming.view())).expect("skipped");
    assert_eq!(archive.block_count(), 0);
}
