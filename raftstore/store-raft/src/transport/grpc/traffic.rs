//! Per-peer traffic metrics.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use store_api::MemberId;
use store_api::metrics::{DurationHistogram, PeerTraffic};

/// Upper bound of the first round-trip time bucket, the same as etcd's.
const FIRST_BOUND: Duration = Duration::from_micros(100);
/// Maximum number of peers tracked. IDs are never reused, but far fewer members are replaced in one process
/// lifetime.
const PEERS_MAX: usize = 256;

/// The counters of all peers.
#[derive(Debug, Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<MemberId, Arc<Counts>>>);

/// The counters of one peer.
#[derive(Debug)]
pub(crate) struct Counts {
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) received_bytes: AtomicU64,
    pub(crate) failures: AtomicU64,
    pub(crate) round_trips: DurationHistogram,
}

impl Traffic {
    /// Returns the counters of `peer`, or `None` if [`PEERS_MAX`] is reached.
    pub(crate) fn of(&self, peer: MemberId) -> Option<Arc<Counts>> {
        let mut peers = self.0.lock();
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

    /// Returns the current values.
    pub(crate) fn read(&self) -> Vec<PeerTraffic> {
        let peers = self.0.lock();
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
    /// Adds to the byte counters.
    pub(crate) fn add_bytes(&self, sent: usize, received: usize) {
        self.sent_bytes.fetch_add(sent as u64, Ordering::Relaxed);
        self.received_bytes.fetch_add(received as u64, Ordering::Relaxed);
    }
}
