//! The writes of other members that are led here.
//!
//! A member answers its client once it has applied the write itself. So one that writes through this one is told at
//! once what is committed, by a message of its own, unless entries are about to follow. All others hear it with the
//! next entries, which halves the messages while writes follow each other.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use store_api::{LogIndex, MemberId};
use store_env::BootInstant;

use crate::node::lock;

/// For so long after a client has read or written through a member, another one is expected to.
const CLIENTS_STAY: Duration = Duration::from_secs(1);

/// Who waits for what.
#[derive(Debug, Default)]
pub(crate) struct Forwarded(Mutex<BTreeMap<MemberId, Writes>>);

/// The writes of one member.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// How many are not answered yet: the next commit may be theirs.
    open: u64,
    /// The last entry that had one which was answered. The answer may overtake the news of the commit.
    answered: LogIndex,
    /// When it last asked for anything in the name of a client.
    asked: Option<BootInstant>,
}

/// A write that came from another member, until it is answered or given up.
pub(crate) struct Open<'a> {
    forwarded: &'a Forwarded,
    from: MemberId,
}

impl Forwarded {
    /// A write came from a member.
    pub(crate) fn open(&self, from: MemberId) -> Open<'_> {
        lock(&self.0).entry(from).or_default().open += 1;
        Open { forwarded: self, from }
    }

    /// A client reads or writes through a member.
    pub(crate) fn note_client(&self, of: MemberId, now: BootInstant) {
        lock(&self.0).entry(of).or_default().asked = Some(now);
    }

    /// Whether clients would wait if entries came late to a member.
    pub(crate) fn has_clients(&self, member: MemberId, now: BootInstant) -> bool {
        let asked = lock(&self.0).get(&member).and_then(|writes| writes.asked);
        asked.is_some_and(|asked| now.since(asked) < CLIENTS_STAY)
    }

    /// Whether a member, which was told that everything up to `told` is committed, waits for more.
    pub(crate) fn awaits(&self, member: MemberId, told: LogIndex) -> bool {
        lock(&self.0).get(&member).is_some_and(|writes| writes.open > 0 || writes.answered > told)
    }
}

impl Open<'_> {
    /// It was applied here with the entry `at`, and its member is told so.
    pub(crate) fn answered(&self, at: LogIndex) {
        let mut all = lock(&self.forwarded.0);
        let writes = all.entry(self.from).or_default();
        writes.answered = writes.answered.max(at);
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        lock(&self.forwarded.0).entry(self.from).or_default().open -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_waits_until_it_is_told_what_its_writes_came_to() {
        let forwarded = Forwarded::default();
        let (one, other) = (MemberId(1), MemberId(2));
        let (first, second) = (forwarded.open(one), forwarded.open(one));
        assert!(forwarded.awaits(one, LogIndex(9)), "it may be in any entry that comes");
        assert!(!forwarded.awaits(other, LogIndex(0)), "it wrote nothing");
        first.answered(LogIndex(10));
        drop(first);
        assert!(forwarded.awaits(one, LogIndex(10)), "the second is open");
        drop(second);
        assert!(forwarded.awaits(one, LogIndex(9)), "the answer was faster than the news");
        assert!(!forwarded.awaits(one, LogIndex(10)));
    }
}
