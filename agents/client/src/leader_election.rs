//! Leader election as seen by clients. The holder of the Raft leader lease runs the scheduler and
//! controllers, and every master reports it at `GET /xebec/v1/leader`. This replaces client-go's
//! `tools/leaderelection`.

use cluster_probes::Mutant;
pub use endpoints::leader::{LEADER_PATH, Leader};

pub mod runner;

/// The leader lease, as seen by its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct HeldLease {
    /// The Raft term, which is the fencing token for every write under this lease.
    pub term: u64,
    /// The resourceVersion that caches must reach before they are used for decisions.
    pub since_resource_version: u64,
}

/// Returns the lease under which a master's scheduler and controllers act. `before` is the previous result, `held` the
/// lease if it is valid now, and `leading_term` the term in which the master counts as the Raft leader, if any.
///
/// Their writes are fenced by the term, so they ride out a lapse of the lease for as long as the master leads that term.
pub fn acting_lease(
    before: Option<HeldLease>,
    held: Option<HeldLease>,
    leading_term: Option<u64>,
) -> Option<HeldLease> {
    match (held, before) {
        (Some(held), _) => Some(held),
        (None, _) if Mutant::LapseStopsControllers.is_active() => None,
        (None, Some(before)) if leading_term == Some(before.term) => Some(before),
        (None, _) => None,
    }
}

/// Picks the most recent leader from the masters' responses, preferring the leader's own response within a
/// term. Never returns a leader older than `current`, so an agent cannot go back to a deposed leader.
///
/// Example: with current term 7, the responses (term 6, self) and (term 8, not self) yield the leader of term
/// 8.
pub fn choose(current: Option<&Leader>, responses: &[Leader]) -> Option<Leader> {
    let floor = current.map_or((0, 0), Leader::since);
    responses
        .iter()
        .filter(|response| response.since() >= floor && !response.url.is_empty())
        .filter(|response| {
            !Mutant::LeadersOrderedByTerm.is_active()
                || current.is_none_or(|current| response.term >= current.term)
        })
        .max_by_key(|response| (response.since(), response.is_self))
        .cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, is_self: bool, url: &str) -> Leader {
        Leader {
            holder: url.to_owned(),
            member_id: 1,
            term,
            since_resource_version: "1".to_owned(),
            url: url.to_owned(),
            expires_in_milliseconds: 100,
            is_self,
        }
    }

    fn check(current: Option<u64>, responses: &[(u64, bool, &str)], expected: Option<&str>) {
        let current = current.map(|term| leader(term, true, "current"));
        let responses: Vec<Leader> =
            responses.iter().map(|&(term, is_self, url)| leader(term, is_self, url)).collect();
        let chosen = choose(current.as_ref(), &responses);
        assert_eq!(chosen.map(|leader| leader.url).as_deref(), expected);
    }

    #[test]
    fn controllers_ride_out_a_lapse_only_within_their_term() {
        let lease = |term| Some(HeldLease { term, since_resource_version: 7 });
        assert_eq!(acting_lease(None, None, Some(3)), None, "the previous holder's lease may still run");
        assert_eq!(acting_lease(lease(3), None, Some(3)), lease(3));
        assert_eq!(acting_lease(lease(3), None, None), None);
        assert_eq!(acting_lease(lease(3), None, Some(4)), None);
        assert_eq!(acting_lease(lease(3), lease(4), Some(4)), lease(4));
    }

    #[test]
    fn highest_term_wins_and_term_never_decreases() {
        check(None, &[(3, false, "a"), (4, true, "b")], Some("b"));
        check(Some(7), &[(6, true, "a"), (8, false, "b")], Some("b"));
        check(Some(7), &[(6, true, "a")], None);
        check(Some(7), &[(7, false, "a"), (7, true, "b")], Some("b"));
        check(None, &[], None);
    }

    #[test]
    fn recovered_cluster_is_followed_although_terms_restart() {
        let before = leader(7, true, "lost");
        let after = Leader { since_resource_version: "1000000001".to_owned(), ..leader(1, true, "survivor") };
        assert_eq!(choose(Some(&before), &[before.clone(), after.clone()]), Some(after.clone()));
        assert_eq!(choose(Some(&after), &[before]), None);
    }
}
