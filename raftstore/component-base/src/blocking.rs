//! File system calls on behalf of requests. tokio's blocking pool does not suit a file system that may hang: each
//! retry would take another of its threads, and the runtime waits for all of them when it is dropped.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout_at};

use crate::env;

/// Why a [`BlockingQueue`] has no result. Each variant names the queue's resource.
#[derive(Debug, thiserror::Error)]
pub enum BlockingError {
    /// The call never started.
    #[error("{0} does not respond: an earlier operation has not returned; check its file system")]
    Busy(Arc<str>),
    /// The call started and may still take effect.
    #[error("{0} does not respond, and the operation may still complete; check its file system")]
    TimedOut(Arc<str>),
    /// No thread could be started, or the call panicked.
    #[error("failed to access {0}: {1}")]
    Failed(Arc<str>, io::Error),
}

/// Runs the blocking calls on one resource one at a time, so a hang costs one thread. Clones share the queue.
#[derive(Clone, Debug)]
pub struct BlockingQueue {
    resource: Arc<str>,
    limit: Duration,
    turn: Arc<Semaphore>,
}

impl BlockingQueue {
    /// Creates a queue whose callers wait at most `limit`. `resource` names it in errors, such as a directory.
    pub fn new(resource: &str, limit: Duration) -> BlockingQueue {
        BlockingQueue { resource: resource.into(), limit, turn: Arc::new(Semaphore::new(1)) }
    }

    /// Runs `call` on a new thread. Once started, it completes even if this future is dropped.
    pub async fn run<T: Send + 'static>(
        &self,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BlockingError> {
        let deadline = Instant::now() + self.limit;
        let (sender, result) = oneshot::channel();
        self.start(deadline, Box::new(move || drop(sender.send(call())))).await?;
        match timeout_at(deadline, result).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(_)) => Err(BlockingError::Failed(self.resource.clone(), io::Error::other("panicked"))),
            Err(_) => Err(BlockingError::TimedOut(self.resource.clone())),
        }
    }

    async fn start(&self, deadline: Instant, call: Box<dyn FnOnce() + Send>) -> Result<(), BlockingError> {
        let Ok(Ok(turn)) = timeout_at(deadline, self.turn.clone().acquire_owned()).await else {
            return Err(BlockingError::Busy(self.resource.clone()));
        };
        let run = move || {
            call();
            drop(turn);
        };
        let spawned = env::current().spawn_thread("blocking", Box::new(run));
        spawned.map_err(|error| BlockingError::Failed(self.resource.clone(), error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn calls_behind_a_hung_one_fail_without_starting() {
        let queue = BlockingQueue::new("/mnt", Duration::from_secs(3600));
        let (release, blocker) = std::sync::mpsc::channel::<()>();
        assert!(matches!(queue.run(move || blocker.recv()).await, Err(BlockingError::TimedOut(_))));
        assert!(matches!(queue.run(|| ()).await, Err(BlockingError::Busy(_))));
        tokio::time::resume();
        drop(release);
        assert!(matches!(queue.run(|| 7).await, Ok(7)));
    }
}
