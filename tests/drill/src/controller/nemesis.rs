//! Carries out the faults that outlast a request, one at a time. Each ends once the controller is back at work, so the
//! wait for a Lease does not count against any deadline.

use std::time::Duration;

use anyhow::{Result, ensure};
use checker::controllers::Author;
use nix::sys::signal::Signal;
use tokio::time::sleep;

use super::plan::{Action, Fault, Nemesis};
use super::processes::tail;
use super::proxy::Ending;
use super::state::Lasting;
use super::testbed::{Progress, Testbed};
use crate::recorder::wait_until;

const POLL: Duration = Duration::from_millis(50);
/// A step that takes longer probably waits for the controller, so the fault ends.
const BLOCKED_AFTER: Duration = Duration::from_secs(2);
/// Longer than the longest Lease in common use, OpenShift's 137 s.
const TAKEOVER_WAIT: Duration = Duration::from_secs(180);
/// client-go's longest backoff before it lists again.
const RECONNECT_WAIT: Duration = Duration::from_secs(60);
/// The time for a new replica to open its watches. It may never need some that its predecessor had.
const WATCHES_WAIT: Duration = Duration::from_secs(2);

pub(super) async fn run(bed: &Testbed<'_>) -> Result<!> {
    loop {
        sleep(POLL).await;
        let Some(lasting) = bed.state().lasting.clone() else { continue };
        lasting.ready.cancelled().await;
        let replica = bed.state().tokens.len();
        let victim =
            Victim { bed, fault: &lasting.fault, replica, watches: bed.proxy.watches.count(replica) };
        match lasting.fault.nemesis() {
            Nemesis::Watch | Nemesis::Gone => victim.stall_watches().await?,
            Nemesis::Lag => victim.lag().await?,
            Nemesis::Kill => victim.kill().await?,
            Nemesis::Pause => victim.pause(&lasting).await?,
            Nemesis::LostResponse | Nemesis::Error => {}
        }
        bed.settle().await;
        bed.state().heal(bed.recorder);
    }
}

/// The newest replica, as it was when the fault began.
struct Victim<'a> {
    bed: &'a Testbed<'a>,
    fault: &'a Fault,
    replica: usize,
    watches: usize,
}

impl Victim<'_> {
    async fn stall_watches(&self) -> Result<()> {
        let (watches, resource) = (&self.bed.proxy.watches, &self.fault.resource);
        watches.hold(resource);
        self.let_steps_run().await;
        if self.fault.action == Action::Gone {
            let revision = self.bed.read_history().await?;
            self.bed.state().compacted.insert(resource.clone(), revision);
            watches.end(resource, Ending::Clean);
        } else if self.fault.action == Action::BreakWatch {
            watches.end(resource, Ending::Broken);
        }
        self.bed.recorder.note("the stall of the watches ends");
        watches.release();
        self.await_watches(RECONNECT_WAIT).await;
        Ok(())
    }

    async fn lag(&self) -> Result<()> {
        let watches = &self.bed.proxy.watches;
        let current = self.bed.read_history().await?;
        let revision = {
            let state = self.bed.state();
            // Just after a write of the workload, the controller has the most left to do.
            let writes = state.trace.changes.iter().rev().filter(|change| change.author == Author::Workload);
            let wanted =
                writes.take(self.fault.behind.saturating_add(1)).last().map_or(current, |it| it.revision);
            // No member lists at a revision from which it cannot be watched.
            state.compacted.values().copied().fold(wanted, u64::max)
        };
        self.bed.state().lag = Some(revision);
        self.bed.recorder.note(format!("the member is at revision {revision} of {current}"));
        watches.hold("");
        if self.fault.action == Action::RestartLagging {
            self.bed.replicas.borrow_mut().clear();
            self.start_successor().await?;
        } else {
            watches.end("", Ending::Broken);
            self.await_watches(RECONNECT_WAIT).await;
        }
        self.bed.settle().await;
        self.let_steps_run().await;
        self.bed.recorder.note("the member catches up");
        self.bed.state().lag = None;
        watches.release();
        Ok(())
    }

    async fn kill(&self) -> Result<()> {
        self.bed.replicas.borrow_mut().clear();
        self.let_steps_run().await;
        self.start_successor().await.map(drop)
    }

    /// The proxy holds the write that triggered this, as if the replica had stopped just before sending it.
    async fn pause(&self, lasting: &Lasting) -> Result<()> {
        let _release = lasting.release.drop_guard_ref();
        let Some(paused) = self.bed.replicas.borrow_mut().remove(&self.replica) else { return Ok(()) };
        paused.signal(Signal::SIGSTOP);
        ensure!(
            self.start_successor().await?,
            "no second replica took over the Lease; if two cannot run on one host, omit the fault pause:\n{}",
            tail(&self.bed.log(), 10)
        );
        self.bed.settle().await;
        self.let_steps_run().await;
        self.bed.recorder.note(format!("replica {} resumes", self.replica));
        paused.signal(Signal::SIGCONT);
        self.bed.replicas.borrow_mut().insert(self.replica, paused);
        Ok(())
    }

    /// Starts a replica, and returns whether it has begun to work.
    async fn start_successor(&self) -> Result<bool> {
        /// A fault at its first requests may end a replica or two. More is a crash loop.
        const EXITS_MAX: usize = 5;
        // The victim may have just exited, and have been replaced.
        self.bed.replicas.borrow_mut().retain(|number, _| *number < self.replica);
        let first = self.bed.start_replica().await?;
        let is_working = || {
            let state = self.bed.state();
            state.leader.is_none_or(|leader| leader >= first)
                && state.trace.requests.iter().rev().any(|request| request.replica >= first)
        };
        wait_until(TAKEOVER_WAIT, async || is_working() || self.bed.state().tokens.len() > first + EXITS_MAX)
            .await;
        self.await_watches(WATCHES_WAIT).await;
        Ok(is_working())
    }

    async fn await_watches(&self, limit: Duration) {
        let newest = || self.bed.state().tokens.len();
        wait_until(limit, async || self.bed.proxy.watches.count(newest()) >= self.watches).await;
    }

    /// Lets the workload go on for the span of the fault, or until it waits for the controller.
    async fn let_steps_run(&self) {
        let begun = self.bed.state().step;
        let writing = self.bed.options.writing_steps().into_iter().filter(|step| *step > begun);
        let Some(last) = writing.take(self.fault.span).last() else { return };
        self.allow_steps(last);
        let mut blocked_at = tokio::time::Instant::now() + BLOCKED_AFTER;
        loop {
            match self.bed.progress.get() {
                Progress::Between if self.bed.state().step >= last => break,
                Progress::Between => {}
                Progress::Running(since) => blocked_at = blocked_at.max(since + BLOCKED_AFTER),
            }
            if !blocked_at.elapsed().is_zero() {
                break;
            }
            sleep(POLL).await;
        }
        self.allow_steps(0);
    }

    fn allow_steps(&self, last: usize) {
        if let Some(lasting) = &mut self.bed.state().lasting {
            lasting.last_step = last;
        }
    }
}
