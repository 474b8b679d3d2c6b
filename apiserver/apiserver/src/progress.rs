//! Evidence that a server is busy rather than stuck, for a watchdog whose own probe is lost in a flood. There is no
//! upstream counterpart.

use std::sync::atomic::{AtomicU64, Ordering};

/// The TLS handshakes that count as one step. The probes of a server that answers no request cause fewer.
const HANDSHAKES_PER_STEP: u64 = 100;

/// Counts the work that an API server has completed for its network clients.
#[derive(Debug, Default)]
pub struct Progress {
    responses: AtomicU64,
    handshakes: AtomicU64,
}

impl Progress {
    /// Returns a number that grows as long as the server responds to requests or works through a flood of connections.
    pub fn steps(&self) -> u64 {
        self.responses.load(Ordering::Relaxed) + self.handshakes.load(Ordering::Relaxed) / HANDSHAKES_PER_STEP
    }

    pub(crate) fn count_response(&self) {
        self.responses.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn count_handshake(&self) {
        self.handshakes.fetch_add(1, Ordering::Relaxed);
    }
}
