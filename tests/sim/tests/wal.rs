//! Crash tests of the write-ahead log (WAL): after a power loss, every completed call must be recovered, in
//! order.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use sim::env::{Crash, DiskConfig, Durability, Run, SimEnv, SimRng, SimRuntime, World, WorldConfig, run};
use store_api::{LogIndex, MemberId, Term};
use store_env::Env;
use store_log::{Log, LogConfig, LogEntry, LogPosition, Recovered, Vote};

const ONE: MemberId = MemberId(1);

/// The expected contents of the log after a call.
#[derive(Clone, Debug, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, LogEntry>,
    purged: Option<LogPosition>,
    vote: Option<Vote>,
}

impl Model {
    fn last(&self) -> Option<LogPosition> {
        self.entries.values().next_back().map(|entry| entry.position).or(self.purged)
    }
}

/// The expected state after each call, and the number of calls that have completed.
#[derive(Debug, Default)]
struct History {
    states: Vec<Model>,
    completed: usize,
}

#[derive(Clone, Debug)]
struct Member {
    history: Arc<Mutex<History>>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl Member {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Records a call before it is made and returns its number.
    fn called(&self, change: impl FnOnce(&mut Model)) -> usize {
        let mut history = self.history();
        let mut model = history.states.last().cloned().unwrap_or_default();
        change(&mut model);
        history.states.push(model);
        history.states.len()
    }

    fn completed(&self, call: usize) {
        let mut history = self.history();
        history.completed = history.completed.max(call);
    }

    fn violation(&self, what: String) {
        self.violations.lock().push(what);
    }

    /// Checks that the recovered log matches a state at or after the last completed call, and continues from
    /// that state.
    async fn check_recovered(&self, log: &Log<SimEnv>, recovered: &Recovered) -> Option<()> {
        let first = log.first_index().unwrap_or(LogIndex(u64::MAX));
        let entries = match log.entries(first, LogIndex(u64::MAX), u64::MAX).await {
            Ok(entries) => entries,
            Err(error) => {
                self.violation(format!("unreadable: {error}"));
                return None;
            }
        };
        let found = Model {
            entries: entries.into_iter().map(|entry| (entry.position.index.0, entry)).collect(),
            purged: recovered.state.purged,
            vote: recovered.state.vote,
        };
        let mut history = self.history();
        let completed = history.completed;
        let before =
            |call: usize| call.checked_sub(1).map_or(Model::default(), |at| history.states[at].clone());
        let Some(call) = (completed..=history.states.len()).rev().find(|call| before(*call) == found) else {
            drop(history);
            self.violation(format!("after call {completed}: {:?} {:?}", recovered, found.last()));
            return None;
        };
        history.states.truncate(call);
        history.completed = call;
        Some(())
    }

    /// Runs one incarnation: opens the log and makes random calls until it is killed.
    async fn run_incarnation(self, env: SimEnv, mut rng: SimRng) {
        let config = LogConfig {
            segment_bytes: 24 * 1024,
            first_segment_bytes: 16 * 1024,
            cache_bytes_max: 4096,
            ..LogConfig::default()
        };
        let (log, recovered) = match Log::open(&env, Path::new("raft/log"), config).await {
            Ok(opened) => opened,
            Err(error) => return self.violation(format!("{error}")),
        };
        if self.check_recovered(&log, &recovered).await.is_none() {
            return;
        }
        loop {
            self.call(&log, &mut rng).await;
            if rng.chance(1, 4) {
                SimRuntime::sleep(rng.duration(Duration::ZERO, Duration::from_millis(5))).await;
            }
        }
    }

    async fn call(&self, log: &Log<SimEnv>, rng: &mut SimRng) {
        let model = self.history().states.last().cloned().unwrap_or_default();
        let next = model.last().map_or(0, |last| last.index.0 + 1);
        let term = Term(model.last().map_or(0, |last| last.term.0) + rng.below(2));
        match rng.below(20) {
            0 => {
                let vote = Vote {
                    term: Term(rng.below(1000)),
                    voted_for: rng.chance(1, 2).then_some(ONE),
                    committed: rng.chance(1, 2),
                };
                let call = self.called(|model| model.vote = Some(vote));
                if log.save_vote(vote).await.is_ok() {
                    self.completed(call);
                }
            }
            1 if !model.entries.is_empty() => {
                let first = model.entries.keys().next().copied().unwrap_or(0);
                let after = (first + rng.below(next - first + 1)).checked_sub(1).map(LogIndex);
                let call =
                    self.called(|model| model.entries.retain(|index, _| Some(LogIndex(*index)) <= after));
                if log.truncate_after(after).await.is_ok() {
                    self.completed(call);
                }
            }
            2 | 4 if model.entries.len() > 20 => {
                let up_to = model.entries.values().nth(rng.below(20) as usize).map(|entry| entry.position);
                let up_to = up_to.expect("there are more than 20");
                let call = self.called(|model| {
                    model.entries.retain(|index, _| *index > up_to.index.0);
                    model.purged = Some(up_to);
                });
                if log.purge(up_to).await.is_ok() {
                    self.completed(call);
                }
            }
            3 => {
                if let Some(last) = model.last() {
                    log.save_committed(last).await.expect("the log accepts the call");
                }
            }
            _ => {
                let entries: Vec<LogEntry> = (0..1 + rng.below(4))
                    .map(|more| LogEntry {
                        position: LogPosition { term, leader: ONE, index: LogIndex(next + more) },
                        payload: Bytes::from(vec![rng.next() as u8; rng.below(1200) as usize]),
                    })
                    .collect();
                // A crash may keep only a prefix of the entries of one call.
                let call = entries.iter().fold(0, |_, entry| {
                    self.called(|model| drop(model.entries.insert(entry.position.index.0, entry.clone())))
                });
                let member = self.clone();
                let done = move |result: std::io::Result<()>| {
                    if result.is_ok() {
                        member.completed(call);
                    }
                };
                log.append(entries, done).await.expect("the log accepts the call");
            }
        }
    }
}

/// Runs several incarnations of one member, each ended by a power loss at a random time.
fn crash_loop(seed: u64, durability: Durability) -> Run<Vec<String>> {
    let disk = DiskConfig { durability, ..DiskConfig::default() };
    let config = WorldConfig { disk, members: 1, ..WorldConfig::new(seed) };
    run(config, |world: World| async move {
        let mut rng = world.rng("lives");
        let member = Member { history: Arc::default(), violations: Arc::default() };
        for _ in 0..12 {
            let (incarnation, incarnation_rng) = (member.clone(), SimRng::new(rng.next(), 0));
            world.start(ONE, |env| incarnation.run_incarnation(env, incarnation_rng));
            let span = if rng.chance(1, 3) { 10 } else { 400 };
            world.sleep(rng.duration(Duration::ZERO, Duration::from_millis(span))).await;
            world.kill(ONE, Crash::Power);
        }
        let violations = member.violations.lock();
        violations.clone()
    })
}

#[test]
fn completed_calls_survive_power_loss() {
    for seed in 0..25 {
        let violations = crash_loop(seed, Durability::Durable).outcome.expect("the run finishes");
        assert_eq!(violations, Vec::<String>::new(), "seed {seed}");
    }
}

/// A killed process leaves unsynced frames, which the next incarnation reads from the page cache.
#[test]
fn power_loss_during_recovery_from_a_kill_leaves_a_valid_log() {
    for seed in 0..40 {
        let config = WorldConfig { members: 1, ..WorldConfig::new(seed) };
        let run = run(config, |world: World| async move {
            let mut rng = world.rng("lives");
            let member = Member { history: Arc::default(), violations: Arc::default() };
            for crash in [Crash::Process, Crash::Power].into_iter().cycle().take(40) {
                let (incarnation, incarnation_rng) = (member.clone(), SimRng::new(rng.next(), 0));
                world.start(ONE, |env| incarnation.run_incarnation(env, incarnation_rng));
                let span = if crash == Crash::Power { 10 } else { 40 };
                world.sleep(rng.duration(Duration::ZERO, Duration::from_millis(span))).await;
                world.kill(ONE, crash);
            }
            member.violations.lock().clone()
        });
        assert_eq!(run.outcome, Ok(Vec::new()), "seed {seed}");
    }
}

#[test]
fn a_disk_that_acknowledges_too_early_is_caught() {
    let early_ack = Durability::AcknowledgesEarly(Duration::from_millis(20));
    let caught = (0..20)
        .filter(|seed| !crash_loop(*seed, early_ack).outcome.expect("the run finishes").is_empty())
        .count();
    assert!(caught >= 10, "{caught} of 20");
}

#[test]
fn the_log_is_deterministic() {
    let (one, two) = (crash_loop(7, Durability::Durable), crash_loop(7, Durability::Durable));
    assert_eq!((one.trace_hash, one.events), (two.trace_hash, two.events));
}

#[test]
fn failed_write_poisons_the_log_and_fails_all_callers() {
    let config = WorldConfig { members: 1, ..WorldConfig::new(1) };
    let run = run(config, |world: World| async move {
        let disk = world.disk(ONE);
        let work = world.start(ONE, move |env: SimEnv| async move {
            let (log, _) = Log::open(
                &env,
                Path::new("log"),
                LogConfig { first_segment_bytes: 64 << 10, ..LogConfig::default() },
            )
            .await
            .expect("the disk works");
            let entry = |index| LogEntry {
                position: LogPosition { index: LogIndex(index), ..LogPosition::default() },
                payload: Bytes::from_static(b"x"),
            };
            log.append(vec![entry(0)], |_| {}).await.expect("the log is healthy");
            log.flush().await.expect("the disk works");
            disk.set_failing(true);
            let reported = Arc::new(Mutex::new(None));
            let report = reported.clone();
            log.append(vec![entry(1)], move |result| {
                *report.lock() = Some(result.is_err());
            })
            .await
            .expect("the failure is not detected yet");
            let vote = log.save_vote(Vote::default()).await;
            env.disk().set_failing(false);
            let later = log.append(vec![entry(2)], |_| {}).await;
            let reported = *reported.lock();
            (reported, vote.is_err(), later.is_err())
        });
        work.await.expect("the task is not killed")
    });
    assert_eq!(run.outcome, Ok((Some(true), true, true)));
}
