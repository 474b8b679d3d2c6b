//! Runs background jobs, restarts them and stops them. The closest upstream counterpart is `wait.UntilWithContext`
//! with `runtime.HandleCrash`.

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backoff::Backoff;
use crate::env;
use crate::health::{BLOCKED_MAX, Episode, Health, Job, Task};

const RESTART: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));
/// The time for which a restarted job must run to count as healthy again.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// The time beyond its grace period after which the thread of a stopped job is left to the process's exit.
const ABANDON_AFTER: Duration = Duration::from_secs(1);

/// Creates the future of one run of a job. It is boxed so that the supervision is compiled only once.
type Start = Box<dyn FnMut(Task) -> Run + Send>;
type Run = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The owner of a group of jobs that stop together. Dropping it stops them without waiting.
///
/// A job runs until it is stopped. If it panics, or returns without [`Task::finish`], that is logged and reported
/// to the [`Health`], and the job is started again with backoff.
#[derive(Debug)]
pub struct Tasks {
    health: Health,
    stop: CancellationToken,
    tracker: TaskTracker,
}

impl Tasks {
    /// Creates an empty group whose jobs are listed in `health`.
    pub fn new(health: &Health) -> Tasks {
        Tasks::until(health, &CancellationToken::new())
    }

    /// Creates an empty group that also stops when `stop` is canceled.
    pub fn until(health: &Health, stop: &CancellationToken) -> Tasks {
        Tasks { health: health.clone(), stop: stop.child_token(), tracker: TaskTracker::new() }
    }

    /// Returns the list in which the jobs appear.
    pub fn health(&self) -> &Health {
        &self.health
    }

    /// Runs a job on the current runtime. It must not block; see [`Tasks::spawn_isolated`].
    pub fn spawn<F>(&self, job: Job, mut start: impl FnMut(Task) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_boxed(job, Box::new(move |task| Box::pin(start(task))));
    }

    /// Runs a job on a thread and a runtime of its own, where it may use the file system, whether through `std` or
    /// through tokio. A call that hangs there delays neither another job nor the exit of the process.
    ///
    /// # Errors
    /// Fails if the process has run out of threads or file descriptors.
    pub fn spawn_isolated<F>(
        &self,
        job: Job,
        mut start: impl FnMut(Task) -> F + Send + 'static,
    ) -> io::Result<()>
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_thread(job, Box::new(move |task| Box::pin(start(task))))
    }

    /// Stops all jobs and waits for them, but not much longer than their grace periods.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }

    fn spawn_boxed(&self, job: Job, start: Start) {
        self.tracker.spawn(supervise(self.health.register_until(job, self.stop.clone()), start));
    }

    fn spawn_thread(&self, job: Job, start: Start) -> io::Result<()> {
        let name = job.name.to_string();
        let task = self.health.register_until(job, self.stop.clone());
        let (alive, ended) = oneshot::channel();
        let supervised = supervise(task.clone(), start);
        let run = async move {
            supervised.await;
            drop(alive);
        };
        env::current().spawn_isolated(&name, Box::pin(run))?;
        self.tracker.spawn(watch_thread(task, ended));
        Ok(())
    }
}

impl Drop for Tasks {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Logs the stalls of an isolated job, which cannot do so itself. Returns when its thread has ended or is abandoned.
async fn watch_thread(task: Task, mut ended: oneshot::Receiver<()>) {
    loop {
        tokio::select! {
            _ = &mut ended => return,
            () = task.stopping() => break,
            () = sleep(BLOCKED_MAX / 2) => task.log(),
        }
    }
    if timeout(task.job().grace + ABANDON_AFTER, ended).await.is_err() {
        tracing::warn!(task = &*task.job().name, "background task is blocked; not waiting for it");
    }
}

async fn supervise(task: Task, start: Start) {
    let grace = task.job().grace;
    let expired = async {
        task.stopping().await;
        if !grace.is_zero() {
            sleep(grace).await;
            tracing::warn!(task = &*task.job().name, ?grace, "background task did not stop in time");
        }
    };
    tokio::select! {
        biased;
        () = expired => {}
        () = keep_running(&task, start) => {}
    }
}

async fn keep_running(task: &Task, mut start: Start) {
    let mut backoff = RESTART;
    loop {
        let started = Instant::now();
        let reason = {
            let mut run = pin!(run_once(task, &mut start));
            match timeout(STABLE_AFTER, &mut run).await {
                Ok(reason) => reason,
                Err(_) => {
                    task.record().crash = None;
                    run.await
                }
            }
        };
        if task.is_stopping() || task.record().is_finished {
            return;
        }
        if started.elapsed() > backoff.max() {
            backoff.reset();
        }
        let restart_in = backoff.next_delay();
        tracing::error!(task = &*task.job().name, reason, ?restart_in, "background task crashed");
        Episode::extend(&mut task.record().crash, reason);
        if timeout(restart_in, task.stopping()).await.is_ok() {
            return;
        }
    }
}

/// Runs a job once, timing each poll, and returns how it ended.
async fn run_once(task: &Task, start: &mut Start) -> String {
    let mut run = None;
    poll_fn(|context| {
        task.record().polled_at = Some(Instant::now());
        let poll = || run.get_or_insert_with(|| start(task.clone())).as_mut().poll(context);
        let polled = catch_unwind(AssertUnwindSafe(poll));
        task.record().polled_at = None;
        match polled {
            Ok(Poll::Pending) => Poll::Pending,
            Ok(Poll::Ready(())) => Poll::Ready("exited unexpectedly".to_owned()),
            Err(panic) => Poll::Ready(format!("panicked: {}", panic_message(&*panic))),
        }
    })
    .await
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    match panic.downcast_ref::<String>() {
        Some(message) => message,
        None => panic.downcast_ref::<&str>().copied().unwrap_or("no message"),
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::mpsc;

    use super::*;
    use crate::health::Impact;

    const JOB: Job = Job::new("job", Impact::Degraded, "fix it");

    fn reason(health: &Health) -> Option<String> {
        Some(health.reports().pop()?.problem?.reason)
    }

    #[tokio::test(start_paused = true)]
    async fn job_that_panics_or_returns_is_reported_and_restarted() {
        let health = Health::default();
        let tasks = Tasks::new(&health);
        let mut runs = 0;
        tasks.spawn(JOB, move |_| {
            runs += 1;
            async move {
                assert!(runs != 1, "a bug");
                if runs > 2 {
                    pending::<()>().await;
                }
            }
        });
        sleep(Duration::from_millis(500)).await;
        assert_eq!(reason(&health).as_deref(), Some("panicked: a bug"));
        sleep(Duration::from_secs(1)).await;
        assert_eq!(reason(&health).as_deref(), Some("exited unexpectedly"));
        sleep(2 * STABLE_AFTER).await;
        assert_eq!((health.reports().len(), reason(&health)), (1, None));
        tasks.stop().await;
        assert_eq!(health.reports(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn finished_job_is_not_restarted_and_graceful_job_cleans_up() {
        let tasks = Tasks::new(&Health::default());
        let (sender, events) = mpsc::channel();
        let once = sender.clone();
        tasks.spawn(JOB, move |task| {
            once.send("ran").expect("the test listens");
            async move { task.finish() }
        });
        tasks.spawn(JOB.with_grace(Duration::from_secs(5)), move |task| {
            let sender = sender.clone();
            async move {
                task.stopping().await;
                sleep(Duration::from_secs(1)).await;
                sender.send("cleaned up").expect("the test listens");
            }
        });
        sleep(Duration::from_secs(100)).await;
        tasks.stop().await;
        assert_eq!(events.iter().collect::<Vec<_>>(), ["ran", "cleaned up"]);
    }

    #[tokio::test]
    async fn blocked_job_delays_neither_another_nor_the_stop() -> io::Result<()> {
        let tasks = Tasks::new(&Health::default());
        let (_release, blocker) = mpsc::channel::<()>();
        let (sender, mut events) = tokio::sync::mpsc::unbounded_channel();
        let blocked = sender.clone();
        tasks.spawn_isolated(JOB, move |_| {
            blocked.send("blocking").expect("the test listens");
            let _ = blocker.recv();
            pending()
        })?;
        assert_eq!(events.recv().await, Some("blocking"));
        tasks.spawn(JOB, move |_| {
            sender.send("running").expect("the test listens");
            pending()
        });
        assert_eq!(events.recv().await, Some("running"));
        tasks.stop().await;
        Ok(())
    }
}
