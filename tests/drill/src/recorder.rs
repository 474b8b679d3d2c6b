//! The state that all tasks of one run share: the clock, the history so far, and the narration.
//!
//! A report is drawn from the history alone:
//!
//! | to show | record |
//! |---|---|
//! | a step and its reason | [`Recorder::step`] |
//! | a fault, and the topology during it | [`Recorder::begin_fault`], with `workers`, `cut` and `down` |
//! | workers and pods | an [`Observer`](crate::observer::Observer) |
//! | a probe | [`Recorder::probe`], judged by [`checker::probes::check_downtime`] |
//! | who held an identity | [`History::tenures`], judged by [`checker::tenures::check`] |
//! | a verdict | [`Recorder::finding`], after [`Recorder::missed_deadline`] if it is about time |
//! | that a rule fails by design | [`History::expected_violations`] |

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use checker::{Fault, Finding, History, Note, ProbeSample, Verdict};
use parking_lot::{Mutex, MutexGuard};
use redact::SecretValues;
pub(crate) use testbed::wait_until;
use tokio::time::Instant;

use crate::clock::Clock;
use crate::pressure;
use crate::report::why;

/// Many times the length of one measurement of the host.
const MEASUREMENT_WAIT: Duration = Duration::from_secs(10);

/// Prints one line of output.
pub type Printer = Arc<dyn Fn(&str) + Send + Sync>;

/// The invocation times of a member's latest finished requests.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) acknowledged_write: u64,
    pub(crate) failed_write: u64,
    pub(crate) any: u64,
}

/// The recent results of a probe. One that flaps is narrated once, and not at every change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trend {
    Up,
    Down,
    Flapping,
}

impl Trend {
    /// A probe that fails half of its attempts rarely has this many successes in a row.
    const STEADY: usize = 8;

    fn of(samples: &[ProbeSample]) -> Trend {
        let runs = samples.chunk_by(|one, next| one.error.is_some() == next.error.is_some()).rev();
        let recent = runs.take_while(|run| run[0].error.is_some() || run.len() < Trend::STEADY);
        if recent.filter(|run| run[0].error.is_some()).count() > 1 {
            Trend::Flapping
        } else if samples.last().is_some_and(|last| last.error.is_some()) {
            Trend::Down
        } else {
            Trend::Up
        }
    }
}

/// Records and narrates one run. Members are indexes here, and one more than that in the history.
pub struct Recorder {
    pub(crate) clock: Clock,
    /// The values that are masked when the run ends.
    pub(crate) secrets: Mutex<SecretValues>,
    pub(crate) print: Printer,
    history: Mutex<History>,
    progress: Mutex<BTreeMap<usize, Progress>>,
    /// The invocation and completion times of all acknowledged writes.
    served: Mutex<Vec<Range<u64>>>,
    /// The time up to which the history has the host's starvation.
    measured_until: Mutex<u64>,
    /// The time until which the clients that write send no request.
    lull_until: Mutex<Option<Instant>>,
}

/// Returns the ID that the history uses for the member at `index`.
pub(crate) fn member_id(index: usize) -> u64 {
    index as u64 + 1
}

impl Recorder {
    /// Starts the clock of a run on virtual time. No starved host can excuse a missed deadline there.
    pub fn simulated(print: Printer) -> Arc<Recorder> {
        Recorder::start(print, u64::MAX)
    }

    fn start(print: Printer, measured_until: u64) -> Arc<Recorder> {
        Arc::new(Recorder {
            clock: Clock::start(),
            secrets: Mutex::default(),
            print,
            history: Mutex::default(),
            progress: Mutex::default(),
            served: Mutex::default(),
            measured_until: Mutex::new(measured_until),
            lull_until: Mutex::default(),
        })
    }

    /// Starts the clock, and a thread that measures the host until the recorder is dropped.
    pub(crate) fn new(print: Printer) -> Arc<Recorder> {
        let recorder = Recorder::start(print, 0);
        let shared = recorder.clone();
        std::thread::spawn(move || {
            while Arc::strong_count(&shared) > 1 {
                pressure::measure(shared.clock, &shared.history);
                *shared.measured_until.lock() = shared.now();
            }
        });
        recorder
    }

    /// Returns the nanoseconds since the start.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    /// Locks the history so far.
    pub fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    pub(crate) fn name(&self, member: usize) -> String {
        self.history().member_name(member_id(member))
    }

    /// Narrates a detail that needs no reason.
    pub fn note(&self, text: impl Into<String>) {
        self.step(text, "");
    }

    /// Narrates an event, and why it happened in a sentence that a student understands. The terminal gets each reason
    /// only once.
    pub fn step(&self, text: impl Into<String>, why: impl Into<String>) {
        let note = Note { at: self.now(), text: text.into(), why: why.into(), is_phase: false };
        let mut lines = format!("{:7.2} s  {}", Duration::from_nanos(note.at).as_secs_f64(), note.text);
        if !note.why.is_empty() && self.history().notes.iter().all(|earlier| earlier.why != note.why) {
            lines += &format!("\n{:13}{}", "", note.why);
        }
        (self.print)(&lines);
        self.history().notes.push(note);
    }

    /// Records and explains a fault that has just taken effect. Returns its index in the history.
    pub fn begin_fault(&self, fault: Fault) -> usize {
        let reason = why::fault(&self.history(), &fault);
        self.begin_fault_because(fault, &reason)
    }

    /// Like [`Recorder::begin_fault`], for a fault whose point is not the quorum.
    pub fn begin_fault_because(&self, fault: Fault, why: &str) -> usize {
        self.step(format!("fault: {}", fault.description), why);
        let now = self.now();
        let faults = &mut self.history().faults;
        faults.push(Fault { from: now, until: now, ..fault });
        faults.len() - 1
    }

    /// Records that the fault at `index` is about to be healed.
    pub fn end_fault(&self, index: usize) {
        self.history().faults[index].until = self.now();
    }

    /// Records an attempt of a probe that began at `called` and ends now, and narrates a change of its result.
    pub(crate) fn probe(&self, name: &str, called: u64, error: Option<String>) {
        let mut history = self.history();
        let samples = history.probes.entry(name.to_owned()).or_default();
        let before = Trend::of(samples);
        samples.push(ProbeSample { called, returned: self.now(), error: error.clone() });
        let trend = Trend::of(samples);
        let reason = why::probe_fails(&history);
        drop(history);
        let error = error.unwrap_or_default();
        match trend {
            _ if trend == before => {}
            Trend::Up => self.step(format!("probe {name} succeeds again"), why::PROBE_SUCCEEDS),
            Trend::Down => self.step(format!("probe {name} fails: {error}"), reason),
            Trend::Flapping => self.step(format!("probe {name} fails on and off"), reason),
        }
    }

    /// Judges a wait that began at `from` and has exceeded `limit`: `violation`, or unknown on a starved host.
    pub(crate) async fn missed_deadline(&self, from: u64, limit: Duration, violation: Verdict) -> Verdict {
        let until = self.now();
        // The measurement in progress may be the one that explains it, as after a suspended virtual machine.
        wait_until(MEASUREMENT_WAIT, async || *self.measured_until.lock() >= until).await;
        checker::starvation::missed_deadline(&self.history(), from..until, limit, violation)
    }

    /// Returns the time since `from` in which the host is known not to have been starved.
    pub(crate) fn healthy_time(&self, from: u64) -> Duration {
        let measured = self.measured_until.lock().saturating_sub(from);
        let history = self.history();
        let starved = history.starvation.iter().map(|time| time.until.saturating_sub(time.from.max(from)));
        Duration::from_nanos(measured.saturating_sub(starved.sum()))
    }

    /// Narrates the start of a phase.
    pub fn phase(&self, text: impl Into<String>) {
        let (at, text) = (self.now(), text.into());
        (self.print)(&format!("\n== {text}"));
        self.history().notes.push(Note { at, text, is_phase: true, why: String::new() });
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
    pub fn finding(&self, rule: &str, evidence: impl Into<String>, verdict: Verdict) {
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

    /// Makes the clients that write wait until `end`, when they all resume at once.
    pub(crate) fn begin_lull(&self, end: Instant) {
        *self.lull_until.lock() = Some(end);
    }

    /// Returns once no lull is in effect.
    pub(crate) async fn await_end_of_lull(&self) {
        let end = *self.lull_until.lock();
        if let Some(end) = end {
            tokio::time::sleep_until(end).await;
        }
    }

    pub(crate) fn progress(&self, member: usize) -> Progress {
        self.progress.lock().get(&member).copied().unwrap_or_default()
    }
}

/// Completes on SIGINT or SIGTERM, so that a run can clean up.
pub async fn interrupted() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => tokio::select! {
            _ = terminate.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
        },
        Err(_) => std::future::pending().await,
    }
}
