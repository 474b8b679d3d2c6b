//! Tests of key history, authors and lookup by time.

use bytes::Bytes;
use store_api::{Author, Command, EventKind, KeyHistory, LogIndex, Op, Revision, Term, TimeError, WrittenAt};
use store_mvcc::{Mvcc, Search, SnapshotReader, Written};

use crate::commands::{delete, put, txn};
use crate::snapshots::frames;

fn author(user: &str, request_id: &str) -> Author {
    let (user, request_id) = (user.to_owned(), request_id.to_owned());
    Author { user, verb: "update".into(), field_manager: "tests".into(), request_id }
}

/// Applies a transaction that `user` wrote at `at`.
fn write(mvcc: &mut Mvcc, at: u64, user: &str, success: Vec<Op>) {
    let author = author(user, &format!("request-{at}"));
    let written = Written { at: WrittenAt(at), author: Some(&author) };
    let index = LogIndex(mvcc.applied().0.0 + 1);
    let applied = mvcc.entry(index, Term(1), |entry| entry.apply(&txn(success), None, written));
    applied.outcome.expect("applied");
}

fn compact(mvcc: &mut Mvcc, revision: u64) {
    let index = LogIndex(mvcc.applied().0.0 + 1);
    let command = Command::Compact { revision: Revision(revision) };
    mvcc.apply(index, Term(1), &command, None).outcome.expect("compacted");
}

/// `k` is put at revisions 2 and 4, deleted at 5, and put at 6 and 8. `j` is put at 3 and 7.
fn sample() -> Mvcc {
    let mut mvcc = Mvcc::new();
    write(&mut mvcc, 100, "ann", vec![put("k", "1")]);
    write(&mut mvcc, 200, "bob", vec![put("j", "12")]);
    write(&mut mvcc, 300, "ann", vec![put("k", "123")]);
    write(&mut mvcc, 400, "cat", vec![delete("k")]);
    write(&mut mvcc, 500, "ann", vec![put("k", "1234")]);
    write(&mut mvcc, 600, "bob", vec![put("j", "1")]);
    write(&mut mvcc, 700, "bob", vec![put("k", "12345")]);
    mvcc
}

fn history(mvcc: &Mvcc, limit: usize) -> KeyHistory {
    mvcc.view().key_history(&Bytes::from("k"), limit)
}

/// Formats each version as `revision kind bytes user`.
fn lines(history: &KeyHistory) -> Vec<String> {
    let line = |version: &store_api::KeyVersion| {
        let kind = if version.kind == EventKind::Put { "put" } else { "delete" };
        format!("{} {kind} {} {}", version.revision, version.value_bytes, version.author.user)
    };
    history.versions.iter().map(line).collect()
}

#[test]
fn key_history_records_authors() {
    let mvcc = sample();
    let all = history(&mvcc, 0);
    assert_eq!(lines(&all), ["2 put 1 ann", "4 put 3 ann", "5 delete 0 cat", "6 put 4 ann", "8 put 5 bob"]);
    assert_eq!((all.more, all.oldest, all.revision), (false, Revision(1), Revision(8)));
    assert_eq!(all.versions[2].author, author("cat", "request-400"));
    assert_eq!(all.versions[2].at, WrittenAt(400));
    let some = history(&mvcc, 2);
    assert_eq!(lines(&some), ["6 put 4 ann", "8 put 5 bob"]);
    assert!(some.more);
    assert_eq!(mvcc.view().key_history(&Bytes::from("absent"), 0).versions, []);
}

#[test]
fn compaction_trims_history_but_keeps_the_base_version() {
    let check = |to: u64, expected: &[&str]| {
        let mut mvcc = sample();
        compact(&mut mvcc, to);
        for reclaimed in [false, true] {
            assert_eq!(lines(&history(&mvcc, 0)), expected, "compacted to {to}, reclaimed: {reclaimed}");
            mvcc.reclaim(100);
        }
        assert_eq!(history(&mvcc, 0).oldest, Revision(to));
    };
    // A version older than the compacted revision has no author.
    check(3, &["2 put 1 ", "4 put 3 ann", "5 delete 0 cat", "6 put 4 ann", "8 put 5 bob"]);
    check(4, &["4 put 3 ann", "5 delete 0 cat", "6 put 4 ann", "8 put 5 bob"]);
    check(5, &["5 delete 0 cat", "6 put 4 ann", "8 put 5 bob"]);
    check(7, &["6 put 4 ", "8 put 5 bob"]);
    check(8, &["8 put 5 bob"]);
}

#[test]
fn snapshot_preserves_authors_and_timestamps() {
    let mut mvcc = sample();
    compact(&mut mvcc, 4);
    for frame_bytes in [1, 4096] {
        let mut reader = SnapshotReader::new();
        frames(&mvcc, "", frame_bytes).iter().for_each(|frame| reader.push(frame).expect("valid snapshot"));
        let (restored, _) = reader.finish().expect("valid snapshot");
        assert_eq!(history(&restored, 0), history(&mvcc, 0));
        assert_eq!(restored.view().state_hash(), mvcc.view().state_hash());
    }
}

/// Runs the search one revision at a time.
fn revision_at(mvcc: &Mvcc, time: u64) -> Result<Revision, TimeError> {
    let mut before = None;
    loop {
        match mvcc.view().revision_at(WrittenAt(time), before, 1)? {
            Search::Found(revision) => return Ok(revision),
            Search::Before(next) => before = Some(next),
        }
    }
}

#[test]
fn time_resolves_to_latest_revision_at_or_before_it() {
    let mut mvcc = sample();
    for (time, revision) in [(99, 1), (100, 2), (399, 4), (400, 5), (700, 8), (9999, 8)] {
        assert_eq!(revision_at(&mvcc, time), Ok(Revision(revision)), "at {time}");
    }
    compact(&mut mvcc, 5);
    assert_eq!(revision_at(&mvcc, 400), Ok(Revision(5)));
    let too_old = TimeError::TooOld { oldest: Revision(5), at: WrittenAt(400) };
    assert_eq!(revision_at(&mvcc, 399), Err(too_old));
}

#[test]
fn clock_jump_affects_only_its_own_revisions() {
    let mut mvcc = sample();
    // One leader's clock is a day ahead, and the next leader's is correct.
    write(&mut mvcc, 86_400_000, "dan", vec![put("k", "x")]);
    write(&mut mvcc, 900, "ann", vec![put("k", "y")]);
    for (time, revision) in [(700, 8), (899, 8), (900, 10), (1000, 10)] {
        assert_eq!(revision_at(&mvcc, time), Ok(Revision(revision)), "at {time}");
    }
}

#[test]
fn revisions_without_timestamps_are_skipped() {
    let mut mvcc = Mvcc::new();
    mvcc.apply(LogIndex(1), Term(1), &txn(vec![put("k", "0")]), None).outcome.expect("applied");
    write(&mut mvcc, 100, "ann", vec![put("k", "1")]);
    assert_eq!(revision_at(&mvcc, 100), Ok(Revision(3)));
    let unknown = TimeError::TooOld { oldest: Revision(1), at: WrittenAt(100) };
    assert_eq!(revision_at(&mvcc, 99), Err(unknown));
}
