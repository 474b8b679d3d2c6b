//! Per-node exponential backoff for replacing failed daemon pods. It prevents a hot loop when a kubelet keeps
//! rejecting the pod. The upstream counterpart is `failedPodsBackoff` in `pkg/controller/daemon`.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;

const INITIAL_DELAY: Duration = Duration::from_secs(1);
const MAX_DELAY: Duration = Duration::from_secs(15 * 60);

/// The backoff of each node, for one DaemonSet generation. Entries expire after twice the maximum delay.
#[derive(Clone, Debug, Default)]
pub struct Backoffs {
    generation: Option<i64>,
    nodes: BTreeMap<String, (Timestamp, Duration)>,
}

impl Backoffs {
    /// Drops expired entries, or all entries if the generation has changed.
    pub fn prune(&mut self, generation: Option<i64>, now: Timestamp) {
        if self.generation != generation {
            *self = Backoffs { generation, nodes: BTreeMap::new() };
        }
        self.nodes.retain(|_, (since, _)| now.duration_since(*since).unsigned_abs() <= 2 * MAX_DELAY);
    }

    /// Returns the remaining backoff for `node`. If there is none, returns `None` and records a new failure.
    pub fn wait(&mut self, node: &str, now: Timestamp) -> Option<Duration> {
        let Some((since, delay)) = self.nodes.get_mut(node) else {
            self.nodes.insert(node.to_owned(), (now, INITIAL_DELAY));
            return None;
        };
        let left = delay.saturating_sub(now.duration_since(*since).unsigned_abs());
        if !left.is_zero() {
            return Some(left);
        }
        (*since, *delay) = (now, (*delay * 2).min(MAX_DELAY));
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
