//! Leader-side tracking of writes forwarded by followers.
//!
//! A follower responds to its client only after applying the write locally. The leader therefore sends the
//! new commit index immediately to a follower with a forwarded write outstanding, unless more entries are
//! about to follow. Other followers get it piggybacked on the next entries, which halves the number of
//! messages under sustained load.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use store_api::{LogIndex, MemberId};
use store_env::BootInstant;

/// Time after a forwarded read or write during which a follower is assumed to have active clients.
const CLIENT_ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// The forwarded writes of each follower.
#[derive(Debug, Default)]
pub(crate) struct ForwardedWrites(Mutex<BTreeMap<MemberId, Writes>>);

/// The forwarded writes of one follower.
#[derive(Clone, Copy, Debug, Default)]
struct Writes {
    /// Number of writes in flight. The next commit may include one of them.
    in_flight: u64,
    /// Index of the last completed write. The reply can reach the follower before the commit index does.
    completed: LogIndex,
    /// The highest index that a read has waited for.
    read: LogIndex,
    /// Time of the last request on behalf of a client.
    last_request: Option<BootInstant>,
}

/// Guard that counts a forwarded write as in flight until it is dropped.
pub(crate) struct InFlight<'a> {
    forwarded: &'a ForwardedWrites,
    from: MemberId,
}

impl ForwardedWrites {
    /// Registers a write forwarded by `from`.
    pub(crate) fn register(&self, from: MemberId) -> InFlight<'_> {
        self.0.lock().entry(from).or_default().in_flight += 1;
        InFlight { forwarded: self, from }
    }

    /// Records client activity on a follower.
    pub(crate) fn record_client(&self, of: MemberId, now: BootInstant) {
        self.0.lock().entry(of).or_default().last_request = Some(now);
    }

    /// Records that a read on a follower waits for entry `index`. Returns whether none has waited for it before.
    pub(crate) fn record_read(&self, of: MemberId, index: LogIndex) -> bool {
        let mut all = self.0.lock();
        let writes = all.entry(of).or_default();
        let is_new = index > writes.read;
        writes.read = writes.read.max(index);
        is_new
    }

    /// Returns whether delaying replication to `member` would delay its clients.
    pub(crate) fn has_clients(&self, member: MemberId, now: BootInstant) -> bool {
        let last_request = self.0.lock().get(&member).and_then(|writes| writes.last_request);
        last_request.is_some_and(|last_request| now.since(last_request) < CLIENT_ACTIVITY_WINDOW)
    }

    /// Returns whether `member` is waiting for a commit index beyond `sent_commit`.
    pub(crate) fn awaits(&self, member: MemberId, sent_commit: LogIndex) -> bool {
        self.0
            .lock()
            .get(&member)
            .is_some_and(|writes| writes.in_flight > 0 || writes.completed.max(writes.read) > sent_commit)
    }
}

impl InFlight<'_> {
    /// Records that the write was applied at index `at`.
    pub(crate) fn completed(&self, at: LogIndex) {
        let mut all = self.forwarded.0.lock();
        let writes = all.entry(self.from).or_default();
        writes.completed = writes.completed.max(at);
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.forwarded.0.lock().entry(self.from).or_default().in_flight -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follower_awaits_commit_index_of_its_forwarded_writes() {
        let forwarded = ForwardedWrites::default();
        let (one, other) = (MemberId(1), MemberId(2));
        let (first, second) = (forwarded.register(one), forwarded.register(one));
        assert!(forwarded.awaits(one, LogIndex(9)), "the write may be in any later entry");
        assert!(!forwarded.awaits(other, LogIndex(0)), "this follower forwarded no writes");
        first.completed(LogIndex(10));
        drop(first);
        assert!(forwarded.awaits(one, LogIndex(10)), "the second write is in flight");
        drop(second);
        assert!(forwarded.awaits(one, LogIndex(9)), "the reply overtook the commit index");
        assert!(!forwarded.awaits(one, LogIndex(10)));
    }
}
