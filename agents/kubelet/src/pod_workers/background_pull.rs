//! An image pull that outlasts one sync of its pod, so that the other containers keep being probed, restarted and
//! reported. Upstream's prober and status manager run independently of `SyncPod` instead.

use std::sync::Arc;
use std::time::Duration;

use k8s_cri::v1 as cri;
use tokio::sync::{Notify, oneshot};
use tokio_util::task::AbortOnDropHandle;

use crate::pod::start_failure::StartFailure;

pub(super) type Pulled = Result<cri::Image, StartFailure>;

/// A pull in progress. Dropping it cancels the pull.
pub(super) struct BackgroundPull {
    pub(super) image: String,
    result: oneshot::Receiver<Pulled>,
    _task: AbortOnDropHandle<()>,
}

impl BackgroundPull {
    /// Starts `pull`, and notifies `finished` once it has a result.
    pub(super) fn start(
        image: String,
        pull: impl Future<Output = Pulled> + Send + 'static,
        finished: Arc<Notify>,
    ) -> BackgroundPull {
        let (sender, result) = oneshot::channel();
        let task = tokio::spawn(async move {
            if sender.send(pull.await).is_ok() {
                finished.notify_one();
            }
        });
        BackgroundPull { image, result, _task: AbortOnDropHandle::new(task) }
    }

    /// Returns the result if it arrives within `limit`. It can be taken only once.
    pub(super) async fn result(&mut self, limit: Duration) -> Option<Pulled> {
        let received = tokio::time::timeout(limit, &mut self.result).await.ok()?;
        Some(received.unwrap_or_else(|_| Err(StartFailure::Pull("the image pull panicked".to_owned()))))
    }
}
