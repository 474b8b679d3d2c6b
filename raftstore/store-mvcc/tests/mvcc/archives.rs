//! Old values that have left memory: found, compared, lost and put back.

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

const CONFIG: ArchiveConfig = ArchiveConfig { resident_bytes: 50, block_bytes: 40 };

/// Keeps blocks in memory, and gives wrong ones back for the asking.
#[derive(Debug, Default)]
struct Fragile {
    blocks: MemoryHistory,
    broken: std::sync::atomic::AtomicBool,
}

impl Fragile {
    fn break_it(&self) {
        self.broken.store(true, std::sync::atomic::Ordering::Relaxed);
    }
}

#[async_trait]
impl History for Fragile {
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
    Arc::new(block_on(Archive::open(history, CONFIG)).expect("it opens"))
}

/// Revisions 2 to 61 of seven keys, one of them deleted now and then.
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
    while block_on(archive.advance(mvcc.view())).expect("it moves") {}
}

fn at(revision: u64) -> Range {
    Range { revision: Some(Revision(revision)), ..Range::now(KeyRange::all()) }
}

/// The same reads and watches have the same answers as in a store whose past is in memory.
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
fn reads_watches_and_snapshots_find_what_has_left_memory() {
    let (archive, mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    let unavailable = mvcc.view().range(&at(5));
    assert!(matches!(unavailable, Err(ReadError::Unavailable(_))), "{unavailable:?}");
    assert!(mvcc.view().range(&at(60)).is_ok(), "the newest past stays in memory");
    check_same(&mvcc, &plain);
}

#[test]
fn a_restored_store_takes_up_the_history_that_it_finds() {
    let history = Arc::new(MemoryHistory::default());
    let (archive, mut mvcc, mut plain) = pair(history.clone());
    advance(&archive, &mvcc);
    let snapshot = frames(&mvcc, "", 1000);
    for store in [&mut mvcc, &mut plain] {
        apply(store, &Command::Compact { revision: Revision(30) }).expect("compacted");
    }
    block_on(archive.prune_below(Revision(30))).expect("forgotten");
    check_same(&mvcc, &plain);

    let again = open(history);
    let mut reader = SnapshotReader::with_archive(again.clone());
    for frame in snapshot {
        reader.push(&frame).expect("whole");
    }
    let (mut restored, _) = reader.finish().expect("whole");
    advance(&again, &restored);
    assert!(again.moved() > Revision(30));
    assert!(restored.view().range(&at(40)).is_err(), "it has left memory again");
    apply(&mut restored, &Command::Compact { revision: Revision(30) }).expect("compacted");
    check_same(&restored, &plain);
}

#[test]
fn a_state_that_arrives_leaves_memory_while_the_present_one_goes_on() {
    let (archive, mut mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    // It has the same past, and is twice as far.
    let mut leader = Mvcc::new();
    fill(&mut leader);
    fill(&mut leader);
    archive.begin_incoming();
    let mut reader = SnapshotReader::with_archive(archive.clone());
    for frame in frames(&leader, "", 100) {
        reader.push(&frame).expect("whole");
        while block_on(archive.advance_incoming(reader.view())).expect("it moves") {}
        advance(&archive, &mvcc);
    }
    check_same(&mvcc, &plain);
    let (arrived, _) = reader.finish().expect("whole");
    for revision in [5, 100] {
        let read = arrived.view().range(&at(revision));
        assert!(matches!(read, Err(ReadError::Unavailable(_))), "{revision} is in memory: {read:?}");
    }
    assert!(archive.is_incoming_intact());
    mvcc.install(arrived);
    check_same(&mvcc, &leader);
    advance(&archive, &mvcc);
    check_same(&mvcc, &leader);

    archive.begin_incoming();
    block_on(archive.begin_rebuild()).expect("cleared");
    assert!(!archive.is_incoming_intact(), "what it had there is gone");
}

#[test]
fn history_of_another_past_is_noticed_and_replaced() {
    let history = Arc::new(MemoryHistory::default());
    let (archive, mvcc, _) = pair(history.clone());
    advance(&archive, &mvcc);

    let other = open(history);
    let (mut mvcc, mut plain) = (Mvcc::with_archive(other.clone()), Mvcc::new());
    for store in [&mut mvcc, &mut plain] {
        apply(store, &txn(vec![put("other", "past")])).expect("applied");
        fill(store);
    }
    let doubt = block_on(other.advance(mvcc.view()));
    assert!(matches!(doubt, Err(HistoryError::Damaged(_))), "{doubt:?}");
    let missing = block_on(other.begin_rebuild()).expect("cleared");
    assert_eq!(missing, Revision(0), "nothing had left memory");
    assert!(other.finish_rebuild(missing));
    advance(&other, &mvcc);
    check_same(&mvcc, &plain);
}

#[test]
fn readers_wait_while_a_damaged_history_is_built_anew() {
    let history = Arc::new(Fragile::default());
    let (archive, mvcc, plain) = pair(history.clone());
    advance(&archive, &mvcc);
    history.break_it();
    let view = mvcc.view();
    let range = at(5);
    let mut read = Box::pin(view.read(&range));
    assert_eq!(read.as_mut().now_or_never(), None, "it waits");
    assert!(archive.damaged().is_some());

    let missing = block_on(archive.begin_rebuild()).expect("cleared");
    let mut scratch = Mvcc::with_archive(archive.clone());
    assert!(!archive.finish_rebuild(missing), "it is not yet whole");
    fill(&mut scratch);
    block_on(archive.refill(&scratch.view())).expect("refilled");
    assert!(archive.finish_rebuild(missing));
    assert_eq!(block_on(read), plain.view().range(&range));
    advance(&archive, &mvcc);
    check_same(&mvcc, &plain);
}

#[test]
fn a_scrub_finds_damage_before_a_reader_does() {
    let history = Arc::new(Fragile::default());
    let (archive, mvcc, _) = pair(history.clone());
    advance(&archive, &mvcc);
    let mut after = Revision(0);
    while let Some(last) = block_on(archive.scrub(after)) {
        after = last;
    }
    assert_eq!((after, archive.damaged()), (archive.moved(), None));
    history.break_it();
    block_on(archive.scrub(Revision(0)));
    assert!(archive.damaged().is_some());
}

#[test]
fn what_a_snapshot_needs_is_not_forgotten() {
    let (archive, mut mvcc, plain) = pair(Arc::new(MemoryHistory::default()));
    advance(&archive, &mvcc);
    let mut writer = mvcc.view().snapshot(Bytes::new(), 100);
    let early = mvcc.view();
    apply(&mut mvcc, &Command::Compact { revision: Revision(50) }).expect("compacted");
    block_on(archive.prune_below(Revision(50))).expect("asked");
    let mut seen = Vec::new();
    while let Some(frame) = block_on(writer.next()).expect("still there") {
        seen.push(frame);
    }
    assert_eq!(seen, frames(&plain, "", 100));
    drop(writer);
    block_on(archive.prune_below(Revision(50))).expect("asked");
    let gone = block_on(early.read(&at(20)));
    assert!(matches!(gone, Err(ReadError::Compacted { .. })), "{gone:?}");
}
