//! The state that all tasks of one run share: the clock, the history so far, and the narration.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use checker::{Finding, History, Note, Verdict};
use parking_lot::{Mutex, MutexGuard};

use crate::clock::Clock;

/// Prints one line of output.
pub type Printer = Arc<dyn Fn(&str) + Send + Sync>;

/// The invocation times of a member's latest finished requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) acknowledged_write: u64,
    pub(crate) failed_write: u64,
    pub(crate) any: u64,
}

/// Records and narrates one run. Members are indexes here, and one more than that in the history.
pub(crate) struct Recorder {
    pub(crate) clock: Clock,
    print: Printer,
    history: Mutex<History>,
    progress: Mutex<BTreeMap<usize, Progress>>,
    /// The invocation and completion times of all acknowledged writes.
    served: Mutex<Vec<Range<u64>>>,
}

/// Returns the ID that the history uses for the member at `index`.
pub(crate) fn member_id(index: usize) -> u64 {
    index as u64 + 1
}

impl Recorder {
    pub(crate) fn new(print: Printer) -> Arc<Recorder> {
        Arc::new(Recorder {
            clock: Clock::start(),
            print,
            history: Mutex::default(),
            progress: Mutex::default(),
            served: Mutex::default(),
        })
    }

    pub(crate) fn now(&self) -> u64 {
        self.clock.now()
    }

    pub(crate) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub(crate) fn name(&self, member: usize) -> String {
        self.history().member_name(member_id(member))
    }

    /// Narrates an event.
    pub(crate) fn note(&self, text: impl Into<String>) {
        let (at, text) = (self.now(), text.into());
        (self.print)(&format!("{:7.2} s  {text}", Duration::from_nanos(at).as_secs_f64()));
        self.history().notes.push(Note { at, text, is_phase: false });
    }

    /// Narrates the start of a phase.
    pub(crate) fn phase(&self, text: impl Into<String>) {
        let (at, text) = (self.now(), text.into());
        (self.print)(&format!("\n== {text}"));
        self.history().notes.push(Note { at, text, is_phase: true });
    }

    /// Like [`Recorder::phase`], but then waits for Enter if the drill is being stepped through.
    pub(crate) async fn phase_or_step(&self, text: impl Into<String>, is_stepped: bool) {
        self.phase(text);
        if is_stepped {
            (self.print)("press Enter to continue");
            // The end of the input lets the drill run through.
            let _ = tokio::task::spawn_blocking(|| std::io::stdin().read_line(&mut String::new())).await;
        }
    }

    /// Records the verdict on a rule that only the running system can be asked about.
    pub(crate) fn finding(&self, rule: &str, evidence: impl Into<String>, verdict: Verdict) {
        self.history().findings.push(Finding::new(rule, evidence, verdict));
    }

    /// Notes a finished request, so that a nemesis can wait until the run has evidence about its fault.
    pub(crate) fn observe(&self, member: usize, time: Range<u64>, is_write: bool, is_acknowledged: bool) {
        let called = time.start;
        if is_write && is_acknowledged {
            self.served.lock().push(time);
        }
        let mut all = self.progress.lock();
        let progress = all.entry(member).or_default();
        progress.any = progress.any.max(called);
        let latest =
            if is_acknowledged { &mut progress.acknowledged_write } else { &mut progress.failed_write };
        if is_write {
            *latest = called.max(*latest);
        }
    }

    /// Returns whether the writes that were invoked after `from` are enough for the checker to see steady service.
    pub(crate) fn has_served_steadily(&self, from: u64) -> bool {
        let served = self.served.lock();
        let times: Vec<u64> = served.iter().filter(|time| time.start > from).map(|time| time.end).collect();
        checker::faults::is_steady(&times)
    }

    pub(crate) fn progress(&self, member: usize) -> Progress {
        self.progress.lock().get(&member).copied().unwrap_or_default()
    }
}

/// Polls `is_done` until it returns true, and returns whether it did within `limit`.
pub(crate) async fn wait_until(limit: Duration, mut is_done: impl AsyncFnMut() -> bool) -> bool {
    let deadline = tokio::time::Instant::now() + limit;
    while !is_done().await {
        if tokio::time::Instant::now() > deadline {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    true
}

/// Completes on SIGINT or SIGTERM, so that a run can clean up.
pub(crate) async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        },
        Err(_) => std::future::pending().await,
    }
}
