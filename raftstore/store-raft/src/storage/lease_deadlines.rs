//! The expiry deadlines of store leases, as pure bookkeeping. They are local to the leader lease holder and
//! not replicated. [`crate::store_leases::expiry`] revokes the leases that are due.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use store_api::{StoreLeaseId, Term};
use store_env::BootInstant;
use store_mvcc::StoreLease;

/// Time between two checks beyond which the holder counts as stalled.
const STALL_AFTER: Duration = Duration::from_secs(1);

/// The expiry deadlines of store leases.
///
/// Only the leader lease holder tracks deadlines, and it starts every lease at its full TTL. A leader change
/// therefore extends a store lease and never shortens it.
///
/// Deadlines last for the whole term. A lapse of the leader lease does not reset them, because no other member
/// can have renewed a store lease without starting a new term.
///
/// Time during which the holder was stalled (a paused VM, a starved process, a lost quorum) does not count,
/// because no client could renew a lease then. For example, if a lease is due at second 10 and the holder
/// checks at second 8 and next at second 15, the stall is 7 s minus [`STALL_AFTER`], and the lease is due at
/// second 16.
#[derive(Debug, Default)]
pub(crate) struct LeaseDeadlines {
    /// The highest term in which this member held the leader lease. Revocations from that term may still be
    /// in flight; those from earlier terms are fenced.
    term: Option<Term>,
    due: BTreeMap<StoreLeaseId, BootInstant>,
    /// The time of the last check that this member made as the holder.
    last_check: Option<BootInstant>,
}

impl LeaseDeadlines {
    /// Synchronizes with the current set of `leases` and returns those that have expired. `held` is the term
    /// in which this member holds the leader lease, if it does.
    pub(crate) fn update(
        &mut self,
        held: Option<Term>,
        leases: &[StoreLease],
        now: BootInstant,
    ) -> Vec<StoreLeaseId> {
        if held.is_none() || held < self.term {
            return Vec::new();
        }
        if held > self.term {
            self.term = held;
            self.due.clear();
        }
        let last_check = self.last_check.replace(now);
        if let Some(stall) = last_check.and_then(|last_check| now.since(last_check).checked_sub(STALL_AFTER))
        {
            self.due.values_mut().for_each(|due| *due = due.plus(stall));
        }
        let ids: BTreeSet<StoreLeaseId> = leases.iter().map(|lease| lease.id).collect();
        self.due.retain(|id, _| ids.contains(id));
        for lease in leases {
            self.due.entry(lease.id).or_insert_with(|| due(lease, now));
        }
        self.due.iter().filter(|(_, due)| **due <= now).map(|(id, _)| *id).collect()
    }

    /// Returns the remaining TTL of a lease, or `None` if it is not tracked here in `term`.
    pub(crate) fn left(&self, term: Term, id: StoreLeaseId, now: BootInstant) -> Option<Duration> {
        self.due.get(&id).filter(|_| self.term == Some(term)).map(|due| due.since(now))
    }

    /// Resets a lease to its full TTL and returns whether that succeeded. A lease already reported as expired
    /// is being revoked and cannot be renewed.
    ///
    /// `term` is the term in which this member holds the leader lease. In a new term, tracking starts
    /// immediately, because clients have already waited through an election.
    pub(crate) fn renew(&mut self, term: Term, lease: &StoreLease, now: BootInstant) -> bool {
        if Some(term) > self.term {
            self.update(Some(term), &[], now);
        }
        let expired = self.due.get(&lease.id).is_some_and(|due| Some(*due) <= self.last_check);
        let renewed = self.term == Some(term) && !expired;
        if renewed {
            self.due.insert(lease.id, due(lease, now));
        }
        renewed
    }

    /// Drops the deadline of a lease, so that a new lease with the same ID does not inherit it.
    pub(crate) fn forget(&mut self, id: StoreLeaseId) {
        self.due.remove(&id);
    }
}

fn due(lease: &StoreLease, now: BootInstant) -> BootInstant {
    now.plus(Duration::from_secs(lease.ttl_seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> BootInstant {
        BootInstant::default().plus(Duration::from_secs(seconds))
    }

    fn lease(id: u64, ttl_seconds: u64) -> StoreLease {
        StoreLease { id: StoreLeaseId(id), ttl_seconds }
    }

    /// Checks once per second, starting at `second`, until a lease expires.
    fn first_expiry(
        deadlines: &mut LeaseDeadlines,
        term: Term,
        leases: &[StoreLease],
        second: u64,
    ) -> (u64, Vec<StoreLeaseId>) {
        (second..)
            .map(|second| (second, deadlines.update(Some(term), leases, at(second))))
            .find(|(_, expired)| !expired.is_empty())
            .expect("a lease expires")
    }

    #[test]
    fn new_holder_resets_every_lease_to_its_full_ttl() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10), lease(2, 20)];
        assert_eq!(first_expiry(&mut deadlines, Term(1), &leases, 0), (10, vec![StoreLeaseId(1)]));
        assert_eq!(deadlines.update(None, &leases, at(30)), vec![]);
        assert_eq!(first_expiry(&mut deadlines, Term(3), &leases, 31), (41, vec![StoreLeaseId(1)]));
    }

    #[test]
    fn holder_stall_extends_deadlines() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10)];
        for second in 0..=8 {
            assert_eq!(deadlines.update(Some(Term(1)), &leases, at(second)), vec![]);
        }
        assert_eq!(deadlines.update(Some(Term(1)), &leases, at(15)), vec![]);
        assert_eq!(deadlines.update(Some(Term(1)), &leases, at(16)), vec![StoreLeaseId(1)]);
    }

    #[test]
    fn short_lapses_of_the_leader_lease_do_not_move_deadlines() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10)];
        for second in 0..10 {
            assert_eq!(deadlines.update(Some(Term(1)), &leases, at(second)), vec![]);
            assert_eq!(deadlines.update(None, &leases, at(second).plus(Duration::from_millis(500))), vec![]);
        }
        assert_eq!(deadlines.update(Some(Term(1)), &leases, at(10)), vec![StoreLeaseId(1)]);
        assert_eq!(deadlines.left(Term(2), StoreLeaseId(1), at(10)), None, "deadlines end with the term");
    }

    #[test]
    fn long_lapse_of_the_leader_lease_is_a_stall() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10), lease(2, 10)];
        for second in 0..60 {
            assert_eq!(deadlines.update((second <= 5).then_some(Term(1)), &leases, at(second)), vec![]);
        }
        assert!(deadlines.renew(Term(1), &leases[1], at(60)));
        assert_eq!(first_expiry(&mut deadlines, Term(1), &leases, 60), (64, vec![StoreLeaseId(1)]));
    }

    #[test]
    fn only_the_holder_renews() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10)];
        for second in 0..=9 {
            deadlines.update(Some(Term(1)), &leases, at(second));
        }
        assert!(deadlines.renew(Term(1), &leases[0], at(9)));
        assert!(!deadlines.renew(Term(0), &leases[0], at(9)));
        assert_eq!(first_expiry(&mut deadlines, Term(1), &leases, 10), (19, vec![StoreLeaseId(1)]));
    }

    #[test]
    fn new_holder_renews_before_its_first_check() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10), lease(2, 10)];
        assert!(deadlines.renew(Term(2), &leases[0], at(0)));
        assert_eq!(first_expiry(&mut deadlines, Term(2), &leases, 1), (10, vec![StoreLeaseId(1)]));
        deadlines.update(None, &leases, at(11));
        assert!(!deadlines.renew(Term(2), &leases[0], at(11)), "its revocation may still be committed");
    }

    #[test]
    fn expired_lease_cannot_be_renewed() {
        let mut deadlines = LeaseDeadlines::default();
        let leases = [lease(1, 10), lease(2, 11)];
        assert_eq!(first_expiry(&mut deadlines, Term(1), &leases, 0), (10, vec![StoreLeaseId(1)]));
        assert!(!deadlines.renew(Term(1), &leases[0], at(10)));
        assert!(deadlines.renew(Term(1), &leases[1], at(12)), "not yet reported as expired");
        deadlines.forget(StoreLeaseId(1));
        assert!(deadlines.renew(Term(1), &leases[0], at(11)), "the ID was granted again");
    }
}
