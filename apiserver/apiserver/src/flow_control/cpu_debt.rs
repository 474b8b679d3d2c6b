//! Accounting of the CPU time for which a tenant's requests have kept a thread from its other tasks. There is no
//! upstream counterpart, because Go preempts goroutines.
//!
//! A small request can be expensive, as when it has a CEL rule or a selector evaluated. Each slow step of a request
//! adds to its tenant's debt, which passing time repays. A tenant in debt runs off the runtime, one step at a time.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use nix::time::{ClockId, clock_gettime};
use parking_lot::RwLock;

/// The CPU time from which a step counts. A full run queue of shorter ones delays no request by much.
const SLOW_STEP: Duration = Duration::from_millis(1);
/// Slow steps may take one part in this many of a thread.
const REPAYMENT_FACTOR: u32 = 10;
/// The time to repayment that is tolerated, and the longest one.
const GRACE: Duration = Duration::from_millis(300);
const REPAYMENT_MAX: Duration = Duration::from_secs(30);

/// Returns the CPU time of this thread. Unlike wall time, it does not charge a tenant for the load of the host.
pub(super) fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

/// The time at which each tenant that has had a slow step recently will have repaid it.
#[derive(Debug, Default)]
pub(super) struct CpuDebts(RwLock<HashMap<String, Instant>>);

impl CpuDebts {
    /// Records a step that took `spent`.
    pub(super) fn charge(&self, tenant: &str, spent: Duration, now: Instant) {
        if spent < SLOW_STEP {
            return;
        }
        let mut repaid = self.0.write();
        repaid.retain(|_, at| *at > now);
        let at = repaid.entry(tenant.to_owned()).or_insert(now);
        *at = (*at + spent * REPAYMENT_FACTOR).min(now + REPAYMENT_MAX);
    }

    pub(super) fn is_in_debt(&self, tenant: &str, now: Instant) -> bool {
        self.0.read().get(tenant).is_some_and(|at| *at > now + GRACE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_slow_steps_count_and_time_repays_them() {
        let (debts, now) = (CpuDebts::default(), Instant::now());
        for _ in 0..10_000 {
            debts.charge("busy", SLOW_STEP / 2, now);
            debts.charge("slow", SLOW_STEP, now);
        }
        assert!(!debts.is_in_debt("busy", now) && debts.is_in_debt("slow", now));
        assert!(!debts.is_in_debt("slow", now + REPAYMENT_MAX));
        debts.charge("other", SLOW_STEP, now + REPAYMENT_MAX);
        assert_eq!(debts.0.read().len(), 1);
    }
}
