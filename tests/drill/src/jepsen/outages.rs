//! `xebec bench outages`: how long writes stop on slow disks and slow or thin links, with default settings, beside etcd.
//!
//! Each row is a cluster of three members. Clients write to every member at a fixed rate, without waiting for earlier
//! responses, so that a request that hangs does not delay the sight of a recovery. Rows mostly wait, and run side by
//! side.

use std::fmt::{self, Display, Formatter};
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use etcd_client::Client as Etcd;
use futures::future::{join_all, try_join_all};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;
use testbed::peer_links::Bandwidth;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, sleep, sleep_until, timeout};

use super::client::attempt;
use super::members::{Members, Setup};
use crate::nemesis::Target;
use crate::nemesis::large_values::incompressible;
use crate::recorder::{Printer, interrupted, wait_until};

const MEMBERS: usize = 3;
/// The time between two writes, which is the resolution of the outages.
const WRITE_INTERVAL: Duration = Duration::from_millis(25);
/// Longer than etcd's own limit of seven seconds, so that the server decides what fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a cluster counts as not serving.
const SERVE_WAIT: Duration = Duration::from_secs(120);
/// The time between a recovery and the next step.
const CALM: Duration = Duration::from_secs(2);
/// The time for requests to reach a member after clients have stopped choosing it.
const ARRIVAL: Duration = Duration::from_millis(50);
/// Disks count as fast up to this delay. On them, the median outage after a kill must stay below [`KILL_BUDGET`].
const FAST_DISK: Duration = Duration::from_millis(1);
const KILL_BUDGET: Duration = Duration::from_millis(700);
/// The sizes of the large values on thin links. Each is written through the leader, and then through a follower.
const LARGE_BYTES: [usize; 2] = [1_000_000, Members::VALUE_BYTES_MAX];
/// After a large value, Xebec counts as not serving if it stops for this much more than twice as long as etcd.
const LARGE_MARGIN: Duration = Duration::from_secs(5);

/// The header of a table of [`Row::cells`].
pub const COLUMNS: [&str; 11] = [
    "CONDITION",
    "SYSTEM",
    "FORMS",
    "RESTARTS",
    "HOLD: ELECTIONS",
    "FAILED",
    "SIGTERM: P50/MAX",
    "FAILED",
    "KILL: P50/MAX",
    "LARGE: P50/MAX",
    "FAILED",
];

/// What all members of a cluster are subject to, from their first start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// Every sync takes this much longer.
    Fsync(Duration),
    /// The round trip between two members takes this much longer.
    RoundTrip(Duration),
    /// Each member can send this many Mbit/s to the others together, and clients also write large values.
    Bandwidth(NonZeroU32),
}

impl Display for Condition {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Condition::Fsync(time) => write!(f, "fsync {} ms", time.as_millis()),
            Condition::RoundTrip(time) => write!(f, "round trip {} ms", time.as_millis()),
            Condition::Bandwidth(mbit) => write!(f, "{mbit} Mbit/s"),
        }
    }
}

/// The parameters of the table.
#[derive(Clone, Debug)]
pub struct Options {
    /// The `xebec` binary.
    pub xebec: PathBuf,
    /// The etcd binary to compare with, if any.
    pub etcd: Option<PathBuf>,
    /// The conditions, each of which gets a row for each binary.
    pub conditions: Vec<Condition>,
    /// How long the cluster must keep its leader.
    pub hold: Duration,
    /// How often the leader is restarted, and how often it is killed.
    pub rounds: usize,
}

/// The measurements of one cluster. Those after a step that failed are missing.
#[derive(Clone, Debug)]
pub struct Row {
    condition: Condition,
    is_etcd: bool,
    /// The time from the first start until every member has acknowledged a write.
    forms: Option<Duration>,
    /// The same after all members were killed.
    restarts: Option<Duration>,
    /// The terms that passed and the writes that failed without any fault.
    hold: Option<(u64, usize)>,
    /// The longest time without an acknowledged write, for each graceful restart of the leader.
    graceful: Vec<Duration>,
    /// The writes that failed in graceful restarts of leaders and followers. Those sent to a member between its signal
    /// and its return do not count: a client would have chosen another.
    graceful_failures: usize,
    /// The longest time without an acknowledged write, for each kill of the leader.
    kills: Vec<Duration>,
    /// The longest time without an acknowledged small write, for each large value.
    large: Vec<Duration>,
    /// The large values that were not acknowledged.
    large_failures: usize,
    /// Why a step failed.
    problem: Option<String>,
}

fn median(times: &[Duration]) -> Option<Duration> {
    let mut sorted = times.to_vec();
    sorted.sort();
    sorted.get(sorted.len() / 2).copied()
}

impl Row {
    fn new(condition: Condition, is_etcd: bool) -> Row {
        Row {
            condition,
            is_etcd,
            forms: None,
            restarts: None,
            hold: None,
            graceful: Vec::new(),
            graceful_failures: 0,
            kills: Vec::new(),
            large: Vec::new(),
            large_failures: 0,
            problem: None,
        }
    }

    fn system(&self) -> &'static str {
        if self.is_etcd { "etcd" } else { "xebec" }
    }

    /// Returns the row of a table with the header [`COLUMNS`].
    pub fn cells(&self) -> Vec<String> {
        let seconds = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        let spread = |times: &[Duration]| {
            Some(format!("{:.2}/{:.2} s", median(times)?.as_secs_f64(), times.iter().max()?.as_secs_f64()))
        };
        let measured = [
            self.forms.map(seconds),
            self.restarts.map(seconds),
            self.hold.map(|(elections, _)| elections.to_string()),
            self.hold.map(|(_, failed)| failed.to_string()),
            spread(&self.graceful),
            (!self.graceful.is_empty()).then(|| self.graceful_failures.to_string()),
            spread(&self.kills),
            spread(&self.large),
            (!self.large.is_empty()).then(|| self.large_failures.to_string()),
        ];
        let mut cells = vec![self.condition.to_string(), self.system().to_owned()];
        cells.extend(measured.map(|cell| cell.unwrap_or_else(|| "-".to_owned())));
        cells
    }

    /// Returns the step that failed, if any, and for Xebec every result that misses its goal. Some goals are relative to
    /// etcd's row for the same condition in `table`.
    pub fn remarks(&self, table: &[Row]) -> Vec<String> {
        let mut remarks = Vec::from_iter(self.problem.clone());
        if !self.is_etcd {
            if self.hold.is_some_and(|(elections, _)| elections > 0) {
                remarks.push("did not keep its leader".to_owned());
            }
            let is_fast = matches!(self.condition, Condition::Fsync(time) if time <= FAST_DISK);
            if is_fast && self.graceful_failures > 0 {
                remarks.push("graceful restarts failed requests".to_owned());
            }
            if is_fast && median(&self.kills).is_some_and(|outage| outage >= KILL_BUDGET) {
                remarks.push(format!("the median outage after a kill is not below {KILL_BUDGET:?}"));
            }
            if let Some(etcd) = table.iter().find(|row| row.is_etcd && row.condition == self.condition) {
                let longest = self.large.iter().max().zip(etcd.large.iter().max());
                if longest.is_some_and(|(own, etcd)| *own > *etcd * 2 + LARGE_MARGIN) {
                    remarks.push("did not serve after a large value, while etcd did".to_owned());
                }
                if etcd.problem.is_none() && etcd.large_failures == 0 && self.large_failures > 0 {
                    remarks.push("failed large writes, while etcd acknowledged all".to_owned());
                }
            }
        }
        remarks.into_iter().map(|remark| format!("{}, {}: {remark}", self.condition, self.system())).collect()
    }

    /// Returns whether this row is etcd's, or meets all goals.
    pub fn passes(&self, table: &[Row]) -> bool {
        self.is_etcd || self.remarks(table).is_empty()
    }
}

/// Measures all rows at once, and narrates their progress to `print`.
pub fn run(options: &Options, print: &Printer) -> Result<Vec<Row>> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for condition in options.conditions.iter().copied() {
            threads.push(scope.spawn(move || run_row(options, condition, None, print)));
            if let Some(etcd) = &options.etcd {
                threads.push(scope.spawn(move || run_row(options, condition, Some(etcd), print)));
            }
        }
        threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a measurement panicked"))?)
            .collect()
    })
}

fn run_row(options: &Options, condition: Condition, etcd: Option<&PathBuf>, print: &Printer) -> Result<Row> {
    let mut setup = Setup::new(etcd.unwrap_or(&options.xebec), etcd.is_some(), MEMBERS);
    let mut delay = Duration::ZERO;
    let mut bandwidth = None;
    match condition {
        Condition::Fsync(time) => setup.program.fsync_delay = time,
        Condition::RoundTrip(time) => delay = time / 2,
        Condition::Bandwidth(mbit) => bandwidth = Some(Bandwidth { members: (0..MEMBERS).collect(), mbit }),
    }
    let mut row = Row::new(condition, etcd.is_some());
    let name = format!("{condition}, {}", row.system());
    let narrate = |step: &str| print(&format!("{name}: {step}"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let outcome = runtime.block_on(async {
        let members = Box::pin(Members::create(setup)).await?;
        members.links()?.change(|links| {
            links.delay = delay;
            links.bandwidth = bandwidth;
        });
        let load = Load::start(&members);
        tokio::select! {
            outcome = Box::pin(measure(&load, options, &mut row, &narrate)) => Ok(outcome),
            () = interrupted() => Err(anyhow!("interrupted")),
        }
    })?;
    row.problem = outcome.err().map(|error| format!("{error:#}"));
    narrate(row.problem.as_deref().unwrap_or("done"));
    Ok(row)
}

async fn measure(load: &Load<'_>, options: &Options, row: &mut Row, narrate: &dyn Fn(&str)) -> Result<()> {
    let (members, all) = (load.members, Vec::from_iter(0..MEMBERS));
    row.forms = Some(load.start_members(&all).await.context("did not form")?);
    load.settle().await;
    try_join_all(all.iter().map(|member| members.stop(*member, Signal::SIGKILL))).await?;
    row.restarts = Some(load.start_members(&all).await.context("did not restart")?);

    narrate("holding its leader");
    load.settle().await;
    let before = term(members).await?;
    sleep(options.hold).await;
    row.hold = Some((term(members).await?.saturating_sub(before), load.failures().await));

    narrate("restarting members");
    for _ in 0..options.rounds {
        for offset in [0, 1] {
            let member = (members.leader().await? + offset) % MEMBERS;
            let outage = load.restart(member).await.context("failed in a graceful restart")?;
            if offset == 0 {
                row.graceful.push(outage);
            }
            row.graceful_failures += load.failures().await;
            if let Some(failure) = &load.log.lock().first_failure {
                narrate(&format!("while member {} restarted, {failure}", member + 1));
            }
            load.settle().await;
        }
    }

    narrate("killing leaders");
    for _ in 0..options.rounds {
        let leader = members.leader().await?;
        let killed = Instant::now();
        members.stop(leader, Signal::SIGKILL).await?;
        load.await_service(&[(leader + 1) % MEMBERS, (leader + 2) % MEMBERS], Instant::now())
            .await
            .context("did not fail over")?;
        row.kills.push(load.outage(killed));
        load.start_members(&[leader]).await.context("the killed leader did not return")?;
        load.settle().await;
    }

    if let Condition::Bandwidth(mbit) = row.condition {
        narrate("writing large values");
        write_large_values(load, &Bandwidth { members: all, mbit }, row).await?;
    }
    members.check_exits()
}

async fn write_large_values(load: &Load<'_>, bandwidth: &Bandwidth, row: &mut Row) -> Result<()> {
    let mut random = StdRng::seed_from_u64(0);
    for bytes in LARGE_BYTES {
        for offset in [0, 1] {
            let member = (load.members.leader().await? + offset) % MEMBERS;
            let value = incompressible(bytes, &mut random);
            let called = Instant::now();
            if timeout(SERVE_WAIT, load.members.write_large(member, value)).await != Ok(true) {
                row.large_failures += 1;
            }
            // A write that has failed may still be on its way to the leader, and stop the others only later.
            sleep_until(called + bandwidth.time_for(bytes * MEMBERS)).await;
            let resumed = load.await_service(&bandwidth.members, Instant::now()).await;
            resumed.with_context(|| format!("did not serve after a value of {bytes} bytes"))?;
            row.large.push(load.outage(called));
            load.settle().await;
        }
    }
    Ok(())
}

/// Returns the highest term of any member.
async fn term(members: &Members) -> Result<u64> {
    let statuses =
        join_all(members.clients.iter().map(async |etcd| attempt(etcd.clone().status()).await)).await;
    statuses
        .into_iter()
        .flatten()
        .map(|status| status.raft_term())
        .max()
        .context("no member reports its term")
}

/// A write that has ended.
struct Write {
    member: usize,
    called: Instant,
    returned: Instant,
    is_acknowledged: bool,
    /// Whether it only probed a member that clients were avoiding.
    is_probe: bool,
}

#[derive(Default)]
struct Log {
    /// The writes that have ended since the last [`Load::settle`].
    writes: Vec<Write>,
    /// The invocation times of the writes in flight.
    pending: Vec<Instant>,
    /// The member that is being restarted.
    avoided: Option<usize>,
    /// A description of the first write that has failed since the last [`Load::settle`].
    first_failure: Option<String>,
}

/// The clients of one cluster. They stop on drop.
struct Load<'a> {
    members: &'a Members,
    log: Arc<Mutex<Log>>,
    _task: JoinSet<()>,
}

async fn write_steadily(clients: Vec<Etcd>, log: Arc<Mutex<Log>>) {
    let (mut ticks, mut writes) = (tokio::time::interval(WRITE_INTERVAL), JoinSet::new());
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for (member, etcd) in clients.iter().enumerate().cycle() {
        ticks.tick().await;
        while writes.try_join_next().is_some() {}
        let (mut kv, log, called) = (etcd.kv_client(), log.clone(), Instant::now());
        let is_probe = log.lock().avoided == Some(member);
        log.lock().pending.push(called);
        writes.spawn(async move {
            let response =
                timeout(WRITE_TIMEOUT, Box::pin(kv.put(format!("load-{member}"), [b'x'; 256], None))).await;
            let is_acknowledged = matches!(response, Ok(Ok(_)));
            let mut log = log.lock();
            if !is_acknowledged && !is_probe && log.first_failure.is_none() {
                let error = response
                    .ok()
                    .and_then(Result::err)
                    .map_or("no response".to_owned(), |error| error.to_string());
                log.first_failure = Some(format!(
                    "a write to member {} failed after {:.1?}: {error}",
                    member + 1,
                    called.elapsed()
                ));
            }
            log.pending.retain(|pending| *pending != called);
            log.writes.push(Write { member, called, returned: Instant::now(), is_acknowledged, is_probe });
        });
    }
}

impl Load<'_> {
    fn start(members: &Members) -> Load<'_> {
        let (log, mut task) = (Arc::<Mutex<Log>>::default(), JoinSet::new());
        task.spawn(write_steadily(members.clients.clone(), log.clone()));
        Load { members, log, _task: task }
    }

    /// Waits until each of `members` has acknowledged a write that was invoked after `since`.
    async fn await_service(&self, members: &[usize], since: Instant) -> Result<()> {
        let serves = |member: &usize| {
            let log = self.log.lock();
            log.writes
                .iter()
                .any(|write| write.member == *member && write.called > since && write.is_acknowledged)
        };
        let is_over = async || members.iter().all(serves) || self.members.check_exits().is_err();
        ensure!(wait_until(SERVE_WAIT, is_over).await, "no service within {SERVE_WAIT:?}");
        self.members.check_exits()
    }

    /// Starts `members`, and returns the time until all of them served.
    async fn start_members(&self, members: &[usize]) -> Result<Duration> {
        let started = Instant::now();
        members.iter().try_for_each(|member| self.members.start(*member))?;
        self.await_service(members, started).await?;
        Ok(started.elapsed())
    }

    /// Restarts a member gracefully, and returns the outage.
    async fn restart(&self, member: usize) -> Result<Duration> {
        self.log.lock().avoided = Some(member);
        sleep(ARRIVAL).await;
        let signaled = Instant::now();
        self.members.stop(member, Signal::SIGTERM).await?;
        self.start_members(&[member]).await?;
        self.log.lock().avoided = None;
        Ok(self.outage(signaled))
    }

    /// Returns the longest time without an acknowledgment, from `since` to the latest one.
    fn outage(&self, since: Instant) -> Duration {
        let (mut previous, mut longest) = (since, Duration::ZERO);
        for write in
            self.log.lock().writes.iter().filter(|write| write.is_acknowledged && write.returned > since)
        {
            longest = longest.max(write.returned - previous);
            previous = write.returned;
        }
        longest
    }

    /// Waits for the writes that are in flight now.
    async fn drain(&self) {
        let now = Instant::now();
        wait_until(SERVE_WAIT, async || self.log.lock().pending.iter().all(|called| *called > now)).await;
    }

    /// Returns the number of writes that have failed since the last [`Load::settle`], including those in flight now.
    async fn failures(&self) -> usize {
        self.drain().await;
        self.log.lock().writes.iter().filter(|write| !write.is_acknowledged && !write.is_probe).count()
    }

    /// Lets the effects of the last step end, and forgets its writes.
    async fn settle(&self) {
        sleep(CALM).await;
        self.drain().await;
        self.log.lock().writes.clear();
        self.log.lock().first_failure = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn xebec_must_serve_large_values_where_etcd_does() {
        let row = |is_etcd, seconds, large_failures| Row {
            large: vec![Duration::from_secs(seconds)],
            large_failures,
            ..Row::new(Condition::Bandwidth(NonZeroU32::MIN), is_etcd)
        };
        assert!(row(false, 5, 0).passes(&[row(true, 4, 0)]));
        assert!(!row(false, 60, 0).passes(&[row(true, 4, 0)]));
        assert!(!row(false, 5, 1).passes(&[row(true, 4, 0)]));
        assert!(row(false, 20, 1).passes(&[row(true, 17, 1)]));
    }
}
