//! Timeouts for requests that carry client data. A fixed timeout would cancel a large request on a thin link, and
//! its retries would then occupy the link forever (ADR 30).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use store_api::Member;
use store_api::transfer::transfer_time;
use store_env::{PeerCallError, PeerMethod, PeerNet};
use store_probes::Mutant;

/// The bytes of the unanswered requests on one link, which a further request may have to wait for.
#[derive(Debug, Default)]
pub(crate) struct Backlog(AtomicUsize);

/// Takes a request out of the backlog when its call ends or is canceled.
pub(crate) struct Unanswered<'a> {
    backlog: &'a Backlog,
    bytes: usize,
}

impl Drop for Unanswered<'_> {
    fn drop(&mut self) {
        self.backlog.0.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Backlog {
    /// Counts a request of `bytes` until the result is dropped.
    pub(crate) fn add(&self, bytes: usize) -> Unanswered<'_> {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        Unanswered { backlog: self, bytes }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Makes a call that may take `timeout`, plus the time that it and the backlog need on the slowest supported link.
    pub(crate) async fn call(
        &self,
        net: &impl PeerNet,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        mut timeout: Duration,
    ) -> Result<Bytes, PeerCallError> {
        let _unanswered = self.add(body.len());
        if !Mutant::TimeoutIgnoresSize.is_active() {
            timeout += transfer_time(self.bytes());
        }
        net.call(to, method, body, timeout).await
    }
}
