//! WAL recovery tests against real files: torn writes, corruption, and missing segments.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use store_api::{LogIndex, Member, MemberId, Term};
use store_env::real::{RealDisk, RealEnv};
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use store_log::{Log, LogConfig, LogEntry, LogPosition, OpenError, ReadError, Recovered, Vote, WriteError};

type TestResult = Result<(), Box<dyn std::error::Error>>;

/// A network without peers.
#[derive(Clone, Debug)]
struct NoPeers;

impl PeerNet for NoPeers {
    async fn call(&self, _: &Member, _: PeerMethod, _: Bytes, _: Duration) -> Result<Bytes, PeerCallError> {
        Err(PeerCallError::Unreachable("no peers".to_owned()))
    }

    fn serve(&self, _: Arc<dyn PeerService>) {}
}

type TestLog = Log<RealEnv<NoPeers>>;

/// Small segments, no cache, and no idle watermark during a test.
fn config() -> LogConfig {
    LogConfig {
        segment_bytes: 32 * 1024,
        first_segment_bytes: 32 * 1024,
        cache_bytes_max: 0,
        watermark_delay: Duration::from_secs(3600),
        ..LogConfig::default()
    }
}

async fn open_with(dir: &Path, config: LogConfig) -> Result<(TestLog, Recovered), OpenError> {
    let disk = RealDisk::open(dir).expect("the directory is not locked");
    Log::open(&RealEnv::new(disk, NoPeers), Path::new("log"), config).await
}

async fn open(dir: &Path) -> Result<(TestLog, Recovered), OpenError> {
    open_with(dir, config()).await
}

fn position(index: u64) -> LogPosition {
    LogPosition { term: Term(1 + index / 10), leader: MemberId(2), index: LogIndex(index) }
}

fn entry(index: u64, payload_bytes: usize) -> LogEntry {
    let payload: Vec<u8> = (0..payload_bytes).map(|at| (index as usize + at) as u8 | 1).collect();
    LogEntry { position: position(index), payload: Bytes::from(payload) }
}

/// Appends entries and waits until they are durable.
async fn append(log: &TestLog, entries: Vec<LogEntry>) -> io::Result<()> {
    let (done, outcome) = tokio::sync::oneshot::channel();
    log.append(entries, move |result| drop(done.send(result))).await?;
    outcome.await.map_err(io::Error::other)?
}

async fn read(log: &TestLog, range: std::ops::Range<u64>) -> Result<Vec<LogEntry>, ReadError> {
    log.entries(LogIndex(range.start), LogIndex(range.end), u64::MAX).await
}

/// Reads all files of a WAL, so that a test can modify and restore them.
fn files(dir: &Path) -> io::Result<BTreeMap<PathBuf, Vec<u8>>> {
    fs::read_dir(dir.join("log"))?
        .map(|file| file.and_then(|file| Ok((file.path(), fs::read(file.path())?))))
        .collect()
}

/// Replaces the WAL with `files`. The extent file is cleared, because it describes a later state.
fn restore(dir: &Path, files: &BTreeMap<PathBuf, Vec<u8>>) -> io::Result<()> {
    fs::write(dir.join("log.extent"), [])?;
    fs::remove_dir_all(dir.join("log"))?;
    fs::create_dir_all(dir.join("log"))?;
    files.iter().try_for_each(|(path, bytes)| fs::write(path, bytes))
}

/// Returns the first file that differs between two states, and the byte range of the difference.
fn difference(
    before: &BTreeMap<PathBuf, Vec<u8>>,
    after: &BTreeMap<PathBuf, Vec<u8>>,
) -> (PathBuf, std::ops::Range<usize>) {
    let (path, old, new) = before
        .iter()
        .map(|(path, old)| (path, old, &after[path]))
        .find(|(_, old, new)| old != new)
        .expect("something was written");
    let differs = |at: &usize| old[*at] != new[*at];
    let start = (0..old.len()).find(differs).expect("the files differ");
    let end = (0..old.len()).rfind(differs).expect("the files differ") + 1;
    (path.clone(), start..end)
}

#[tokio::test]
async fn completed_writes_survive_reopening() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, fresh) = open(dir.path()).await?;
    assert_eq!(fresh, Recovered { state: Default::default(), torn_tail: None });
    let vote = Vote { term: Term(7), voted_for: Some(MemberId(3)), committed: true };
    append(&log, (0..40).map(|index| entry(index, 3000)).collect()).await?;
    log.save_vote(Vote { term: Term(6), ..Vote::default() }).await?;
    log.save_vote(vote).await?;
    log.truncate_after(Some(LogIndex(35))).await?;
    append(&log, vec![entry(36, 10)]).await?;
    log.save_committed(position(30)).await?;
    log.purge(position(4)).await?;
    let state = log.state();
    assert_eq!(state.last, Some(position(36)));
    log.close().await;
    drop(log);

    for _ in 0..3 {
        let (log, recovered) = open(dir.path()).await?;
        assert_eq!(recovered, Recovered { state, torn_tail: None });
        assert_eq!(recovered.state.vote, Some(vote));
        assert_eq!(recovered.state.committed, Some(position(30)));
        let mut expected: Vec<LogEntry> = (5..36).map(|index| entry(index, 3000)).collect();
        expected.push(entry(36, 10));
        assert_eq!(read(&log, 5..100).await?, expected);
        assert_eq!(log.entries(LogIndex(6), LogIndex(20), 6000).await?, expected[1..3]);
        assert_eq!(log.entries(LogIndex(6), LogIndex(20), 1).await?, expected[1..2]);
        assert!(matches!(read(&log, 4..6).await, Err(ReadError::Purged(LogIndex(4)))));
        log.close().await;
    }
    Ok(())
}

#[tokio::test]
async fn torn_batch_is_truncated_at_the_last_valid_frame() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    append(&log, vec![entry(0, 100), entry(1, 300)]).await?;
    let before = files(dir.path())?;
    append(&log, vec![entry(2, 700), entry(3, 1), entry(4, 1200)]).await?;
    let after = files(dir.path())?;
    log.close().await;
    drop(log);
    let (path, batch) = difference(&before, &after);

    let mut recovered_counts = Vec::new();
    let sectors: Vec<usize> = (batch.start / 512..batch.end.div_ceil(512)).collect();
    for written in 0..1_u32 << sectors.len() {
        let mut torn = before.clone();
        let file = torn.get_mut(&path).expect("the segment exists");
        for (_, sector) in sectors.iter().enumerate().filter(|(bit, _)| written & (1 << bit) != 0) {
            file[sector * 512..][..512].copy_from_slice(&after[&path][sector * 512..][..512]);
        }
        restore(dir.path(), &torn)?;

        let (log, _) = open(dir.path()).await?;
        let entries = read(&log, 0..10).await?;
        let expected: Vec<LogEntry> =
            [entry(0, 100), entry(1, 300), entry(2, 700), entry(3, 1), entry(4, 1200)].into();
        assert!(expected.starts_with(&entries) && entries.len() >= 2, "sectors {written:b}");
        recovered_counts.push(entries.len());

        // Discarded frames must not reappear, even if a new write ends exactly where one of them starts.
        let next = entries.len() as u64;
        append(&log, vec![entry(next, 50)]).await?;
        log.close().await;
        drop(log);
        let (log, again) = open(dir.path()).await?;
        assert_eq!(again.torn_tail, None);
        assert_eq!(again.state.last, Some(position(next)));
        log.close().await;
    }
    assert_eq!((recovered_counts.first(), recovered_counts.last()), (Some(&2), Some(&5)));
    Ok(())
}

/// No later write records the last one as durable, but it was acknowledged.
#[tokio::test]
async fn corruption_of_the_last_write_is_not_a_torn_tail() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    let before = files(dir.path())?;
    let zeros = LogEntry { position: position(0), payload: [vec![0; 1500], vec![1; 4]].concat().into() };
    append(&log, vec![zeros]).await?;
    let after = files(dir.path())?;
    log.close().await;
    drop(log);
    let (path, last) = difference(&before, &after);
    for at in (last.start..last.start + 32).chain(last.step_by(100)) {
        let mut damaged = after.clone();
        damaged.get_mut(&path).expect("the segment exists")[at] ^= 0x04;
        restore(dir.path(), &damaged)?;
        assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })), "byte {at}");
    }
    Ok(())
}

#[tokio::test]
async fn corruption_below_the_watermark_fails_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    append(&log, vec![entry(0, 100), entry(1, 300)]).await?;
    let before = files(dir.path())?;
    append(&log, vec![entry(2, 100)]).await?;
    let after = files(dir.path())?;
    log.close().await; // Closing writes a watermark that covers every entry.
    drop(log);
    let intact = files(dir.path())?;
    let (path, last) = difference(&before, &after);

    for at in (4096..last.end).step_by(16) {
        let mut damaged = intact.clone();
        let byte = &mut damaged.get_mut(&path).expect("the segment exists")[at];
        *byte ^= 0x40;
        restore(dir.path(), &damaged)?;
        match open(dir.path()).await {
            Err(OpenError::Corrupt { file, offset, .. }) => {
                assert!(path.ends_with(&file) && offset <= at as u64, "{}, {offset}", file.display());
            }
            Ok((log, recovered)) => {
                // The padding between frames is not checksummed.
                assert_eq!(recovered.torn_tail, None, "{at}");
                assert_eq!(read(&log, 0..10).await?, [entry(0, 100), entry(1, 300), entry(2, 100)]);
                log.close().await;
            }
            Err(other) => return Err(other.into()),
        }
    }
    Ok(())
}

#[tokio::test]
async fn missing_or_truncated_segment_fails_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    for index in 0..40 {
        append(&log, vec![entry(index, 3000)]).await?;
    }
    log.close().await;
    drop(log);
    let intact = files(dir.path())?;
    let segments: Vec<&PathBuf> =
        intact.keys().filter(|path| path.extension().is_some_and(|e| e == "seg")).collect();
    assert!(segments.len() > 3);
    let (last, earlier) = segments.split_last().expect("at least one segment");

    for gone in earlier {
        let mut damaged = intact.clone();
        damaged.remove(*gone);
        restore(dir.path(), &damaged)?;
        assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })), "{}", gone.display());
    }
    for short in segments.clone() {
        let mut damaged = intact.clone();
        damaged.get_mut(short).expect("the segment exists").truncate(5000);
        restore(dir.path(), &damaged)?;
        assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })), "{}", short.display());
    }
    let mut later = intact.clone();
    let header = later.get_mut(*last).expect("the segment exists");
    header[8] = 9;
    let crc = crc32c::crc32c(&header[..40]);
    header[40..44].copy_from_slice(&crc.to_le_bytes());
    restore(dir.path(), &later)?;
    assert!(matches!(open(dir.path()).await, Err(OpenError::Format { found: 9, known: 1, .. })));
    Ok(())
}

#[tokio::test]
async fn missing_newest_segment_or_directory_fails_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    append(&log, (0..40).map(|index| entry(index, 3000)).collect()).await?;
    log.close().await;
    drop(log);
    let is_segment = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "seg");
    fs::remove_file(files(dir.path())?.into_keys().rfind(is_segment).expect("a segment"))?;
    assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })));
    fs::remove_dir_all(dir.path().join("log"))?;
    for attempt in 0..2 {
        assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })), "attempt {attempt}");
    }
    Ok(())
}

#[tokio::test]
async fn segment_from_an_earlier_run_fails_recovery() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut copies = Vec::new();
    for index in 0..2 {
        let (log, _) = open(dir.path()).await?;
        append(&log, vec![entry(index, 100)]).await?;
        log.close().await;
        copies.push(files(dir.path())?);
    }
    copies[0].iter().try_for_each(|(path, bytes)| fs::write(path, bytes))?;
    assert!(matches!(open(dir.path()).await, Err(OpenError::Corrupt { .. })));
    Ok(())
}

/// A crash during a rotation leaves the log ahead of the extent file.
#[tokio::test]
async fn outdated_or_invalid_extent_never_rejects_an_intact_log() -> TestResult {
    let dir = tempfile::tempdir()?;
    let path = dir.path().join("log.extent");
    let (log, _) = open(dir.path()).await?;
    let outdated = fs::read(&path)?;
    append(&log, (0..40).map(|index| entry(index, 3000)).collect()).await?;
    log.close().await;
    drop(log);
    for extent in [outdated, Vec::new(), vec![0xff; 20], vec![0; 20]] {
        fs::write(&path, extent)?;
        let (log, recovered) = open(dir.path()).await?;
        assert_eq!(recovered.state.last, Some(position(39)));
        log.close().await;
    }
    Ok(())
}

#[tokio::test]
async fn scrub_finds_a_corrupt_sealed_segment_and_purge_removes_it() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    for index in 0..40 {
        append(&log, vec![entry(index, 3000)]).await?;
    }
    assert!(log.scrub(Duration::ZERO).await.is_none());
    let mut files = files(dir.path())?.into_iter();
    let (path, mut bytes) =
        files.find(|(path, _)| path.ends_with("0000000000000002.seg")).expect("there is a second segment");
    bytes[5000] ^= 1;
    fs::write(&path, bytes)?;

    let damaged = log.scrub(Duration::ZERO).await.expect("the scrub finds the corruption");
    let is_expected_location = |file: &Path, offset| path.ends_with(file) && (4096..=5000).contains(&offset);
    let error = &damaged.error;
    assert!(
        matches!(error, ReadError::Corrupt { file, offset } if is_expected_location(file, *offset)),
        "{error}"
    );
    log.purge(position(damaged.last.0)).await?;
    // Segments are removed after the purge has returned.
    while log.scrub(Duration::ZERO).await.is_some() {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    log.close().await;
    drop(log);
    let (log, recovered) = open(dir.path()).await?;
    assert_eq!((recovered.state.last, recovered.torn_tail), (Some(position(39)), None));
    log.close().await;
    Ok(())
}

#[tokio::test]
async fn purged_segments_are_removed() -> TestResult {
    let dir = tempfile::tempdir()?;
    let mut index: u64 = 0;
    for round in 0..6 {
        let (log, recovered) = open(dir.path()).await?;
        assert_eq!(recovered.torn_tail, None, "round {round}");
        assert_eq!(recovered.state.last, index.checked_sub(1).map(position));
        for _ in 0..30 {
            append(&log, vec![entry(index, 1500 + index as usize % 7 * 100)]).await?;
            index += 1;
        }
        let purged = index - 3;
        log.purge(position(purged)).await?;
        assert_eq!(read(&log, purged + 1..index + 1).await?.len() as u64, index - purged - 1);
        log.close().await;
        drop(log);
        let names: Vec<PathBuf> = files(dir.path())?.into_keys().collect();
        let count =
            |extension| names.iter().filter(|path| path.extension().is_some_and(|e| e == extension)).count();
        assert!(count("seg") <= 2, "{names:?}");
        assert!(count("spare") <= config().spare_segments, "{names:?}");
    }
    Ok(())
}

#[tokio::test]
async fn preallocation_is_cut_short_when_the_writer_catches_up() -> TestResult {
    let dir = tempfile::tempdir()?;
    let config = LogConfig { segment_bytes: 32 << 20, ..config() };
    let (log, _) = open_with(dir.path(), config.clone()).await?;
    for index in 0..40 {
        append(&log, vec![entry(index, if index == 30 { 2 << 20 } else { 100_000 })]).await?;
    }
    log.close().await;
    drop(log);
    let lengths: Vec<usize> = files(dir.path())?
        .into_iter()
        .filter(|(path, _)| path.extension().is_some_and(|extension| extension == "seg"))
        .map(|(_, bytes)| bytes.len())
        .collect();
    assert!(lengths.len() > 2 && lengths[1..].iter().any(|length| *length < 32 << 20), "{lengths:?}");
    let (log, recovered) = open_with(dir.path(), config.clone()).await?;
    assert_eq!(recovered.torn_tail, None);
    assert_eq!(read(&log, 0..40).await?.len(), 40);
    log.close().await;
    Ok(())
}

#[tokio::test]
async fn invalid_appends_are_rejected_without_effect() -> TestResult {
    let dir = tempfile::tempdir()?;
    let (log, _) = open(dir.path()).await?;
    append(&log, vec![entry(5, 10)]).await?;
    let gap = log.append(vec![entry(7, 10)], |_| {}).await;
    assert_eq!(gap, Err(WriteError::Gap { found: LogIndex(7), last: Some(LogIndex(5)) }));
    let large = log.append(vec![entry(6, 32 * 1024)], |_| {}).await;
    assert!(matches!(large, Err(WriteError::TooLarge { .. })));
    let largest = usize::try_from(log.payload_bytes_max())?;
    append(&log, vec![entry(6, largest), entry(7, largest)]).await?;
    assert_eq!(read(&log, 5..9).await?, [entry(5, 10), entry(6, largest), entry(7, largest)]);
    log.close().await;
    assert_eq!(log.save_vote(Vote::default()).await, Err(WriteError::Closed));
    Ok(())
}
