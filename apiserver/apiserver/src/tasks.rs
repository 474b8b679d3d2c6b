//! Task ownership and graceful shutdown.

use std::sync::Arc;
use std::time::Duration;

use component_base::Health;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Tracks the server's tasks and coordinates their shutdown.
#[derive(Clone, Debug)]
pub(crate) struct Tasks {
    /// The background jobs, which are restarted and report their health. They end when `stop` is canceled.
    pub(crate) jobs: Arc<component_base::Tasks>,
    /// The tasks of connections and requests, so that shutdown can wait for them.
    pub(crate) tracker: TaskTracker,
    /// Canceled when the server must stop accepting requests and end long-running ones.
    pub(crate) stop: CancellationToken,
    /// Canceled when the drain period is over and the remaining tasks must be dropped.
    pub(crate) abort: CancellationToken,
}

impl Tasks {
    pub(crate) fn new(health: &Health) -> Tasks {
        let stop = CancellationToken::new();
        let jobs = Arc::new(component_base::Tasks::until(health, &stop));
        Tasks { jobs, tracker: TaskTracker::new(), stop, abort: CancellationToken::new() }
    }

    /// Spawns a task that is dropped at the end of the drain period if it is still running.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let abort = self.abort.clone();
        self.tracker.spawn(async move {
            abort.run_until_cancelled(task).await;
        });
    }

    /// Waits up to `grace` for running tasks to finish, then drops the rest.
    pub(crate) async fn shut_down(&self, grace: Duration) {
        self.stop.cancel();
        self.tracker.close();
        if tokio::time::timeout(grace, self.tracker.wait()).await.is_err() {
            tracing::info!(remaining = self.tracker.len(), "drain timed out; aborting remaining tasks");
        }
        self.abort.cancel();
        self.tracker.wait().await;
        self.jobs.stop().await;
    }
}
