//! Finds what no single master can report: that the masters, taken together, are not one cluster with one leader. It is
//! shared by `xebec status` and the dashboard.

use std::collections::BTreeMap;
use std::time::Duration;

/// The path at which a master says which cluster it belongs to, in `cluster.id`, and hears of a restore. Only masters
/// need the rest of the message, which `cluster::succession` defines.
pub const SUCCESSION_PATH: &str = "/xebec/v1/succession";
/// The time without progress after which a follower that is behind is stuck. An entry can take two fsyncs of a second
/// each on the slowest disks that the store supports.
pub const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The response of one master.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Its name.
    pub name: String,
    /// Its cluster ID, unless it predates the endpoint or the client may not read that.
    pub cluster: Option<String>,
    /// Whether it has the Raft role of leader.
    pub is_leader: bool,
    /// The index of the newest log entry that it has applied.
    pub applied_index: u64,
}

/// The followers that are behind their leader: for each, its applied index and the time since which it has had it.
#[derive(Debug, Default)]
pub struct Progress(BTreeMap<String, (u64, Duration)>);

impl Progress {
    /// Takes in one round of responses, and returns the problems with their remedies. `now` is the time since any fixed
    /// instant.
    pub fn observe(&mut self, samples: &[Sample], now: Duration) -> Vec<String> {
        let earlier = std::mem::take(&mut self.0);
        let mut clusters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for sample in samples {
            if let Some(cluster) = &sample.cluster {
                clusters.entry(cluster).or_default().push(&sample.name);
            }
        }
        if clusters.len() > 1 {
            let sides: Vec<String> =
                clusters.iter().map(|(id, names)| format!("{id} on {}", names.join(", "))).collect();
            return vec![format!(
                "the masters belong to different clusters: {}; stop those of the cluster that you do not want, and \
                 join them to the other",
                sides.join(" and ")
            )];
        }
        let leaders: Vec<&Sample> = samples.iter().filter(|sample| sample.is_leader).collect();
        let leader = match leaders[..] {
            [] => return Vec::new(),
            [leader] => leader,
            _ => {
                let names: Vec<&str> = leaders.iter().map(|leader| leader.name.as_str()).collect();
                return vec![format!(
                    "{} each claim to be the leader; check the network between them",
                    names.join(" and ")
                )];
            }
        };
        let mut problems = Vec::new();
        for follower in samples.iter().filter(|sample| sample.applied_index < leader.applied_index) {
            let since = match earlier.get(&follower.name) {
                Some((index, since)) if *index == follower.applied_index => *since,
                _ => now,
            };
            self.0.insert(follower.name.clone(), (follower.applied_index, since));
            if now.saturating_sub(since) >= STUCK_AFTER {
                problems.push(format!(
                    "{} is stuck at log entry {} while {} is at {}; check its disk and its link to the leader",
                    follower.name, follower.applied_index, leader.name, leader.applied_index
                ));
            }
        }
        problems
    }

    /// Returns whether a follower has been behind without progress since `time`.
    pub fn has_stood_still_since(&self, time: Duration) -> bool {
        self.0.values().any(|(_, since)| *since <= time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(name: &str, cluster: Option<&str>, is_leader: bool, applied_index: u64) -> Sample {
        Sample { name: name.to_owned(), cluster: cluster.map(str::to_owned), is_leader, applied_index }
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
}
