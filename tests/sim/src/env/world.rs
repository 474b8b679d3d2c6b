//! The simulated world: the members' disks, network and clocks, and the controls that a scenario uses to
//! inject faults.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;
use store_api::{Member, MemberId};
use store_env::{BootInstant, Env};

use super::disk::{DiskConfig, SimDisk};
use super::executor::{Executor, Finished, Stalled, record};
use super::history::SimHistory;
use super::net::{NetConfig, SimNet, SimPeers};
use super::random::SimRng;
use super::runtime::{JoinHandle, SimRuntime};
use super::tag::Tag;

/// Stack size of a simulation thread, large enough for deeply nested futures in debug builds.
pub(crate) const STACK_BYTES: usize = 32 << 20;

/// The configuration of a simulated world.
#[derive(Clone, Debug)]
pub struct WorldConfig {
    /// The seed of all randomness.
    pub seed: u64,
    /// The initial number of members, with IDs starting at 1. More can be added later.
    pub members: u64,
    /// The initial configuration of every disk.
    pub disk: DiskConfig,
    /// The initial configuration of the network.
    pub net: NetConfig,
    /// The largest deviation of a member's clock rate from virtual time, in parts per million.
    pub drift_ppm: u64,
    /// The virtual time after which the scenario is aborted.
    pub time_max: Duration,
    /// Number of most recent events kept as text. Does not affect the trace hash.
    pub trace_lines_max: usize,
}

impl WorldConfig {
    /// Returns a configuration with three members, default disks and network, and a limit of ten minutes.
    pub fn new(seed: u64) -> WorldConfig {
        WorldConfig {
            seed,
            members: 3,
            disk: DiskConfig::default(),
            net: NetConfig::default(),
            drift_ppm: 0,
            time_max: Duration::from_secs(600),
            trace_lines_max: 0,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Run<T> {
    /// The scenario's return value, or the reason why it did not finish.
    pub outcome: Result<T, Stalled>,
    /// The hash of all events; identical for identical seeds.
    pub trace_hash: u64,
    /// The number of events hashed.
    pub events: u64,
    /// The virtual time at the end.
    pub time: Duration,
    /// The most recent events, as text.
    pub trace_lines: Vec<String>,
}

/// A shared handle on the simulated world.
#[derive(Clone, Debug)]
pub struct World {
    shared: Arc<SharedWorld>,
}

#[derive(Debug)]
struct SharedWorld {
    config: WorldConfig,
    net: SimNet,
    disks: Mutex<BTreeMap<MemberId, SimDisk>>,
    histories: Mutex<BTreeMap<MemberId, SimHistory>>,
    jumps: Jumps,
}

/// The accumulated offset of each member's wall clock, in seconds.
type Jumps = Arc<Mutex<BTreeMap<MemberId, i64>>>;

/// The way a member is killed, which determines what happens to its unsynced data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// A process crash: everything written survives.
    Process,
    /// A power loss: only part of the unsynced data survives.
    Power,
}

/// Creates a world and runs `scenario` to completion on this thread.
pub fn run<S, F>(config: WorldConfig, scenario: S) -> Run<F::Output>
where
    S: FnOnce(World) -> F,
    F: Future,
{
    let executor = Executor::new(config.seed, config.drift_ppm, config.trace_lines_max);
    let time_max = config.time_max;
    let (outcome, Finished { now, trace }) = executor.run(time_max, || scenario(World::new(config)));
    let (trace_hash, events, trace_lines) = trace.finish();
    Run { outcome, trace_hash, events, time: now, trace_lines }
}

/// Like [`run`], but on a new thread with a large stack. Returns whether the scenario finished; a panic is
/// printed to standard error.
pub fn passes<S, F>(config: WorldConfig, scenario: S) -> bool
where
    S: FnOnce(World) -> F + Send + 'static,
    F: Future<Output = ()>,
{
    let run = move || run(config, scenario).outcome.is_ok();
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(run);
    thread.is_ok_and(|thread| thread.join().unwrap_or(false))
}

impl World {
    fn new(config: WorldConfig) -> World {
        let net = SimNet::new(config.net.clone(), SimRng::new(config.seed, 0x6e65_7400));
        World {
            shared: Arc::new(SharedWorld {
                config,
                net,
                disks: Mutex::default(),
                histories: Mutex::default(),
                jumps: Jumps::default(),
            }),
        }
    }

    /// Returns the IDs of the initial members.
    pub fn members(&self) -> Vec<MemberId> {
        (1..=self.shared.config.members).map(MemberId).collect()
    }

    /// Returns the name and addresses of member `id`.
    pub fn member(&self, id: MemberId) -> Member {
        Member {
            id,
            name: format!("master-{id}"),
            peer_address: format!("master-{id}:2380"),
            client_url: format!("https://master-{id}:6443"),
        }
    }

    /// Returns the environment of member `id`.
    pub fn env(&self, id: MemberId) -> SimEnv {
        let jumps = self.shared.jumps.clone();
        SimEnv { member: id, disk: self.disk(id), peers: self.shared.net.of(id), jumps }
    }

    /// Steps a member's wall clock forward or back. Its boot clock is unaffected.
    pub fn jump_wall_clock(&self, id: MemberId, seconds: i64) {
        record(format_args!("the wall clock of {id} jumps by {seconds} s"));
        let mut jumps = self.shared.jumps.lock();
        *jumps.entry(id).or_default() += seconds;
    }

    /// Returns the network.
    pub fn net(&self) -> &SimNet {
        &self.shared.net
    }

    /// Returns the disk of member `id`, which survives restarts.
    pub fn disk(&self, id: MemberId) -> SimDisk {
        let config = &self.shared.config;
        let mut disks = self.shared.disks.lock();
        let new = || SimDisk::new(id, config.disk.clone(), SimRng::new(config.seed, 0x6469_736b_0000 + id.0));
        disks.entry(id).or_insert_with(new).clone()
    }

    /// Returns the history database of member `id`, which survives restarts.
    pub fn history(&self, id: MemberId) -> SimHistory {
        let seed = self.shared.config.seed;
        let mut histories = self.shared.histories.lock();
        let new = || SimHistory::new(id, SimRng::new(seed, 0x6869_7374_0000 + id.0));
        histories.entry(id).or_insert_with(new).clone()
    }

    /// Runs `boot` with the environment of member `id`. It and everything it spawns are tasks of that member.
    pub fn start<B, F>(&self, id: MemberId, boot: B) -> JoinHandle<F::Output>
    where
        B: FnOnce(SimEnv) -> F,
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        record(format_args!("start member {id}"));
        let tag = Tag::member(id);
        let future = Executor::current().as_tag(tag, || boot(self.env(id)));
        SimRuntime::spawn_as(tag, future)
    }

    /// Kills member `id`: drops all of its tasks and unregisters its service.
    pub fn kill(&self, id: MemberId, crash_kind: Crash) {
        record(format_args!("kill member {id}: {crash_kind:?}"));
        let executor = Executor::current();
        let tag = Tag::member(id);
        executor.kill(tag);
        let service = self.shared.net.remove_service(id);
        executor.as_tag(tag, || drop(service));
        // Dropping the service may have spawned more tasks.
        executor.kill(tag);
        match crash_kind {
            Crash::Process => self.disk(id).close_all(),
            Crash::Power => {
                self.disk(id).crash();
                self.history(id).crash();
            }
        }
    }

    /// Pauses member `id`, like SIGSTOP: its clocks keep running, and requests to it wait.
    pub fn pause(&self, id: MemberId) {
        record(format_args!("pause member {id}"));
        Executor::current().pause(Tag::member(id));
    }

    /// Ends a pause. So does a kill.
    pub fn resume(&self, id: MemberId) {
        record(format_args!("resume member {id}"));
        Executor::current().resume(Tag::member(id));
    }

    /// Returns whether member `id` is paused.
    pub fn is_paused(&self, id: MemberId) -> bool {
        Executor::current().is_paused(Tag::member(id))
    }

    /// Spawns a client task, which is unaffected by kills.
    pub fn spawn<F>(&self, future: F) -> JoinHandle<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        SimRuntime::spawn_as(Tag::OUTSIDE, future)
    }

    /// Sleeps for `duration` of virtual time.
    pub async fn sleep(&self, duration: Duration) {
        SimRuntime::sleep(duration).await;
    }

    /// Sleeps until `time` after the start of the run.
    pub async fn sleep_until(&self, time: Duration) {
        self.sleep(time.saturating_sub(self.now())).await;
    }

    /// Returns the panics of members' tasks so far.
    pub fn panics(&self) -> Vec<String> {
        Executor::current().panics()
    }

    /// Returns the virtual time since the start of the run.
    pub fn now(&self) -> Duration {
        Executor::current().elapsed()
    }

    /// Returns the random number generator named `stream`. The same name and seed give the same sequence.
    pub fn rng(&self, stream: &str) -> SimRng {
        SimRng::named(self.shared.config.seed, stream)
    }
}

/// The [`Env`] of one simulated member.
#[derive(Clone, Debug)]
pub struct SimEnv {
    member: MemberId,
    disk: SimDisk,
    peers: SimPeers,
    jumps: Jumps,
}

/// The initial wall clock time, 2026-01-01 UTC. Each member adds a random skew.
const WALL_START: Duration = Duration::from_secs(1_767_225_600);

impl Env for SimEnv {
    type Runtime = SimRuntime;
    type Disk = SimDisk;
    type Net = SimPeers;

    fn disk(&self) -> &SimDisk {
        &self.disk
    }

    fn net(&self) -> &SimPeers {
        &self.peers
    }

    fn now(&self) -> BootInstant {
        let executor = Executor::current();
        let reading = executor.clock(Tag::member(self.member)).reading_at(executor.now());
        // Give each machine a different, large uptime.
        BootInstant(reading).plus(Duration::from_secs(1000 * self.member.0))
    }

    fn wall_clock(&self) -> SystemTime {
        let executor = Executor::current();
        let mut rng = SimRng::new(executor.seed(), 0x7761_6c6c_0000 + self.member.0);
        let off = rng.duration(Duration::ZERO, Duration::from_secs(300));
        let jumped = *self.jumps.lock().get(&self.member).unwrap_or(&0);
        let by = Duration::from_secs(jumped.unsigned_abs());
        let steady = SystemTime::UNIX_EPOCH + WALL_START + executor.elapsed() + off;
        // Fall back to the epoch if the subtraction overflows.
        if jumped < 0 { steady.checked_sub(by).unwrap_or(SystemTime::UNIX_EPOCH) } else { steady + by }
    }

    fn random(&self) -> u64 {
        Executor::current().random()
    }
}
