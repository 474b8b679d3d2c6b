//! Looking back: what became of a key, and which revision a time means.

use store_api::{Author, EventKind, Key, KeyHistory, KeyVersion, Revision, TimeError, WrittenAt};

use crate::old::Record;
use crate::packed::Packed;
use crate::view::View;

/// A search for the revision of a time, as far as it came.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// This is it.
    Found(Revision),
    /// All from this one on are too young, and none of those before was looked at.
    Before(Revision),
}

impl View {
    /// What became of a key, oldest first, as far as it is not compacted: the newest `limit` changes; 0 is
    /// no limit. Touches no disk.
    pub fn key_history(&self, key: &Key, limit: usize) -> KeyHistory {
        let compacted = self.compacted();
        let mut history = KeyHistory {
            oldest: compacted.max(Revision::EMPTY),
            revision: self.revision(),
            ..KeyHistory::default()
        };
        let limit = if limit == 0 { usize::MAX } else { limit };
        let live = self.state().get(key).map(Packed::fields);
        let put = |revision, bytes| self.version(revision, EventKind::Put, bytes);
        // From the newest to the oldest.
        let mut versions = Vec::new();
        let mut next = live.map(|kv| kv.mod_revision);
        versions.extend(live.map(|kv| put(kv.mod_revision, kv.value.len() as u64)));
        for old in self.state().keys.get(key).into_iter().flat_map(|versions| versions.past().rev()) {
            if old.ended < compacted || versions.len() > limit {
                break;
            }
            if next != Some(old.ended) {
                versions.push(self.version(old.ended, EventKind::Delete, 0));
            }
            // What ended with the very revision that is the oldest cannot be read any more.
            if old.mod_revision >= compacted || old.ended > compacted {
                versions.push(put(old.mod_revision, old.bytes() - old.key().len() as u64));
            }
            next = Some(old.mod_revision);
        }
        history.more = versions.len() > limit;
        versions.truncate(limit);
        versions.reverse();
        history.versions = versions;
        history
    }

    fn version(&self, revision: Revision, kind: EventKind, value_bytes: u64) -> KeyVersion {
        let record = self.record(revision).filter(|_| revision >= self.compacted());
        let at = record.map_or(WrittenAt::UNKNOWN, |record| record.made.at);
        let author = record.map_or_else(Author::default, |record| record.made.author());
        KeyVersion { revision, kind, value_bytes, at, author }
    }

    /// Looks for the newest revision that was made no later than `time`, among at most `records_max`
    /// revisions before `before`, or before the end.
    ///
    /// Clocks go back at times, so the first that is found counts, from the newest on. Example: of the
    /// revisions 2, 3, 4 and 5, made at 10, 20, 15 and 30, time 17 means 4, and 12 means 2.
    pub fn revision_at(
        &self,
        time: WrittenAt,
        before: Option<Revision>,
        records_max: usize,
    ) -> Result<Search, TimeError> {
        let before = before.unwrap_or(self.revision().next());
        let mut last = before;
        let mut looked = 0;
        for (revision, record) in self.records_before(before).take(records_max) {
            if record.made.at != WrittenAt::UNKNOWN && record.made.at <= time {
                return Ok(Search::Found(revision));
            }
            last = revision;
            looked += 1;
        }
        if looked == records_max {
            return Ok(Search::Before(last));
        }
        // A store of which nothing was ever compacted was empty before its first revision.
        let first = self.state().records.first().map(|(_, record)| record.made.at);
        if self.compacted() == Revision(0) && first != Some(WrittenAt::UNKNOWN) {
            return Ok(Search::Found(Revision::EMPTY));
        }
        let oldest = self.compacted().max(Revision::EMPTY);
        let mut times = self.records_in(oldest..).map(|(_, record)| record.made.at);
        let at = times.find(|at| *at != WrittenAt::UNKNOWN).unwrap_or_default();
        Err(TimeError::TooOld { oldest, at })
    }

    /// Whether the newest revision's time is known: it was made by an entry that told it.
    pub fn has_timestamps(&self) -> bool {
        self.state().records.last().is_some_and(|record| record.made.at != WrittenAt::UNKNOWN)
    }

    /// The revisions before `before` that can be read, newest first.
    fn records_before(&self, before: Revision) -> impl Iterator<Item = (Revision, &Record)> {
        self.state().records.range(self.compacted()..before).rev()
    }
}
