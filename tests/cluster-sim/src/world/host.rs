//! A simulated machine: its clocks, its CPU, its power and its disk.

use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;

use super::disk::Disk;
use super::events::{self, now};

/// The wall clock at the start of a run, 2027-01-01 UTC. The time of a log line is thus the time since the start.
const WALL_CLOCK_START: Duration = Duration::from_secs(1_798_761_600);
/// What the boot clock reads when a host starts its first process.
const BOOT_DURATION: Duration = Duration::from_secs(5);
/// The parent of the hosts' directories. Paths appear in objects and messages, so they must be the same in every run.
const ROOT: &str = "/proc/self/cwd";
const MILLION: u128 = 1_000_000;

static HOSTS: Mutex<Vec<Host>> = Mutex::new(Vec::new());

/// A handle on a host.
#[derive(Clone)]
pub struct Host(&'static State);

struct State {
    name: String,
    ip: Ipv4Addr,
    index: usize,
    dir: PathBuf,
    disk: Disk,
    /// The microseconds that the boot clock counts in a true second.
    clock_rate: u128,
    wall_clock_offset_seconds: AtomicI64,
    booted_at_nanoseconds: AtomicU64,
    boot: AtomicU64,
    is_on: AtomicBool,
    cpu: Mutex<Cpu>,
}

#[derive(Default)]
struct Cpu {
    step_time: Duration,
    busy_until: Duration,
}

impl Host {
    /// Creates a running host. `index` stands for it in a [`testbed::Link`], and `drift_ppm` is the error of its boot
    /// clock's rate in parts per million.
    pub fn new(name: &str, ip: Ipv4Addr, index: usize, drift_ppm: i32) -> io::Result<Host> {
        let dir = Path::new(ROOT).join(name);
        std::fs::create_dir(&dir)?;
        let host = Host(Box::leak(Box::new(State {
            name: name.to_owned(),
            ip,
            index,
            dir,
            disk: Disk::default(),
            clock_rate: MILLION.saturating_add_signed(drift_ppm.into()),
            wall_clock_offset_seconds: AtomicI64::new(0),
            booted_at_nanoseconds: AtomicU64::new(now().as_nanos() as u64),
            boot: AtomicU64::new(events::random()),
            is_on: AtomicBool::new(true),
            cpu: Mutex::default(),
        })));
        HOSTS.lock().push(host.clone());
        Ok(host)
    }

    /// Returns the host that receives the packets for `ip`: of a host and its clone, the first that has power.
    pub(super) fn with_ip(ip: Ipv4Addr) -> Option<Host> {
        HOSTS.lock().iter().find(|host| host.ip() == ip && host.is_on()).cloned()
    }

    /// Returns the host's name.
    pub fn name(&self) -> &'static str {
        &self.0.name
    }

    /// Returns the host's address.
    pub fn ip(&self) -> Ipv4Addr {
        self.0.ip
    }

    /// Returns the number that stands for the host in a [`testbed::Link`].
    pub fn index(&self) -> usize {
        self.0.index
    }

    /// Returns the real directory that holds the host's files.
    pub fn dir(&self) -> &'static Path {
        &self.0.dir
    }

    /// Returns the host's disk.
    pub fn disk(&self) -> &'static Disk {
        &self.0.disk
    }

    /// Returns an ID that changes with every boot.
    pub fn boot_id(&self) -> String {
        format!("{:016x}", self.boot())
    }

    pub(super) fn boot(&self) -> u64 {
        self.0.boot.load(Relaxed)
    }

    /// Returns whether the host has power.
    pub fn is_on(&self) -> bool {
        self.0.is_on.load(Relaxed)
    }

    /// Silences the host and loses part of its unsynced writes. [`Host::power_off`] also ends its processes.
    pub(super) fn cut_power(&self) -> io::Result<()> {
        self.0.is_on.store(false, Relaxed);
        self.0.boot.store(events::random(), Relaxed);
        self.disk().lose_power()
    }

    /// Boots the host, unless it is running.
    pub fn power_on(&self) {
        if !self.0.is_on.swap(true, Relaxed) {
            self.0.booted_at_nanoseconds.store(now().as_nanos() as u64, Relaxed);
        }
    }

    /// Sets the offset of the wall clock from the true time.
    pub fn shift_wall_clock(&self, seconds: i64) {
        self.0.wall_clock_offset_seconds.store(seconds, Relaxed);
    }

    /// Reads the wall clock, as the time since the Unix epoch.
    pub(super) fn wall_clock(&self) -> Duration {
        let time = WALL_CLOCK_START + now();
        let seconds = time.as_secs().saturating_add_signed(self.0.wall_clock_offset_seconds.load(Relaxed));
        Duration::new(seconds, time.subsec_nanos())
    }

    /// Reads the boot clock, which is also the monotonic clock.
    pub(super) fn boot_clock(&self) -> Duration {
        let uptime = now().as_nanos() - u128::from(self.0.booted_at_nanoseconds.load(Relaxed));
        BOOT_DURATION + Duration::from_nanos((uptime * self.0.clock_rate / MILLION) as u64)
    }

    /// Returns the true time that passes while the boot clock advances by `duration`.
    pub fn true_duration(&self, duration: Duration) -> Duration {
        Duration::from_nanos((duration.as_nanos() * MILLION).div_ceil(self.0.clock_rate) as u64)
    }

    /// Makes each step of a process occupy the host's one CPU for up to `step_time`. By default a step takes no time.
    pub fn set_step_time(&self, step_time: Duration) {
        self.0.cpu.lock().step_time = step_time;
    }

    /// Occupies the CPU for one step, or returns the time until which it is busy.
    pub(super) fn take_cpu(&self) -> Result<(), Duration> {
        let mut cpu = self.0.cpu.lock();
        if cpu.busy_until > now() {
            return Err(cpu.busy_until);
        }
        if !cpu.step_time.is_zero() {
            cpu.busy_until = now() + events::random_duration(Duration::ZERO..cpu.step_time);
        }
        Ok(())
    }
}
