//! Key history queries, and lookup of revisions by time.

use store_api::{Author, EventKind, Key, KeyHistory, KeyVersion, Revision, TimeError, WrittenAt};

use crate::packed::Packed;
use crate::revisions::Record;
use crate::view::View;

/// The result of one step of [`View::revision_at`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// The search found this revision.
    Found(Revision),
    /// This revision and all later ones are too recent. The search continues before it.
    Before(Revision),
}

impl View {
    /// Returns the latest `limit` uncompacted changes of a key, oldest first. A `limit` of 0 means no limit.
    /// Needs no disk access.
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
        // Collect from newest to oldest.
        let mut versions = Vec::new();
        let mut next = live.map(|kv| kv.mod_revision);
        versions.extend(live.map(|kv| put(kv.mod_revision, kv.value.len() as u64)));
        for old in self.state().keys.get(key).into_iter().flat_map(|versions| versions.old_values().rev()) {
            if old.superseded_at < compacted || versions.len() > limit {
                break;
            }
            if next != Some(old.superseded_at) {
                versions.push(self.version(old.superseded_at, EventKind::Delete, 0));
            }
            // A value superseded at exactly the compacted revision is no longer readable.
            if old.mod_revision >= compacted || old.superseded_at > compacted {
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
        let at = record.map_or(WrittenAt::UNKNOWN, |record| record.provenance.at);
        let author = record.map_or_else(Author::default, |record| record.provenance.author());
        KeyVersion { revision, kind, value_bytes, at, author }
    }

    /// Searches backward for the latest revision written at or before `time`. Examines at most `records_max`
    /// revisions below `before`, or from the end if that is `None`.
    ///
    /// Clocks can go backward, so the first match from the end wins. Example: if revisions 2, 3, 4 and 5 were
    /// written at times 10, 20, 15 and 30, then time 17 resolves to revision 4, and time 12 to revision 2.
    pub fn revision_at(
        &self,
        time: WrittenAt,
        before: Option<Revision>,
        records_max: usize,
    ) -> Result<Search, TimeError> {
        let before = before.unwrap_or(self.revision().next());
        let mut last = before;
        let mut scanned = 0;
        for (revision, record) in self.records_before(before).take(records_max) {
            if record.provenance.at != WrittenAt::UNKNOWN && record.provenance.at <= time {
                return Ok(Search::Found(revision));
            }
            last = revision;
            scanned += 1;
        }
        if scanned == records_max {
            return Ok(Search::Before(last));
        }
        // A store that was never compacted was empty before its first revision.
        let first = self.state().records.first().map(|(_, record)| record.provenance.at);
        if self.compacted() == Revision(0) && first != Some(WrittenAt::UNKNOWN) {
            return Ok(Search::Found(Revision::EMPTY));
        }
        let oldest = self.compacted().max(Revision::EMPTY);
        let mut times = self.records_in(oldest..).map(|(_, record)| record.provenance.at);
        let at = times.find(|at| *at != WrittenAt::UNKNOWN).unwrap_or_default();
        Err(TimeError::TooOld { oldest, at })
    }

    /// Returns whether the latest revision has a timestamp.
    pub fn has_timestamps(&self) -> bool {
        self.state().records.last().is_some_and(|record| record.provenance.at != WrittenAt::UNKNOWN)
    }

    /// Returns the readable revisions below `before`, newest first.
    fn records_before(&self, before: Revision) -> impl Iterator<Item = (Revision, &Record)> {
        self.state().records.range(self.compacted()..before).rev()
    }
}
