//! Pure quorum checks: whether a membership change keeps the cluster available (etcd's
//! `--strict-reconfig-check`), and whether a quorum has free disk space.

use std::collections::BTreeSet;

use store_api::MemberId;

/// The reason for rejecting a membership change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Rejection {
    /// The change would remove the last voter.
    NoVoterLeft,
    /// Too few of the current or the resulting voters are reachable.
    QuorumLost(String),
}

/// Checks whether the voter set can safely change from `before` to `after`.
///
/// A change needs a quorum of both sets, and one that cannot complete blocks all later changes. `live` holds
/// the leader and the members that respond to it. `name` formats a member for the error message.
pub(crate) fn check_change(
    before: &BTreeSet<MemberId>,
    after: &BTreeSet<MemberId>,
    live: &BTreeSet<MemberId>,
    name: impl Fn(MemberId) -> String,
) -> Result<(), Rejection> {
    if after.is_empty() {
        return Err(Rejection::NoVoterLeft);
    }
    let sets = [(before, "current", "restart"), (after, "resulting", "first restart or remove")];
    for (voters, which, remedy) in sets {
        let quorum = voters.len() / 2 + 1;
        let reachable = voters.intersection(live).count();
        if reachable < quorum {
            let unreachable: Vec<String> = voters.difference(live).map(|id| name(*id)).collect();
            let unreachable = unreachable.join(", ");
            return Err(Rejection::QuorumLost(format!(
                "only {reachable} of the {which} voters are reachable and a quorum is {quorum}; \
                 {remedy} {unreachable}"
            )));
        }
    }
    Ok(())
}

/// Returns whether the `live` members form a quorum only if members with `full` disks are counted. `voters`
/// is one set, or two during joint consensus.
pub(crate) fn needs_full_disks(
    voters: &[BTreeSet<MemberId>],
    live: &BTreeSet<MemberId>,
    full: &BTreeSet<MemberId>,
) -> bool {
    let are_quorum = |members: &BTreeSet<MemberId>| {
        voters.iter().all(|voters| voters.intersection(members).count() > voters.len() / 2)
    };
    are_quorum(live) && !are_quorum(&(live - full))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[u64]) -> BTreeSet<MemberId> {
        ids.iter().copied().map(MemberId).collect()
    }

    fn name(id: MemberId) -> String {
        format!("m{id}")
    }

    #[track_caller]
    fn check(before: &[u64], after: &[u64], live: &[u64], allowed: bool) {
        let result = check_change(&ids(before), &ids(after), &ids(live), name);
        assert_eq!(result.is_ok(), allowed, "{before:?} to {after:?} with {live:?}: {result:?}");
    }

    #[test]
    fn both_quorums_must_be_reachable() {
        check(&[1, 2, 3], &[1, 2], &[1, 2, 3], true);
        // The failed member can be removed, but neither of the two live ones.
        check(&[1, 2, 3], &[1, 2], &[1, 2], true);
        check(&[1, 2, 3], &[1, 3], &[1, 2], false);
        // Shrinking to one voter and growing back to two.
        check(&[1, 2], &[1], &[1, 2], true);
        check(&[1], &[1, 2], &[1, 2], true);
        check(&[1], &[1, 2], &[1], false);
        // With one of two voters down, adding a third could never commit.
        check(&[1, 2], &[1, 2, 3], &[1, 3], false);
        check(&[1, 2], &[1], &[1], false);
        check(&[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 4], true);
        check(&[1, 2, 3], &[1, 2, 3, 4], &[1, 2], false);
        check(&[1, 2, 3, 4, 5], &[1, 2, 3, 4], &[1, 2, 3], true);
        check(&[1, 2, 3, 4, 5], &[1, 2, 4, 5], &[1, 2, 3], false);
    }

    #[test]
    fn last_voter_cannot_be_removed() {
        assert_eq!(check_change(&ids(&[1]), &ids(&[]), &ids(&[1]), name), Err(Rejection::NoVoterLeft));
    }

    #[test]
    fn write_needs_a_quorum_with_free_space() {
        let needs = |voters: &[&[u64]], live: &[u64], full: &[u64]| {
            let voters: Vec<_> = voters.iter().map(|voters| ids(voters)).collect();
            needs_full_disks(&voters, &ids(live), &ids(full))
        };
        assert!(!needs(&[&[1, 2, 3]], &[1, 2, 3], &[3]));
        assert!(needs(&[&[1, 2, 3]], &[1, 2, 3], &[2, 3]));
        // With one member down, both others are needed. Without a quorum, nothing is written anyway.
        assert!(needs(&[&[1, 2, 3]], &[1, 3], &[3]));
        assert!(!needs(&[&[1, 2, 3]], &[1], &[2, 3]));
        // A learner's disk does not matter. During joint consensus, both sets count.
        assert!(!needs(&[&[1, 2, 3]], &[1, 2, 3, 4], &[4]));
        assert!(needs(&[&[1, 2, 3], &[1, 3]], &[1, 2, 3], &[3]));
    }

    #[test]
    fn rejection_names_unreachable_members() {
        let rejection = check_change(&ids(&[1, 2, 3]), &ids(&[1, 3]), &ids(&[1, 2]), name);
        assert_eq!(
            rejection,
            Err(Rejection::QuorumLost(
                "only 1 of the resulting voters are reachable and a quorum is 2; first restart or remove m3"
                    .to_owned()
            ))
        );
    }
}
