//! Judges a run.

use serde::Serialize;

use super::timeline::{BASELINE, CAPACITY, Schedule, Second, Source, mean, p99_ms};

/// The time after the overload within which latency has to be normal, and for how long it has to stay so.
pub(super) const RECOVERY_SECONDS: usize = 10;
pub(super) const STABLE_SECONDS: usize = 5;
pub(super) const SECOND_TENANT_P99_MS: f64 = 1000.0;
const THROUGHPUT_SHARE: f64 = 0.7;
/// The share of the requested load without which a run proves nothing.
const OFFERED_SHARE: f64 = 0.9;
/// Throughput is averaged over this time, so that one slow sync is not a collapse.
const WINDOW_SECONDS: usize = 5;
/// A p99 is normal up to twice that of the baseline, within these bounds. The lower one allows for the noise of a
/// single second, and the upper one keeps a bad baseline from excusing everything.
const NORMAL_P99_MS: (f64, f64) = (250.0, 1000.0);

/// The results of one mix on one system.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Run {
    pub(super) mix: String,
    pub(super) system: &'static str,
    pub(super) is_peer: bool,
    pub(super) version: String,
    pub(super) schedule: Schedule,
    /// `None` if the cluster did not answer after the run.
    pub(super) had_election: Option<bool>,
    /// `None` if the cluster did not answer after the run.
    pub(super) lost_nodes: Option<usize>,
    pub(super) ended_processes: usize,
    pub(super) first_error: Option<String>,
    pub(super) seconds: Vec<Second>,
}

/// One figure of a run, and its objective if it has one.
#[derive(Serialize)]
pub(super) struct Finding {
    pub(super) what: &'static str,
    pub(super) value: String,
    pub(super) objective: String,
    pub(super) is_missed: bool,
}

impl Finding {
    fn new(what: &'static str, value: String) -> Finding {
        Finding { what, value, objective: String::new(), is_missed: false }
    }

    fn must_be(self, objective: &str, is_met: bool) -> Finding {
        Finding { objective: objective.to_owned(), is_missed: !is_met, ..self }
    }
}

fn throughput(seconds: &[Second]) -> f64 {
    mean(seconds, |second| second.completed as f64)
}

/// Returns the operations per second of the closed-loop clients.
pub(super) fn capacity(seconds: &[Second]) -> f64 {
    throughput(&seconds[CAPACITY])
}

/// Returns the seconds from the end of the overload until the latency of the load and of the second tenant was normal.
pub(super) fn recovery(seconds: &[Second], schedule: Schedule) -> Option<usize> {
    let after = seconds.get(schedule.held().end..)?;
    let limits = [Source::Load, Source::SecondTenant].map(|source| {
        (source, (2.0 * p99_ms(&seconds[BASELINE], source)).clamp(NORMAL_P99_MS.0, NORMAL_P99_MS.1))
    });
    let is_normal =
        |second: &[Second]| limits.iter().all(|(source, limit)| p99_ms(second, *source) <= *limit);
    after.windows(STABLE_SECONDS).position(|window| window.chunks(1).all(is_normal))
}

impl Run {
    pub(super) fn findings(&self) -> Vec<Finding> {
        let (held, capacity) = (&self.seconds[self.schedule.held()], capacity(&self.seconds));
        let offered = mean(held, |second| second.load.offered() as f64) / capacity;
        let sent = mean(held, |second| second.load.sent() as f64) / capacity;
        let required = OFFERED_SHARE * self.schedule.multiple;
        let window = WINDOW_SECONDS.min(held.len());
        let peak = self.seconds.windows(window).map(throughput).fold(capacity, f64::max);
        let lowest = held.windows(window).map(throughput).fold(peak, f64::min);
        let p99 = p99_ms(&self.seconds[BASELINE.end..self.schedule.held().end], Source::SecondTenant);
        let recovery = recovery(&self.seconds, self.schedule);
        let memory = self.seconds.iter().map(|second| second.memory_mib).fold(0.0, f64::max);
        let percent = |share: f64| format!("{:.0} %", share * 100.0);
        let rate = |figure| format!("{:.0}/s", mean(held, figure));
        let election = self.had_election.map_or("unknown", |had| if had { "yes" } else { "no" });
        vec![
            Finding::new("capacity", format!("{capacity:.0}/s")),
            Finding::new("offered load", format!("{offered:.1}x"))
                .must_be(&format!("at least {required:.1}x"), offered >= required),
            Finding::new("load that got a stream", format!("{sent:.1}x")),
            Finding::new("useful", rate(|second| second.completed as f64)),
            Finding::new("refused with 429", rate(|second| second.load.refused as f64)),
            Finding::new("timed out", rate(|second| second.load.timed_out as f64)),
            Finding::new("failed otherwise", rate(|second| second.load.failed as f64)),
            Finding::new("lowest useful throughput", format!("{} of {peak:.0}/s", percent(lowest / peak)))
                .must_be(&format!("above {}", percent(THROUGHPUT_SHARE)), lowest > THROUGHPUT_SHARE * peak),
            Finding::new("second tenant's p99", format!("{p99:.0} ms"))
                .must_be(&format!("under {SECOND_TENANT_P99_MS} ms"), p99 < SECOND_TENANT_P99_MS),
            Finding::new("election", election.to_owned()).must_be("no", self.had_election == Some(false)),
            Finding::new("lost nodes", self.lost_nodes.map_or("unknown".to_owned(), |lost| lost.to_string()))
                .must_be("0", self.lost_nodes == Some(0)),
            Finding::new("ended processes", self.ended_processes.to_string())
                .must_be("0", self.ended_processes == 0),
            Finding::new(
                "recovery",
                recovery.map_or(format!("over {RECOVERY_SECONDS} s"), |time| format!("{time} s")),
            )
            .must_be(
                &format!("within {RECOVERY_SECONDS} s"),
                recovery.is_some_and(|time| time <= RECOVERY_SECONDS),
            ),
            Finding::new("peak memory", format!("{memory:.0} MiB")),
            Finding::new("masters' CPU", percent(mean(held, |second| second.server_cpu_seconds))),
            Finding::new("generator's CPU", percent(mean(held, |second| second.client_cpu_seconds))),
        ]
    }

    /// Returns the names of the objectives that were missed.
    pub(super) fn missed(&self) -> Vec<&'static str> {
        self.findings().iter().filter(|finding| finding.is_missed).map(|finding| finding.what).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::timeline::Outcomes;
    use super::*;

    /// Returns a run that serves 100 operations a second and refuses the rest. It is overloaded from second 10 to 30.
    fn good_run() -> Run {
        let schedule = Schedule { multiple: 10.0, ramp: 3, hold: 20 };
        let outcomes = |due| Outcomes { due, useful_ms: vec![10.0; 100], ..Outcomes::default() };
        let second = |index| Second {
            load: outcomes(if schedule.held().contains(&index) { 1000 } else { 100 }),
            second_tenant: outcomes(100),
            completed: 100,
            ..Second::default()
        };
        Run {
            mix: String::new(),
            system: "xebec",
            is_peer: false,
            version: String::new(),
            schedule,
            had_election: Some(false),
            lost_nodes: Some(0),
            ended_processes: 0,
            first_error: None,
            seconds: (0..50).map(second).collect(),
        }
    }

    fn missed_with(seconds: std::ops::Range<usize>, change: fn(&mut Second)) -> Vec<&'static str> {
        let mut run = good_run();
        run.seconds[seconds].iter_mut().for_each(change);
        run.missed()
    }

    #[test]
    fn a_short_dip_and_a_timely_recovery_pass() {
        assert!(missed_with(15..16, |second| second.completed = 0).is_empty());
        assert!(missed_with(30..40, |second| second.load.useful_ms.clear()).is_empty());
    }

    #[test]
    fn each_objective_can_be_missed() {
        assert_eq!(missed_with(10..30, |second| second.load.skipped = 200), ["offered load"]);
        assert_eq!(missed_with(25..30, |second| second.completed = 69), ["lowest useful throughput"]);
        assert_eq!(missed_with(7..12, |second| second.completed = 150), ["lowest useful throughput"]);
        assert_eq!(missed_with(10..30, |second| second.second_tenant.due += 2), ["second tenant's p99"]);
        assert_eq!(missed_with(30..41, |second| second.load.useful_ms.clear()), ["recovery"]);
        assert_eq!(missed_with(32..50, |second| second.second_tenant.useful_ms.fill(300.0)), ["recovery"]);
        let broken = Run { had_election: Some(true), lost_nodes: Some(1), ended_processes: 1, ..good_run() };
        assert_eq!(broken.missed(), ["election", "lost nodes", "ended processes"]);
        assert_eq!(
            Run { had_election: None, lost_nodes: None, ..good_run() }.missed(),
            ["election", "lost nodes"]
        );
    }
}
