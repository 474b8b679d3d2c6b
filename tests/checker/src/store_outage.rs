//! What must hold for fenced pods when the store accepts no writes, while its masters keep running. Times are
//! nanoseconds.

use crate::cluster::ServedWrite;
use crate::verdict::Verdict;

/// How long after the outage the masters may take to fence a worker. They first give every worker 8 s to reconnect.
pub const FENCING_SECONDS: u64 = 15;

/// One outage that lasted longer than the deadlines of fencing, and was the only fault.
#[derive(Clone, Debug, Default)]
pub struct Episode {
    /// The end of the outage.
    pub until: u64,
    /// The worker that was cut off from the start of the outage until [`FENCING_SECONDS`] after its end, if any.
    pub silent_worker: Option<String>,
    /// The workers that killed a fenced pod in that time.
    pub self_fenced_workers: Vec<String>,
}

/// Checks that only the silent worker killed its pods, and that the others did not delay its fencing.
pub fn check(episode: &Episode, writes: &[ServedWrite]) -> Verdict {
    let deadline = episode.until + FENCING_SECONDS * 1_000_000_000;
    for worker in &episode.self_fenced_workers {
        if episode.silent_worker.as_ref() != Some(worker) {
            return Verdict::violation(
                format!("{worker} killed a fenced pod although it reached every master"),
                "",
            );
        }
        let lease = format!("/kube-node-lease/leases/{worker}");
        let is_fencing = |write: &ServedWrite| {
            let path = write.path.split('?').next().unwrap_or_default();
            path.ends_with(&lease) && !write.is_heartbeat_of(worker) && write.until <= deadline
        };
        if !writes.iter().any(is_fencing) {
            return Verdict::violation(
                format!("{worker} was not fenced {FENCING_SECONDS} s after the outage"),
                "",
            );
        }
    }
    Verdict::Pass
}
