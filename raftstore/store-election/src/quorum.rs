//! Quorums of voter sets.

use std::collections::BTreeSet;

use store_api::MemberId;
use store_probes::Mutant;

/// One set of voters, or several during joint consensus. A quorum is a majority of each.
pub type Voters = [BTreeSet<MemberId>];

/// Returns the voter sets with which a cluster of `members` starts. Their only quorum is all members, because
/// an empty member cannot tell whether it is new or has lost its data.
///
/// The first leader replaces them by the last set, in the entry that names the incarnations.
pub fn founding_voters(members: BTreeSet<MemberId>) -> Vec<BTreeSet<MemberId>> {
    let mut sets: Vec<_> = members.iter().map(|member| BTreeSet::from([*member])).collect();
    sets.push(members);
    sets.dedup();
    sets
}

/// Returns whether the members for which `counts` holds are a quorum.
pub fn is_quorum(voters: &Voters, counts: impl Fn(MemberId) -> bool) -> bool {
    reached_by_quorum(voters, |member| counts(member).then_some(())).is_some()
}

/// Returns the greatest value that every member of some quorum has reached, if a quorum has a value at all.
pub(crate) fn reached_by_quorum<T: Ord>(voters: &Voters, value: impl Fn(MemberId) -> Option<T>) -> Option<T> {
    let by_majority = |set: &BTreeSet<MemberId>| {
        let mut values: Vec<T> = set.iter().filter_map(|member| value(*member)).collect();
        values.sort_unstable();
        let majority =
            if Mutant::LeaseWithoutQuorum.is_active() { set.len().min(2) } else { set.len() / 2 + 1 };
        values.into_iter().nth_back(majority - 1)
    };
    voters.iter().map(by_majority).min()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quorum_is_a_majority_of_every_set() {
        let set = |ids: &[u64]| ids.iter().copied().map(MemberId).collect::<BTreeSet<_>>();
        let check = |voters: &Voters, ids: &[u64]| is_quorum(voters, |member| ids.contains(&member.0));
        let joint = [set(&[1, 2, 3]), set(&[1, 3, 4])];
        assert!(check(&joint, &[1, 3]) && check(&joint, &[1, 2, 4]) && !check(&joint, &[1, 2]));
        let founding = founding_voters(set(&[1, 2, 3]));
        assert!(check(&founding, &[1, 2, 3]) && !check(&founding, &[1, 2]) && !check(&[], &[1]));
        assert_eq!(founding_voters(set(&[1])), [set(&[1])]);
        assert_eq!(reached_by_quorum(&joint, |member| Some(member.0)), Some(2));
    }
}
