//! Who holds the leader lease, as masters tell it at `GET /xebec/v1/leader`.

use serde::{Deserialize, Serialize};

pub mod runner;

/// The path every master answers, to anybody.
pub const LEADER_PATH: &str = "/xebec/v1/leader";

/// The answer of one master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Leader {
    /// The name of the member that leads.
    pub holder: String,
    /// The term it leads in.
    pub term: u64,
    /// The resourceVersion that caches must have reached before the holder acts.
    pub since_resource_version: String,
    /// Where its API server is reached.
    pub url: String,
    /// How long the lease goes on, as the answering master sees it; 0 if it only knows who leads.
    pub expires_in_milliseconds: u64,
    /// Whether the answering master is the holder.
    #[serde(rename = "self")]
    pub is_self: bool,
}

impl Leader {
    /// Orders holders by when they began to lead. Terms alone do not: in a cluster that was recovered or
    /// restored they begin anew, while revisions go on past all that were ever given out.
    fn since(&self) -> (u64, u64) {
        (self.since_resource_version.parse().unwrap_or(0), self.term)
    }
}

/// The leader lease as its holder sees it while it holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldLease {
    /// The fence of every write made under it.
    pub term: u64,
    /// Caches must have reached this resourceVersion before anything is decided from them.
    pub since_resource_version: u64,
}

/// Chooses where to go from what masters answered: the latest to lead wins, and within its term the
/// holder's own word. Never one before `current`, so that an agent cannot be drawn back to a deposed
/// holder.
///
/// Example: current term 7; answers (term 6, self), (term 8, not self) give the holder of term 8.
pub fn choose(current: Option<&Leader>, answers: &[Leader]) -> Option<Leader> {
    let floor = current.map_or((0, 0), Leader::since);
    answers
        .iter()
        .filter(|answer| answer.since() >= floor && !answer.url.is_empty())
        .max_by_key(|answer| (answer.since(), answer.is_self))
        .cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leader(term: u64, is_self: bool, url: &str) -> Leader {
        Leader {
            holder: url.to_owned(),
            term,
            since_resource_version: "1".to_owned(),
            url: url.to_owned(),
            expires_in_milliseconds: 100,
            is_self,
        }
    }

    fn check(current: Option<u64>, answers: &[(u64, bool, &str)], expected: Option<&str>) {
        let current = current.map(|term| leader(term, true, "current"));
        let answers: Vec<Leader> =
            answers.iter().map(|&(term, is_self, url)| leader(term, is_self, url)).collect();
        let chosen = choose(current.as_ref(), &answers);
        assert_eq!(chosen.map(|leader| leader.url).as_deref(), expected);
    }

    #[test]
    fn the_highest_term_wins_and_never_a_lower_one() {
        check(None, &[(3, false, "a"), (4, true, "b")], Some("b"));
        check(Some(7), &[(6, true, "a"), (8, false, "b")], Some("b"));
        check(Some(7), &[(6, true, "a")], None);
        check(Some(7), &[(7, false, "a"), (7, true, "b")], Some("b"));
        check(None, &[], None);
    }

    #[test]
    fn a_recovered_cluster_is_followed_though_its_terms_begin_anew() {
        let before = leader(7, true, "lost");
        let after = Leader { since_resource_version: "1000000001".to_owned(), ..leader(1, true, "survivor") };
        assert_eq!(choose(Some(&before), &[before.clone(), after.clone()]), Some(after.clone()));
        assert_eq!(choose(Some(&after), &[before]), None);
    }
}
