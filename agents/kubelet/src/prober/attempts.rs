//! The counts behind `prober_probe_total`. A probe's counts end with it, so they are bounded by the node's containers.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// A container's ID and the type of its probe.
type Key = (String, &'static str);

/// The number of attempts of each running probe, by result.
static ATTEMPTS: Mutex<BTreeMap<Key, BTreeMap<&str, u64>>> = Mutex::new(BTreeMap::new());

/// Counts the attempts of one probe until it is dropped.
pub(super) struct Attempts(pub(super) Key);

impl Attempts {
    pub(super) fn count(&self, result: &'static str) {
        *ATTEMPTS.lock().entry(self.0.clone()).or_default().entry(result).or_default() += 1;
    }
}

impl Drop for Attempts {
    fn drop(&mut self) {
        ATTEMPTS.lock().remove(&self.0);
    }
}

/// Returns the attempts of a container's probes as their type, result and number.
pub(crate) fn of(container_id: &str) -> Vec<(&'static str, &'static str, u64)> {
    let mut found = Vec::new();
    for ((_, kind), results) in ATTEMPTS.lock().iter().filter(|((id, _), _)| id == container_id) {
        found.extend(results.iter().map(|(result, count)| (*kind, *result, *count)));
    }
    found
}
