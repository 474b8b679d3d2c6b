//! The tasks that finish requests whose client is gone, so that these get their final audit event.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Semaphore;

use crate::tasks::Tasks;

/// Maximum number of requests that have written nothing and wait for the audit sink. Nothing else limits them: they
/// have neither a connection nor a seat.
const WAITING_MAX: usize = 4096;
/// Time that the requests which a shutdown has aborted get to record their events.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// The owner of abandoned requests.
#[derive(Clone)]
pub(crate) struct AbandonedRequests {
    tasks: Tasks,
    waiting: Arc<Semaphore>,
    lost_events: Counter,
}

impl AbandonedRequests {
    /// `lost_events` counts the requests that are dropped unfinished.
    pub(crate) fn new(tasks: Tasks, lost_events: Counter) -> AbandonedRequests {
        AbandonedRequests { tasks, waiting: Arc::new(Semaphore::new(WAITING_MAX)), lost_events }
    }

    /// Finishes a request that has proposed a write. Its event is not dropped however slow the sink is. The
    /// request's seats, which it keeps until then, limit the number of these tasks.
    pub(crate) fn finish_write(&self, request: BoxFuture<'static, ()>) {
        if tokio::runtime::Handle::try_current().is_err() {
            return;
        }
        let (abort, lost_events) = (self.tasks.abort.clone(), self.lost_events.clone());
        self.tasks.tracker.spawn(async move {
            let deadline = async {
                abort.cancelled().await;
                tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                () = request => {}
                () = deadline => {
                    lost_events.inc();
                }
            }
        });
    }

    /// Finishes a request that has had no effect, unless [`WAITING_MAX`] others wait for the sink already.
    pub(crate) fn finish(&self, mut request: BoxFuture<'static, ()>) {
        let (waiting, lost_events) = (Arc::clone(&self.waiting), self.lost_events.clone());
        self.finish_write(Box::pin(async move {
            if futures::poll!(&mut request).is_ready() {
                return;
            }
            let Ok(_place) = waiting.try_acquire() else {
                lost_events.inc();
                return;
            };
            request.await;
        }));
    }
}
