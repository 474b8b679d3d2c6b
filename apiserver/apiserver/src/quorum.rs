//! Detection of a lasting loss of quorum. A member in that state receives no events, so it ends its watches and
//! its clients resume elsewhere. The counterpart in etcd is the `WithRequireLeader` option of a watch.

use std::time::Duration;

use store_api::{Consistency, StoreHandle};
use tokio::sync::watch;

/// Interval between probes while there is a quorum.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which probes must keep failing. It spans several elections at the default timeout.
const GRACE: Duration = Duration::from_secs(3);
/// Delay before a failed probe is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Whether this member has been unable to reach a quorum for [`GRACE`].
#[derive(Debug, Default)]
pub(crate) struct QuorumMonitor {
    is_lost: watch::Sender<bool>,
}

impl QuorumMonitor {
    /// Probes `store` with linearizable reads until the future is dropped.
    pub(crate) async fn run(&self, store: &StoreHandle) {
        loop {
            let mut reached = std::pin::pin!(async {
                while store.barrier(Consistency::Linearizable, GRACE / 2).await.is_err() {
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            });
            if tokio::time::timeout(GRACE, &mut reached).await.is_err() {
                tracing::warn!("no quorum; ending watches");
                self.is_lost.send_replace(true);
                reached.await;
                tracing::info!("quorum reached; serving watches");
                self.is_lost.send_replace(false);
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    pub(crate) fn is_lost(&self) -> bool {
        *self.is_lost.borrow()
    }

    /// Returns a future that completes when the quorum is lost.
    pub(crate) fn lost(&self) -> impl Future<Output = ()> + use<> {
        let mut is_lost = self.is_lost.subscribe();
        async move {
            // An error means that the server is gone, which ends a watch as well.
            let _ = is_lost.wait_for(|is_lost| *is_lost).await;
        }
    }
}
