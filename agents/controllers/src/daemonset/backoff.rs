//! Per-node exponential backoff for replacing failed daemon pods. It prevents a hot loop when a kubelet keeps
//! rejecting the pod. The upstream counterpart is `failedPodsBackoff` in `pkg/controller/daemon`.

use std::collections::BTreeMap;
use std::time::Duration;

use component_base::Backoff;
use jiff::Timestamp;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(15 * 60));

/// The backoff of each node, for one DaemonSet generation. Entries expire after twice the maximum delay.
#[derive(Clone, Debug, Default)]
pub struct Backoffs {
    generation: Option<i64>,
    /// The time of the last failure and the number of failures.
    nodes: BTreeMap<String, (Timestamp, u32)>,
}

impl Backoffs {
    /// Drops expired entries, or all entries if the generation has changed.
    pub fn prune(&mut self, generation: Option<i64>, now: Timestamp) {
        if self.generation != generation {
            *self = Backoffs { generation, nodes: BTreeMap::new() };
        }
        self.nodes.retain(|_, (since, _)| now.duration_since(*since).unsigned_abs() <= 2 * BACKOFF.max());
    }

    /// Returns the remaining backoff for `node`. If there is none, returns `None` and records a new failure.
    pub fn wait(&mut self, node: &str, now: Timestamp) -> Option<Duration> {
        let (since, failures) = self.nodes.entry(node.to_owned()).or_insert((now, 0));
        let left = BACKOFF.exact_delay(*failures).saturating_sub(now.duration_since(*since).unsigned_abs());
        if !left.is_zero() {
            return Some(left);
        }
        *since = now;
        *failures = failures.saturating_add(1);
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_per_node() {
        let mut backoffs = Backoffs::default();
        let mut waits = Vec::new();
        let mut now = Timestamp::UNIX_EPOCH;
        for _ in 0..12 {
            assert_eq!(backoffs.wait("n", now), None);
            let wait = backoffs.wait("n", now).expect("backoff is active");
            waits.push(wait.as_secs());
            now = now.checked_add(wait).expect("valid timestamp");
        }
        assert_eq!(waits, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]);
        assert_eq!(backoffs.wait("other", now), None);
        backoffs.prune(Some(2), now);
        assert_eq!(backoffs.wait("n", now), None, "a new generation must reset the backoff");
    }
}
