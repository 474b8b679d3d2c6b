//! Tests of the sled history database: persistence, corruption, pruning and a full disk.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::Arc;

use bytes::Bytes;
use store_api::{Command, KeyRange, LogIndex, Op, Range, Revision, StoreLeaseId, Term, Txn};
use store_mvcc::{Archive, ArchiveConfig, History, Mvcc};
use store_sled::{SledConfig, SledHistory};

const ARCHIVE: ArchiveConfig =
    ArchiveConfig { resident_bytes: 100, block_bytes: 2_000, backlog_bytes: u64::MAX };

fn open(root: &Path, generation_bytes: u64) -> Arc<SledHistory> {
    Arc::new(SledHistory::open(root, SledConfig { generation_bytes }).expect("open history"))
}

/// Overwrites one key repeatedly with distinct values.
fn fill(mvcc: &mut Mvcc, revisions: std::ops::Range<u64>) {
    for i in revisions {
        let value = Bytes::from(format!("{i:0200}"));
        let put = Op::Put { key: Bytes::from_static(b"k"), value, lease: StoreLeaseId(0) };
        let command = Command::Txn(Txn { success: vec![put], ..Txn::default() });
        mvcc.apply(LogIndex(i), Term(1), &command, None).outcome.expect("applied");
    }
}

async fn advance(archive: &Archive, mvcc: &Mvcc) {
    while archive.advance(mvcc.view()).await.expect("archive old values") {}
}

async fn archive(history: Arc<SledHistory>) -> Arc<Archive> {
    Arc::new(Archive::open(history, ARCHIVE).await.expect("open history"))
}

async fn check_value(mvcc: &Mvcc, revision: u64) {
    let range = Range { revision: Some(Revision(revision)), ..Range::now(KeyRange::all()) };
    let read = mvcc.view().read(&range).await.expect("a read");
    let expected = format!("{:0200}", revision - 1);
    assert_eq!(read.kvs.first().map(|kv| kv.value.clone()), Some(Bytes::from(expected)));
}

fn databases(root: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = fs::read_dir(root)
        .expect("accessible directory")
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    paths
}

#[tokio::test]
async fn archived_values_survive_a_restart() {
    let dir = tempfile::tempdir().expect("accessible directory");
    let root = dir.path().join("history");
    let first = archive(open(&root, 20_000)).await;
    let mut mvcc = Mvcc::with_archive(first.clone());
    fill(&mut mvcc, 1..500);
    advance(&first, &mvcc).await;
    for revision in [2, 250, 400] {
        check_value(&mvcc, revision).await;
    }
    let moved = first.moved();
    assert!(moved > Revision(400) && databases(&root).len() > 2, "{:?}", databases(&root));
    drop((mvcc, first));

    let history = open(&root, 20_000);
    let again = archive(history.clone()).await;
    assert!(history.disk_bytes() > 0);
    let mut mvcc = Mvcc::with_archive(again.clone());
    fill(&mut mvcc, 1..500);
    advance(&again, &mvcc).await;
    assert_eq!(again.moved(), moved);
    check_value(&mvcc, 250).await;
}

#[tokio::test]
async fn corrupt_block_wipes_the_database() {
    let dir = tempfile::tempdir().expect("accessible directory");
    let root = dir.path().join("history");
    let first = archive(open(&root, 1 << 20)).await;
    let mut mvcc = Mvcc::with_archive(first.clone());
    fill(&mut mvcc, 1..200);
    advance(&first, &mvcc).await;
    drop((mvcc, first));

    let file = root.join("00000001/db");
    let mut bytes = fs::read(&file).expect("sled's file");
    let needle = format!("{:0200}", 100);
    let at = bytes.windows(200).position(|window| window == needle.as_bytes()).expect("an old value");
    bytes[at + 150] ^= 4;
    fs::write(&file, &bytes).expect("written");

    let wiped = archive(open(&root, 1 << 20)).await;
    assert_eq!(wiped.block_count(), 0);
    let mut mvcc = Mvcc::with_archive(wiped.clone());
    fill(&mut mvcc, 1..200);
    advance(&wiped, &mvcc).await;
    check_value(&mvcc, 101).await;
}

#[tokio::test]
async fn pruning_reclaims_disk_space() {
    let dir = tempfile::tempdir().expect("accessible directory");
    let root = dir.path().join("history");
    let history = open(&root, 100_000);
    let archive = archive(history.clone()).await;
    let mut mvcc = Mvcc::with_archive(archive.clone());
    let mut high = 0;
    for round in 0..10 {
        fill(&mut mvcc, 1 + round * 1000..1 + (round + 1) * 1000);
        advance(&archive, &mvcc).await;
        archive.prune_below(Revision((round + 1) * 1000 - 100)).await.expect("prune");
        high = high.max(databases(&root).len());
    }
    assert!(high <= 4, "{high} databases for 100 kB of retained data");
    assert!(history.disk_bytes() < 8 << 20, "{} bytes", history.disk_bytes());
    archive.prune_below(Revision(20_000)).await.expect("prune");
    assert_eq!(databases(&root), Vec::<PathBuf>::new());
}

#[tokio::test]
async fn invalid_database_file_is_wiped() {
    let dir = tempfile::tempdir().expect("accessible directory");
    let root = dir.path().join("history");
    fs::create_dir_all(root.join("00000001")).expect("accessible directory");
    fs::write(root.join("00000001/db"), b"not a database").expect("a file");
    let history = open(&root, 1 << 20);
    assert_eq!(history.blocks().await.expect("readable"), vec![]);
}

/// A small tmpfs that is unmounted on drop. Mounting requires root.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> SmallDisk {
        let dir = tempfile::tempdir().expect("accessible directory");
        let mut mount = process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=16m", "tmpfs"]).arg(dir.path());
        assert!(mount.status().expect("failed to mount tmpfs").success(), "this test needs root");
        SmallDisk(dir)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        process::Command::new("umount").arg("--lazy").arg(self.0.path()).status().ok();
    }
}

#[tokio::test]
async fn full_disk_causes_no_corruption_or_data_loss() {
    if fs::metadata("/proc/self").expect("stat /proc/self").uid() != 0 {
        // Write to stderr directly, because the test harness captures `eprintln!`.
        writeln!(
            io::stderr(),
            "test full_disk_causes_no_corruption_or_data_loss ... skipped (requires root)"
        )
        .ok();
        return;
    }
    let disk = SmallDisk::mount();
    let archive = archive(open(&disk.0.path().join("history"), 1 << 20)).await;
    let mut mvcc = Mvcc::with_archive(archive.clone());
    fill(&mut mvcc, 1..500);
    advance(&archive, &mvcc).await;

    let ballast = disk.0.path().join("ballast");
    fs::write(&ballast, vec![1; 16 << 20]).expect_err("the ballast fills the disk");
    // Write more than the 512 KiB that sled has preallocated.
    fill(&mut mvcc, 500..3500);
    for _ in 0..3 {
        while let Ok(moved) = archive.advance(mvcc.view()).await {
            assert!(moved, "archiving finished although the disk is full");
        }
        archive.scrub(Revision(0)).await;
        assert_eq!(archive.damaged(), None);
    }

    fs::remove_file(ballast).expect("removed");
    advance(&archive, &mvcc).await;
    for revision in [2, 499, 501, 3400] {
        check_value(&mvcc, revision).await;
    }
    assert!(archive.moved() > Revision(3400));
}
