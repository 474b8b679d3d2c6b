//! Checks that store leases expire neither early nor late.

use std::time::Duration;

use crate::history::{History, StoreLease};
use crate::starvation;
use crate::verdict::{Highlight, Verdict};

/// How long after its TTL a lease may still exist on a healthy cluster, in nanoseconds. etcd adds an election
/// timeout after a leader change and looks for expired leases only twice a second.
pub const GRACE: u64 = 5_000_000_000;

/// A lease must last for its TTL from its last acknowledged renewal. It must be gone [`GRACE`] after its TTL,
/// counted from the last renewal, leader change or recovery from a fault, since a new leader restarts all TTLs.
pub fn check(history: &History) -> Verdict {
    let mut verdict = Verdict::Pass;
    for lease in &history.store_leases {
        let StoreLease { client, ttl, renewed, abandoned, present, absent } = *lease;
        let at = |from: u64, until: u64, text: &str| Highlight {
            actor: format!("client {client}"),
            from,
            until: Some(until),
            text: text.to_owned(),
        };
        let promised = renewed.saturating_add(ttl);
        if let Some(absent) = absent.filter(|absent| *absent < promised) {
            return Verdict::violation_by(
                format!("a lease expired at least {} ms early", (promised - absent) / 1_000_000),
                [
                    at(renewed, promised, "TTL after the last acknowledged renewal"),
                    at(absent, absent, "its key is gone"),
                ],
            );
        }
        let elections =
            history.leaderships.iter().map(|leadership| leadership.from).filter(|from| *from <= present);
        let faults = history.faults.iter().filter(|fault| fault.from <= present);
        let recoveries = faults.map(|fault| fault.recovered.unwrap_or(u64::MAX));
        let start = elections.chain(recoveries).fold(abandoned, u64::max);
        let due = start.saturating_add(ttl);
        if present > due.saturating_add(GRACE) {
            let late = Verdict::violation_by(
                format!("a lease outlived its TTL by {} ms", (present - due) / 1_000_000),
                [
                    at(start, due, "TTL without a renewal or fault"),
                    at(present, present, "its key still exists"),
                ],
            );
            let grace = Duration::from_nanos(GRACE);
            verdict = verdict.and(|| starvation::missed_deadline(history, due..present, grace, late));
        }
    }
    if history.store_leases.iter().all(|lease| lease.absent.is_none()) {
        return verdict.and(|| Verdict::unknown("no lease was seen to expire"));
    }
    verdict
}
