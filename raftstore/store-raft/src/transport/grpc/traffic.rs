//! How much goes to and comes from each other member.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use store_api::MemberId;
use store_api::metrics::{DurationHistogram, PeerTraffic};

/// The bound of the first bucket of round trips, as etcd has it.
const FIRST_BOUND: Duration = Duration::from_micros(100);
/// How many members are counted; ids are never used again, and nobody replaces more in one run.
const PEERS_MAX: usize = 256;

/// Of all other members.
#[derive(Debug, Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<MemberId, Arc<Counts>>>);

/// Of one.
#[derive(Debug)]
pub(crate) struct Counts {
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) round_trips: DurationHistogram,
}

impl Traffic {
    /// Where to count what goes to and comes from a member; `None` beyond the bound.
    pub(crate) fn of(&self, peer: MemberId) -> Option<Arc<Counts>> {
        let mut peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(counts) = peers.get(&peer) {
            return Some(Arc::clone(counts));
        }
        if peers.len() >= PEERS_MAX {
            return None;
        }
        let counts = Arc::new(Counts {
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            round_trips: DurationHistogram::new(FIRST_BOUND),
        });
        peers.insert(peer, Arc::clone(&counts));
        Some(counts)
    }

    /// What was counted so far.
    pub(crate) fn read(&self) -> Vec<PeerTraffic> {
        let peers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let read = |(peer, counts): (&MemberId, &Arc<Counts>)| PeerTraffic {
            peer: *peer,
            sent_bytes: counts.sent_bytes.load(Ordering::Relaxed),
            received_bytes: counts.received_bytes.load(Ordering::Relaxed),
            failures: counts.failures.load(Ordering::Relaxed),
            round_trips: counts.round_trips.snapshot(),
        };
        peers.iter().map(read).collect()
    }
}

impl Counts {
    /// Counts bytes that went there and bytes that came from there.
    pub(crate) fn note(&self, sent: usize, received: usize) {
        self.sent_bytes.fetch_add(sent as u64, Ordering::Relaxed);
        self.received_bytes.fetch_add(received as u64, Ordering::Relaxed);
    }
}
