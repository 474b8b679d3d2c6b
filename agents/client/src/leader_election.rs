//! Leader election as seen by clients. The holder of the Raft leader lease runs the scheduler and
//! controllers, and every master reports it at `GET /xebec/v1/leader`. This replaces client-go's
//! `tools/leaderelection`.

pub use endpoints::leader::{LEADER_PATH, Leader};

pub mod runner;

/// The leader lease, as seen by its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldLease {
    /// The Raft term, which is the fencing token for every write under this lease.
    pub term: u64,
    /// The resourceVersion that caches must reach before they are used for decisions.
    pub since_resource_version: u64,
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
