//! A simulated process: a single-threaded tokio runtime that runs only when the world steps it.
//!
//! A runtime with nothing to do calls `epoll_wait` with the time until its next timer. That call ends the step and
//! schedules the next. Waking one of its tasks schedules a step too. tokio signals that through its `eventfd` only while
//! the runtime waits for I/O, so between steps the world looks at the runtime's queue instead.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::RawFd;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{fmt, io};

use anyhow::Result;
use component_base::process::{Child, Pid, Signal};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::events::{self, EventId, now};
use super::host::Host;
use super::threads::{self, Pool};

/// The time from waking a process until it runs. It varies the order of processes, as a kernel's scheduler does.
const WAKE_LATENCY: Range<Duration> = Duration::from_micros(20)..Duration::from_millis(1);
/// The number of times that a runtime may look for I/O within a step. Tasks that keep yielding to each other then
/// continue after [`TIME_SLICE`], so that they cannot stop the clock.
const TURNS_PER_STEP_MAX: u32 = 1000;
const TIME_SLICE: Duration = Duration::from_millis(10);
/// The longest time until a process's further runtimes notice a timer that its main runtime has set on them.
const FOREIGN_TIMER_DELAY: Duration = Duration::from_millis(50);
const BLOCKING_THREADS_MAX: usize = 4;
const FIRST_PID: i32 = 1000;
/// The name of what [`Process::start_thread`] starts.
const THREAD: &str = "thread";

static PROCESSES: Mutex<Vec<Process>> = Mutex::new(Vec::new());
/// The process that each `eventfd` wakes.
static EVENT_FDS: Mutex<BTreeMap<RawFd, Process>> = Mutex::new(BTreeMap::new());

thread_local! {
    static CURRENT: Cell<Option<&'static State>> = const { Cell::new(None) };
    /// The memory of each live process, by PID. What is left at the end of a run is not worth dropping.
    static PROGRAMS: ManuallyDrop<RefCell<BTreeMap<i32, Program>>> = ManuallyDrop::default();
}

/// A handle on a process. Dropping it leaves the process running.
#[derive(Clone)]
pub struct Process(&'static State);

struct State {
    pid: i32,
    name: String,
    host: Host,
    span: tracing::Span,
    pool: Pool,
    /// The further runtimes of this process, each of which is scheduled like a process.
    threads: Mutex<Vec<Process>>,
    schedule: Mutex<Schedule>,
    terminated: CancellationToken,
    exit: watch::Sender<Option<String>>,
}

#[derive(Default)]
struct Schedule {
    is_paused: bool,
    has_ended: bool,
    next_step: Option<EventId>,
    /// The CPU time that sending a byte takes, and the time at which the bytes so far will have been paid for.
    byte_time: Duration,
    busy_until: Duration,
    /// Set while the process runs.
    step: Option<Step>,
}

#[derive(Default)]
struct Step {
    /// Whether the runtime was woken since it last looked for I/O.
    is_woken: bool,
    turns: u32,
    /// Set once the step is over, to the time on the host's clock until the next one.
    sleep: Option<Duration>,
    waker: Option<Waker>,
}

struct Program {
    /// The main function, which returns a description of the exit. The set polls it only when it has been woken.
    main: FuturesUnordered<LocalBoxFuture<'static, String>>,
    /// Created in the first step.
    runtime: Option<Runtime>,
    /// Whether [`wake_runnable`] has woken the process since its last step.
    is_woken: bool,
}

/// Wakes a process's main function, which is not in the runtime's queue.
struct MainWaker(Process, Waker);

impl Wake for MainWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake();
        self.1.wake_by_ref();
    }
}

/// Schedules a step for each process that has a task to run.
pub(super) fn wake_runnable() {
    PROGRAMS.with(|programs| {
        for (pid, program) in programs.borrow_mut().iter_mut().filter(|(_, program)| !program.is_woken) {
            if program.runtime.as_ref().is_some_and(|runtime| runtime.metrics().global_queue_depth() > 0) {
                program.is_woken = true;
                PROCESSES.lock()[(pid - FIRST_PID) as usize].wake();
            }
        }
    });
}

impl Host {
    /// Starts a process that ends when `main` returns.
    pub fn spawn(&self, name: &str, main: impl Future<Output = Result<()>> + 'static) -> Process {
        Process::start(self, name, main.boxed_local())
    }

    /// Returns the running processes, oldest first.
    pub fn processes(&self) -> Vec<Process> {
        let is_here = |process: &&Process| process.0.host.index() == self.index() && process.is_running();
        PROCESSES.lock().iter().filter(is_here).filter(|process| process.name() != THREAD).cloned().collect()
    }

    /// Ends all processes without closing their connections, and loses part of their unsynced writes.
    pub fn power_off(&self) -> io::Result<()> {
        self.processes().iter().for_each(Process::kill);
        self.cut_power()
    }
}

impl Process {
    fn start(host: &Host, name: &str, main: LocalBoxFuture<'static, Result<()>>) -> Process {
        let pid = FIRST_PID + PROCESSES.lock().len() as i32;
        let process = Process(Box::leak(Box::new(State {
            pid,
            name: name.to_owned(),
            host: host.clone(),
            span: tracing::error_span!(parent: None, "on", host = %host.name(), process = %name),
            pool: Pool::default(),
            threads: Mutex::default(),
            schedule: Mutex::default(),
            terminated: CancellationToken::new(),
            exit: watch::Sender::new(None),
        })));
        let main = AssertUnwindSafe(main).catch_unwind().map(|outcome| match outcome {
            Ok(Ok(())) => "exit code 0".to_owned(),
            Ok(Err(error)) => format!("exit code 1: {error:#}"),
            Err(_) => "exit code 101".to_owned(),
        });
        let main = FuturesUnordered::from_iter([main.boxed_local()]);
        let program = Program { main, runtime: None, is_woken: false };
        PROGRAMS.with(|programs| programs.borrow_mut().insert(pid, program));
        PROCESSES.lock().push(process.clone());
        process.wake();
        process
    }

    /// Starts a second runtime that keeps running while this one is busy. It is paused and ended with the process.
    pub(crate) async fn start_thread(&self) -> Result<Handle> {
        let (sender, handle) = oneshot::channel();
        let thread = self.host().spawn(THREAD, async move {
            let _ = sender.send(Handle::current());
            std::future::pending().await
        });
        self.0.threads.lock().push(thread);
        Ok(handle.await?)
    }

    fn threads(&self) -> Vec<Process> {
        self.0.threads.lock().clone()
    }

    /// Makes each byte that the main runtime sends occupy it for `byte_time`. The size of a response stands in for the
    /// work behind it, because real CPU time would differ between two runs of a seed.
    pub(crate) fn set_byte_time(&self, byte_time: Duration) {
        self.0.schedule.lock().byte_time = byte_time;
    }

    pub(super) fn charge_for_sending(&self, bytes: usize) {
        let mut schedule = self.0.schedule.lock();
        schedule.busy_until = schedule.busy_until.max(now()) + schedule.byte_time * bytes as u32;
    }

    /// Returns the calling process.
    pub fn current() -> Process {
        Process::try_current().expect("invariant: only simulated code asks for its process")
    }

    pub(super) fn try_current() -> Option<Process> {
        CURRENT.get().map(Process)
    }

    /// Returns the name under which the process was started.
    pub fn name(&self) -> &'static str {
        &self.0.name
    }

    /// Returns the process's host.
    pub fn host(&self) -> &'static Host {
        &self.0.host
    }

    pub(super) fn pid(&self) -> i32 {
        self.0.pid
    }

    /// Returns whether the process has neither exited nor been killed. It may be paused.
    pub fn is_running(&self) -> bool {
        !self.0.schedule.lock().has_ended
    }

    /// Returns whether the process is paused.
    pub fn is_paused(&self) -> bool {
        self.0.schedule.lock().is_paused
    }

    /// Acts like SIGSTOP. The host's clocks keep running, and its kernel keeps accepting data.
    pub fn pause(&self) {
        self.0.schedule.lock().is_paused = true;
        self.threads().iter().for_each(Process::pause);
    }

    /// Acts like SIGCONT.
    pub fn resume(&self) {
        self.0.schedule.lock().is_paused = false;
        self.threads().iter().for_each(Process::resume);
        self.wake();
    }

    /// Acts like SIGTERM, for a process that awaits [`Process::terminated`].
    pub fn terminate(&self) {
        self.0.terminated.cancel();
    }

    /// Completes once the process has been asked to stop.
    pub fn terminated(&self) -> impl Future<Output = ()> + Send + use<> {
        self.0.terminated.cancelled()
    }

    /// Acts like SIGKILL.
    pub fn kill(&self) {
        self.end("signal 9".to_owned());
    }

    /// Waits until the process has released its files and sockets, and describes its exit.
    pub async fn exited(&self) -> String {
        let mut exit = self.0.exit.subscribe();
        let exit = exit.wait_for(Option::is_some).await.expect("invariant: the sender is never dropped");
        exit.clone().unwrap_or_default()
    }

    /// Returns the handle that the product's supervisors use.
    pub fn as_child(&self) -> Child {
        let process = self.clone();
        let send_signal = move |signal| match signal {
            Signal::SIGTERM => process.terminate(),
            Signal::SIGCONT => process.resume(),
            _ => process.kill(),
        };
        Child::new(Pid::from_raw(self.pid()), Box::new(send_signal), self.0.exit.subscribe())
    }

    /// Records that writing to `fd` wakes this process.
    pub(super) fn adopt_event_fd(&self, fd: RawFd) {
        EVENT_FDS.lock().insert(fd, self.clone());
    }

    pub(super) fn with_event_fd(fd: RawFd) -> Option<Process> {
        EVENT_FDS.lock().get(&fd).cloned()
    }

    pub(super) fn wake(&self) {
        if let Some(step) = &mut self.0.schedule.lock().step {
            step.is_woken = true;
            return;
        }
        self.step_after(now());
    }

    /// Handles the runtime's wait for I/O. `timeout` is the time until its next timer, or zero if it has tasks to run.
    pub(super) fn wait_for_io(&self, timeout: Duration) {
        self.0.pool.run_ready_threads();
        // This runtime may have handed blocking work to the pool of another.
        self.threads().iter().for_each(|thread| thread.0.pool.run_ready_threads());
        let waker = {
            let mut schedule = self.0.schedule.lock();
            let debt = schedule.busy_until.saturating_sub(now());
            let Some(step) = &mut schedule.step else { return };
            step.turns += 1;
            let is_busy = std::mem::take(&mut step.is_woken) || timeout.is_zero();
            step.sleep = Some(match is_busy {
                false => timeout,
                true if !debt.is_zero() => debt,
                true if step.turns < TURNS_PER_STEP_MAX => return,
                true => TIME_SLICE,
            });
            step.waker.take()
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Makes sure that the process runs shortly after `time`, or earlier.
    fn step_after(&self, time: Duration) {
        let mut schedule = self.0.schedule.lock();
        if schedule.next_step.is_some_and(|next| next.time() <= time + WAKE_LATENCY.end) {
            return;
        }
        let process = self.clone();
        let next = events::schedule(time + events::random_duration(WAKE_LATENCY), move || process.step());
        if let Some(later) = schedule.next_step.replace(next) {
            events::cancel(later);
        }
    }

    fn step(&self) {
        self.0.schedule.lock().next_step = None;
        if self.is_paused() || !self.is_running() {
            return;
        }
        let busy_until = self.0.schedule.lock().busy_until;
        if busy_until > now() {
            return self.step_after(busy_until);
        }
        if let Err(busy_until) = self.host().take_cpu() {
            return self.step_after(busy_until);
        }
        let mut program = Program { is_woken: false, ..self.take_program() };
        self.0.schedule.lock().step = Some(Step::default());
        let exit = self.enter(|| self.run_until_idle(&mut program));
        PROGRAMS.with(|programs| programs.borrow_mut().insert(self.pid(), program));
        // tokio does not signal a new timer to a runtime that is between two steps, and it is in no queue that we can see.
        for thread in self.threads() {
            thread.step_after(now() + FOREIGN_TIMER_DELAY);
        }
        let sleep = self.0.schedule.lock().step.take().and_then(|step| step.sleep);
        match exit {
            Some(exit) => self.end(exit),
            None => self.step_after(now() + self.host().true_duration(sleep.unwrap_or_default())),
        }
    }

    /// Returns the description of the exit if the main function has returned.
    fn run_until_idle(&self, program: &mut Program) -> Option<String> {
        let runtime = program.runtime.get_or_insert_with(|| self.create_runtime());
        runtime.block_on(poll_fn(|context| {
            if let Some(step) = &mut self.0.schedule.lock().step {
                if step.sleep.is_some() {
                    return Poll::Ready(None);
                }
                step.waker = Some(context.waker().clone());
            }
            let waker = Waker::from(Arc::new(MainWaker(self.clone(), context.waker().clone())));
            program.main.poll_next_unpin(&mut Context::from_waker(&waker))
        }))
    }

    fn create_runtime(&self) -> Runtime {
        let state = self.0;
        let mut builder = Builder::new_current_thread();
        builder.enable_all().max_blocking_threads(BLOCKING_THREADS_MAX);
        // tokio asks for a name just before it starts a thread, and on the thread that starts it.
        builder.thread_name_fn(move || {
            state.pool.expect_thread();
            state.name.clone()
        });
        builder.on_thread_start(move || {
            state.pool.join();
            CURRENT.set(Some(state));
            fastrand::seed(events::random());
        });
        builder.on_thread_stop(|| {
            CURRENT.set(None);
            threads::leave();
        });
        builder.build().expect("invariant: the simulator has raised its limit on open files")
    }

    fn end(&self, exit: String) {
        if std::mem::replace(&mut self.0.schedule.lock().has_ended, true) {
            return;
        }
        self.threads().iter().for_each(Process::kill);
        // The caller may be a task, and tokio does not allow a task to drop a runtime.
        let process = self.clone();
        events::schedule(now(), move || {
            EVENT_FDS.lock().retain(|_, owner| owner.pid() != process.pid());
            process.enter(|| process.release());
            process.0.exit.send_replace(Some(exit));
        });
    }

    /// Drops all tasks, which closes their files and sockets.
    fn release(&self) {
        let Program { main, runtime: Some(runtime), .. } = self.take_program() else { return };
        let context = runtime.enter();
        drop(main);
        drop(context);
        runtime.shutdown_background();
        self.0.pool.run_ready_threads();
    }

    fn take_program(&self) -> Program {
        let program = PROGRAMS.with(|programs| programs.borrow_mut().remove(&self.pid()));
        program.expect("invariant: a process has a program until it is released")
    }

    /// Runs `work` as this process.
    fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        CURRENT.set(Some(self.0));
        let result = self.0.span.in_scope(work);
        CURRENT.set(None);
        result
    }
}

impl fmt::Display for Process {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.name(), self.host().name())
    }
}
