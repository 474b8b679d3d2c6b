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
    /// The hash of its state at that index.
    pub state_hash: String,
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
        if let Some(problem) = divergence(samples) {
            return vec![problem];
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

/// Reports two masters that have applied the same entries with different results. A master that a majority outvotes
/// stops by itself, but if no majority agrees, all of them keep running.
pub fn divergence(samples: &[Sample]) -> Option<String> {
    let mut first_at_index = BTreeMap::new();
    for sample in samples {
        let first = first_at_index.entry(sample.applied_index).or_insert(sample);
        if first.state_hash != sample.state_hash {
            return Some(format!(
                "the data of {} and {} has diverged by log entry {}; compare the state hashes in `xebec status -o wide`, \
                 and replace the master that differs from the others, or restore a backup if no majority agrees",
                first.name, sample.name, sample.applied_index
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests;
