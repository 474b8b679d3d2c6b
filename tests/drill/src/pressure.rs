//! Records when the host is starved, from the kernel's pressure stall information (PSI) and from late timers.

use std::fs;
use std::time::Duration;

use checker::{History, Starvation};
use parking_lot::Mutex;

use crate::clock::Clock;

/// The length of one measurement, in nanoseconds: a tenth of the shortest default deadline.
const WINDOW: u64 = 500_000_000;
const TICK: Duration = Duration::from_millis(20);
/// The share of a window by which timers may be late in total. This catches what the host's PSI does not show: a
/// cgroup's quota, a suspended virtual machine, or a kernel without PSI.
const LATENESS_MAX: f64 = 0.3;

/// A line of a file in `/proc/pressure`.
struct Source {
    resource: &'static str,
    file: &'static str,
    /// `some` counts the time in which any task waited, and `full` that in which all did.
    line: &'static str,
    /// The share of the time above which the host is starved. A drill's own processes cause some waiting too.
    share_max: f64,
}

const SOURCES: [Source; 3] = [
    Source { resource: "memory", file: "memory", line: "full", share_max: 0.25 },
    Source { resource: "CPU", file: "cpu", line: "some", share_max: 0.75 },
    Source { resource: "disk I/O", file: "io", line: "full", share_max: 0.6 },
];

impl Source {
    /// Returns the time stalled since boot, or `None` if the kernel does not count it.
    fn stalled(&self) -> Option<Duration> {
        let text = fs::read_to_string(format!("/proc/pressure/{}", self.file)).ok()?;
        let line = text.lines().find(|line| line.starts_with(self.line))?;
        Some(Duration::from_micros(line.split_once("total=")?.1.parse().ok()?))
    }
}

/// Measures the host for one window, and adds it to the history if the host was starved.
pub(crate) fn measure(clock: Clock, history: &Mutex<History>) {
    let from = clock.now();
    let before = SOURCES.each_ref().map(Source::stalled);
    let mut slept = Duration::ZERO;
    while clock.now() < from + WINDOW {
        std::thread::sleep(TICK);
        slept += TICK;
    }
    let until = clock.now();
    let share = |time: Duration| time.div_duration_f64(Duration::from_nanos(until - from));
    let scarce = SOURCES.iter().zip(before).find(|(source, before)| {
        let readings = before.zip(source.stalled());
        readings.is_some_and(|(before, after)| share(after.saturating_sub(before)) > source.share_max)
    });
    let resource = match scarce {
        Some((source, _)) => source.resource,
        None if 1.0 - share(slept) > LATENESS_MAX => "CPU",
        None => return,
    };
    let all = &mut history.lock().starvation;
    match all.last_mut() {
        Some(last) if last.resource == resource && from - last.until < WINDOW => last.until = until,
        _ => all.push(Starvation { resource: resource.to_owned(), from, until }),
    }
}
