//! Checks the models exhaustively for three voters, and that each rule is needed.

use model::{
    Bounds, Outcome, Rule, check_clones, check_endings, check_fence, check_history, check_lease,
    check_pre_votes, check_promises, check_reads, check_restores,
};

/// Some rules matter only after two faults. `make acceptance` does the whole search with that many, which takes minutes.
fn check(search: fn(Bounds) -> Outcome, bounds: Bounds, rules: &[Rule]) {
    let outcome = search(Bounds { faults: 1, ..bounds });
    assert!(outcome.violation.is_none() && outcome.unreached.is_empty(), "{outcome}");
    for rule in rules {
        let fails = |faults| search(Bounds { without: Some(*rule), faults, ..bounds }).violation.is_some();
        assert!((0..=bounds.faults).any(fails), "nothing fails without {rule:?}");
    }
}

#[test]
fn history_is_kept_only_with_every_rule() {
    check(
        check_history,
        Bounds { voters: 3, terms: 3, faults: 1, without: None, time: None },
        &Rule::HISTORY,
    );
}

#[test]
fn reads_are_current_only_with_every_rule() {
    check(check_reads, Bounds { voters: 3, terms: 2, faults: 0, without: None, time: None }, &Rule::READS);
}

#[test]
fn lease_is_exclusive_only_with_every_rule() {
    check(check_lease, Bounds { voters: 3, terms: 2, faults: 2, without: None, time: None }, &Rule::LEASE);
}

#[test]
fn vote_splits_unless_a_rival_goes_first() {
    let bounds = Bounds { voters: 3, terms: 1, faults: 0, without: None, time: None };
    check(check_pre_votes, bounds, &[Rule::RivalGoesFirst]);
}

#[test]
fn fenced_pod_never_runs_twice_only_with_every_rule() {
    check(check_fence, Bounds { voters: 3, terms: 2, faults: 2, without: None, time: None }, &Rule::FENCE);
}

#[test]
fn promises_hold_off_fencing_only_with_every_rule() {
    check(
        check_promises,
        Bounds { voters: 3, terms: 2, faults: 1, without: None, time: None },
        &Rule::PROMISES,
    );
}

/// Two voters are the fewest that can tie. `make acceptance` checks three and five.
#[test]
fn one_copy_of_a_worker_has_permits_only_with_every_rule() {
    let bounds = Bounds { voters: 2, terms: 1, faults: 1, without: None, time: None };
    check(check_clones, bounds, &Rule::CLONES);
}

#[test]
fn no_copy_ends_a_pod_that_another_runs_only_with_every_rule() {
    check(
        check_endings,
        Bounds { voters: 3, terms: 2, faults: 0, without: None, time: None },
        &Rule::ENDINGS,
    );
}

/// Each search is deep in one direction. `make acceptance` combines three voters, two restores and a fault.
#[test]
fn one_restored_cluster_commits_only_with_every_rule() {
    let searches = [(1, 2, 2), (3, 2, 0), (3, 1, 2)].map(|(voters, terms, faults)| Bounds {
        voters,
        terms,
        faults,
        without: None,
        time: None,
    });
    for bounds in searches {
        let outcome = check_restores(bounds);
        assert!(outcome.violation.is_none() && outcome.unreached.is_empty(), "{bounds:?}: {outcome}");
    }
    for rule in Rule::RESTORES {
        let fails = |bounds| check_restores(Bounds { without: Some(rule), ..bounds }).violation.is_some();
        assert!(searches.into_iter().any(fails), "nothing fails without {rule:?}");
    }
}
