//! Simulated hosts, processes, disks and a network, on virtual time.
//!
//! The world is a queue of events. Most events step a [`Process`], which runs its tokio runtime until all of its tasks
//! wait. The others deliver bytes or complete a sync. Time jumps from one event to the next.
//!
//! # Invariants
//! - Only one thread runs at any moment, and every choice comes from the seed. A run therefore replays exactly.
//! - An operating system process holds at most one world in its life, because libraries keep state in statics. The world
//!   is a static too, and never frees its hosts and processes.

pub mod disk;
mod environment;
mod events;
mod host;
mod interposition;
pub mod net;
mod process;
mod system_calls;
mod threads;

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

pub use self::events::{now, trace_hash};
pub use self::host::Host;
pub use self::process::Process;

/// The stack size of the simulation's thread, large enough for deeply nested futures in unoptimized builds.
const STACK_BYTES: usize = 64 << 20;
const OPERATOR_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
/// The virtual time after which a scenario counts as stuck.
const TIME_MAX: Duration = Duration::from_hours(25);
/// The real time after which one event counts as stuck. The longest is the check of the history.
const STEP_TIME_MAX: Duration = Duration::from_mins(5);
const OPEN_FILES_MIN: u64 = 1024;

static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Creates the world, and runs `scenario` as a process of the operator's host, which no fault affects. The hosts'
/// directories are created in `dir`, which becomes the current directory.
///
/// # Errors
/// Fails if this process has already held a world, or if the scenario panics or never ends.
pub fn run<T, F>(seed: u64, dir: &Path, scenario: impl FnOnce() -> F + Send + 'static) -> Result<T>
where
    T: Send + 'static,
    F: Future<Output = T> + 'static,
{
    let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    ensure!(
        open_files >= OPEN_FILES_MIN,
        "a simulation needs {OPEN_FILES_MIN} open files; raise `ulimit -Hn`"
    );
    std::env::set_current_dir(dir)?;
    environment::install()?;
    system_calls::redirect()?;
    events::seed(seed);
    std::panic::set_hook(Box::new(|panic| match Process::try_current() {
        Some(process) => PANICS.lock().push(format!("{process} {panic}")),
        None => eprintln!("the simulator {panic}"),
    }));
    // The standard library draws the keys of its hash maps once for each thread, so the thread must be new.
    let thread = std::thread::Builder::new().name("simulation".to_owned()).stack_size(STACK_BYTES);
    let (sender, result) = mpsc::channel();
    thread.spawn(move || sender.send(run_events(scenario)))?;
    loop {
        let before = trace_hash();
        match result.recv_timeout(STEP_TIME_MAX) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Disconnected) => bail!("the simulator panicked: {}", panics().join("; ")),
            Err(RecvTimeoutError::Timeout) => ensure!(
                trace_hash() != before,
                "a simulated process blocks or spins at {:?}; set XEBEC_LOG=debug to see which",
                now()
            ),
        }
    }
}

fn run_events<T: 'static, F: Future<Output = T> + 'static>(
    scenario: impl FnOnce() -> F + 'static,
) -> Result<T> {
    threads::prevent_fair_unlocks();
    fastrand::seed(events::random());
    let result = Rc::new(RefCell::new(None));
    let slot = result.clone();
    let operator = Host::new("operator", OPERATOR_IP, usize::MAX, 0)?.spawn("scenario", async move {
        net::start_clock();
        let output = scenario().await;
        slot.replace(Some(output));
        Ok(())
    });
    while operator.is_running() {
        ensure!(events::run_next(), "deadlock after {:?}: every process waits, and no timer is set", now());
        process::wake_runnable();
        ensure!(
            !system_calls::is_real_disk_full(),
            "the temporary directory is full; free space, or set TMPDIR"
        );
        ensure!(now() < TIME_MAX, "the scenario did not end within {TIME_MAX:?} of simulated time");
    }
    result.take().with_context(|| format!("the scenario panicked: {}", panics().join("; ")))
}

/// Describes the panics in simulated processes so far.
pub fn panics() -> Vec<String> {
    PANICS.lock().clone()
}
