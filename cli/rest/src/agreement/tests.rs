use super::*;

fn sample(name: &str, cluster: Option<&str>, is_leader: bool, applied_index: u64) -> Sample {
    let state_hash = format!("hash at {applied_index}");
    Sample {
        name: name.to_owned(),
        cluster: cluster.map(str::to_owned),
        is_leader,
        applied_index,
        state_hash,
    }
}

#[test]
fn hashes_are_compared_only_at_the_same_index() {
    let mut samples = [sample("a", None, true, 6), sample("b", None, false, 5), sample("c", None, false, 5)];
    assert_eq!(Progress::default().observe(&samples, Duration::ZERO).concat(), "");
    samples[2].state_hash = "another".to_owned();
    let problem = Progress::default().observe(&samples, Duration::ZERO).concat();
    assert!(problem.starts_with("the data of b and c has diverged by log entry 5"), "{problem}");
}

#[test]
fn two_clusters_and_two_leaders_are_named() {
    let judge = |cluster, is_leader| {
        let samples = [sample("a", Some("one"), true, 5), sample("b", cluster, is_leader, 5)];
        Progress::default().observe(&samples, Duration::ZERO).concat()
    };
    assert_eq!(judge(Some("one"), false), "");
    assert_eq!(judge(None, false), "");
    assert!(judge(Some("two"), false).contains("one on a and two on b"));
    assert!(judge(None, true).contains("a and b each claim to be the leader"));
}

#[test]
fn a_follower_is_stuck_only_if_it_is_behind_and_does_not_move() {
    let last_of = |rounds: [(u64, u64); 3]| {
        let (mut progress, mut problems) = (Progress::default(), Vec::new());
        for (round, (leader, follower)) in (0..).zip(rounds) {
            let samples = [sample("a", None, true, leader), sample("b", None, false, follower)];
            problems = progress.observe(&samples, STUCK_AFTER / 2 * round);
        }
        problems.concat()
    };
    assert!(last_of([(9, 5), (9, 5), (9, 5)]).starts_with("b is stuck at log entry 5"));
    assert_eq!(last_of([(900, 5), (950, 6), (999, 6)]), "", "it is slow");
    assert_eq!(last_of([(5, 5), (5, 5), (6, 5)]), "", "the cluster was idle");
}
