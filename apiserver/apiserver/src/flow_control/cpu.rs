//! The CPU pool: runs expensive work where it cannot delay other requests, and divides the threads for that fairly
//! among tenants. There is no upstream counterpart, because Go preempts goroutines.
//!
//! Work is a future, and a **step** is one poll of it. Work starts on the runtime's threads. It moves to the pool
//! when it announces that it is expensive, or when its tenant's unannounced steps have recently been slow. In the
//! pool, each step waits for a **turn** and runs on a thread that has handed its other tasks to another. No turn is
//! held between steps, so work that waits for a webhook, the store or a client occupies no thread.

use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

use apimachinery::interrupt::Interrupt;
use futures::future::BoxFuture;
use nix::time::{ClockId, clock_gettime};
use parking_lot::RwLock;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

use super::owner::Owner;

/// The CPU time from which a step on the runtime's threads is recorded. A full run queue of shorter ones delays no
/// request by much.
const SLOW_STEP: Duration = Duration::from_millis(1);
/// The time in which recorded CPU time decays to 1/e.
const DECAY: Duration = Duration::from_secs(3);
/// The recorded CPU time up to which a tenant is a light user: 7 % of a core, or one burst of this length.
const LIGHT_USE: Duration = Duration::from_millis(200);

/// The threads for expensive work, and the tenants that have used or want them.
#[derive(Debug)]
pub(super) struct CpuPool(RwLock<Queue>);

/// A request's access to the pool.
#[derive(Debug)]
pub(super) struct Client {
    pool: Arc<CpuPool>,
    owner: Owner,
    /// Whether unannounced steps are measured. Those of the cluster's own components are trusted to be cheap.
    is_measured: bool,
    /// Whether the current work has announced that it is expensive.
    is_announced: AtomicBool,
}

impl CpuPool {
    pub(super) fn new(threads: usize) -> CpuPool {
        CpuPool(RwLock::new(Queue { threads, running: 0, tenants: HashMap::new() }))
    }

    /// Returns whether work of `tenant` waits for a turn.
    pub(super) fn has_waiters(&self, tenant: &str) -> bool {
        self.0.read().tenants.get(tenant).is_some_and(|tenant| !tenant.users.is_empty())
    }

    /// Hands out the turns that are available.
    fn dispatch(self: &Arc<Self>) {
        loop {
            let next = self.0.write().start_next(Instant::now());
            let Some((tenant, waiter)) = next else { return };
            // If the waiter has just gone, dropping the turn passes it on.
            let _ = waiter.send(Turn { pool: Arc::clone(self), tenant });
        }
    }

    fn record(&self, tenant: &Arc<str>, spent: Duration, is_announced: bool) {
        self.0.write().record(tenant, spent, is_announced, Instant::now());
    }
}

/// Returns whether the runtime has other threads that can take over the tasks of this one.
fn has_pool() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
}

/// Returns the CPU time of this thread. Unlike wall time, it does not charge a tenant for the load of the host.
fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}

impl Client {
    pub(super) fn new(pool: Arc<CpuPool>, owner: Owner, is_measured: bool) -> Client {
        Client { pool, owner, is_measured, is_announced: AtomicBool::new(false) }
    }

    /// See [`Account::run`](super::Account::run).
    pub(super) async fn run<T: Send + 'static>(self: &Arc<Self>, mut work: BoxFuture<'static, T>) -> T {
        if !has_pool() {
            return work.await;
        }
        self.is_announced.store(false, Ordering::Relaxed);
        let finished = poll_fn(|context| {
            if self.is_measured && self.pool.0.read().has_been_slow(&self.owner.tenant) {
                return Poll::Ready(None);
            }
            let started = self.is_measured.then(thread_cpu_time);
            let polled = work.as_mut().poll(context);
            if let Some(started) = started {
                let spent = thread_cpu_time().saturating_sub(started);
                if spent >= SLOW_STEP {
                    self.pool.record(&self.owner.tenant, spent, false);
                }
            }
            match polled {
                Poll::Pending if self.is_announced.load(Ordering::Relaxed) => Poll::Ready(None),
                polled => polled.map(Some),
            }
        });
        if let Some(output) = finished.await {
            return output;
        }
        // A task of its own, so that the caller can notice during a step that the request has ended, and so that a
        // turn is used even if a connection has stopped polling its response.
        let interrupt = Interrupt::default();
        let task = tokio::spawn(Arc::clone(self).take_turns(work, interrupt.clone()));
        let _stop = StopOnDrop { task: task.abort_handle(), interrupt };
        match task.await {
            Ok(output) => output,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down, and drops this future next.
            Err(_) => std::future::pending().await,
        }
    }

    async fn take_turns<T>(self: Arc<Self>, mut work: BoxFuture<'static, T>, interrupt: Interrupt) -> T {
        loop {
            let turn = self.turn().await;
            let polled = poll_fn(|context| {
                let started = thread_cpu_time();
                let polled =
                    tokio::task::block_in_place(|| interrupt.scope(|| Pin::new(&mut work).poll(context)));
                let spent = thread_cpu_time().saturating_sub(started);
                self.pool.record(&self.owner.tenant, spent, self.is_announced.load(Ordering::Relaxed));
                Poll::Ready(polled)
            })
            .await;
            drop(turn);
            match polled {
                Poll::Ready(output) => return output,
                // `work` has registered this task's waker.
                Poll::Pending => futures::pending!(),
            }
        }
    }

    async fn turn(&self) -> Turn {
        let (waiter, turn) = oneshot::channel();
        self.pool.0.write().enqueue(&self.owner, waiter, Instant::now());
        self.pool.dispatch();
        turn.await.expect("invariant: the queue keeps a waiter until it has had its turn")
    }

    /// See [`Account::offload`](super::Account::offload).
    pub(super) async fn offload(&self) {
        if has_pool() && !self.is_announced.swap(true, Ordering::Relaxed) {
            // Ends the step, after which `run` moves the work.
            tokio::task::yield_now().await;
        }
    }
}

/// Ends work in the pool: its current step at the next check for an interrupt, and its task after that.
struct StopOnDrop {
    task: AbortHandle,
    interrupt: Interrupt,
}

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.task.abort();
        self.interrupt.trigger();
    }
}

/// The right to run one step. Dropping it passes the thread on.
#[derive(Debug)]
struct Turn {
    pool: Arc<CpuPool>,
    tenant: Arc<str>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.pool.0.write().finish(&self.tenant);
        self.pool.dispatch();
    }
}

type Waiter = oneshot::Sender<Turn>;

/// Decides who runs next.
#[derive(Debug)]
struct Queue {
    threads: usize,
    running: usize,
    /// The tenants that run, wait, or have recorded CPU time that has not decayed yet.
    tenants: HashMap<Arc<str>, Tenant>,
}

#[derive(Debug)]
struct Tenant {
    running: usize,
    /// The waiters of each user that has any. Users take turns.
    users: VecDeque<(Arc<str>, VecDeque<Waiter>)>,
    /// All recorded CPU time, and the part that slow unannounced steps took, as of `updated`.
    used: Duration,
    unannounced: Duration,
    updated: Instant,
}

impl Tenant {
    fn new(now: Instant) -> Tenant {
        Tenant {
            running: 0,
            users: VecDeque::new(),
            used: Duration::ZERO,
            unannounced: Duration::ZERO,
            updated: now,
        }
    }

    /// Returns what remains at `now` of CPU time that was recorded as of `updated`.
    fn decayed(&self, time: Duration, now: Instant) -> Duration {
        time.mul_f64((-now.saturating_duration_since(self.updated).div_duration_f64(DECAY)).exp())
    }

    /// Removes the next waiter that has not withdrawn.
    fn next_waiter(&mut self) -> Option<Waiter> {
        loop {
            let (user, mut waiters) = self.users.pop_front()?;
            let waiter = waiters.pop_front()?;
            if !waiters.is_empty() {
                self.users.push_back((user, waiters));
            }
            if !waiter.is_closed() {
                return Some(waiter);
            }
        }
    }
}

impl Queue {
    fn has_been_slow(&self, tenant: &str) -> bool {
        let tenant = self.tenants.get(tenant);
        tenant.is_some_and(|tenant| tenant.decayed(tenant.unannounced, Instant::now()) > LIGHT_USE)
    }

    fn record(&mut self, name: &Arc<str>, spent: Duration, is_announced: bool, now: Instant) {
        self.tenants.retain(|_, tenant| {
            tenant.running > 0 || !tenant.users.is_empty() || tenant.decayed(tenant.used, now) > SLOW_STEP / 2
        });
        let tenant = self.tenants.entry(Arc::clone(name)).or_insert_with(|| Tenant::new(now));
        tenant.used = tenant.decayed(tenant.used, now) + spent;
        tenant.unannounced = tenant.decayed(tenant.unannounced, now);
        if !is_announced && spent >= SLOW_STEP {
            tenant.unannounced += spent;
        }
        tenant.updated = now;
    }

    fn enqueue(&mut self, owner: &Owner, waiter: Waiter, now: Instant) {
        let tenant = self.tenants.entry(Arc::clone(&owner.tenant)).or_insert_with(|| Tenant::new(now));
        match tenant.users.iter_mut().find(|(user, _)| *user == owner.user) {
            Some((_, waiters)) => waiters.push_back(waiter),
            None => tenant.users.push_back((Arc::clone(&owner.user), VecDeque::from([waiter]))),
        }
    }

    /// Starts a step of the tenant that has used the least CPU time, among those that may start one.
    fn start_next(&mut self, now: Instant) -> Option<(Arc<str>, Waiter)> {
        let (threads, running) = (self.threads, self.running);
        let may_start = |tenant: &Tenant| {
            if tenant.users.is_empty() || tenant.running >= threads.div_ceil(2) {
                return false;
            }
            // A step cannot be preempted, so a light user would otherwise wait for the longest one of a heavy user.
            let is_light = tenant.running == 0 && tenant.decayed(tenant.used, now) <= LIGHT_USE;
            running < if is_light { 2 * threads } else { threads }
        };
        loop {
            let candidates = self.tenants.iter_mut().filter(|(_, tenant)| may_start(tenant));
            let (name, tenant) =
                candidates.min_by_key(|(_, tenant)| (tenant.running, tenant.decayed(tenant.used, now)))?;
            if let Some(waiter) = tenant.next_waiter() {
                tenant.running += 1;
                self.running += 1;
                return Some((Arc::clone(name), waiter));
            }
        }
    }

    fn finish(&mut self, name: &str) {
        self.running -= 1;
        self.tenants.get_mut(name).expect("invariant: a running tenant is kept").running -= 1;
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn owner(tenant: &str, user: &str) -> Owner {
        Owner { tenant: tenant.into(), user: user.into() }
    }

    fn client(pool: &Arc<CpuPool>, tenant: &str) -> Arc<Client> {
        Arc::new(Client::new(Arc::clone(pool), owner(tenant, tenant), true))
    }

    #[test]
    fn the_least_served_tenant_goes_first_and_a_light_one_does_not_wait() {
        let (mut queue, now) = (CpuPool::new(2).0.into_inner(), Instant::now());
        let mut receivers = Vec::new();
        let mut enqueue = |queue: &mut Queue, tenant: &str| {
            let (waiter, receiver) = oneshot::channel();
            receivers.push(receiver);
            queue.enqueue(&owner(tenant, tenant), waiter, now);
        };
        for (tenant, seconds) in [("a", 3), ("b", 1), ("c", 2)] {
            queue.record(&tenant.into(), Duration::from_secs(seconds), true, now);
            enqueue(&mut queue, tenant);
            enqueue(&mut queue, tenant);
        }
        let started = |queue: &mut Queue| -> Vec<String> {
            std::iter::from_fn(|| queue.start_next(now)).map(|(tenant, _)| tenant.to_string()).collect()
        };
        assert_eq!(started(&mut queue), ["b", "c"]);
        enqueue(&mut queue, "light");
        assert_eq!(started(&mut queue), ["light"]);
        queue.finish("light");
        queue.record(&"b".into(), Duration::from_secs(5), true, now);
        queue.finish("b");
        assert_eq!(started(&mut queue), ["a"]);
    }

    #[test]
    fn only_slow_unannounced_steps_move_a_tenant_and_records_decay() {
        let (mut queue, now) = (CpuPool::new(2).0.into_inner(), Instant::now() + Duration::from_secs(3600));
        for _ in 0..1000 {
            queue.record(&"busy".into(), SLOW_STEP / 2, false, now);
            queue.record(&"announced".into(), SLOW_STEP, true, now);
            queue.record(&"slow".into(), SLOW_STEP, false, now);
        }
        assert_eq!(
            ["busy", "announced", "slow"].map(|tenant| queue.has_been_slow(tenant)),
            [false, false, true]
        );
        queue.record(&"other".into(), SLOW_STEP, false, now + 20 * DECAY);
        assert_eq!(queue.tenants.len(), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn expensive_work_leaves_the_runtime_and_stops_with_its_request() {
        let pool = Arc::new(CpuPool::new(1));
        let (spinning, (started, has_started)) = (client(&pool, "a"), oneshot::channel());
        let inner = Arc::clone(&spinning);
        let work = async move {
            inner.offload().await;
            started.send(()).expect("a receiver");
            while apimachinery::interrupt::check().is_ok() {}
        };
        let request = tokio::spawn(async move { spinning.run(work.boxed()).await });
        has_started.await.expect("a start");
        // This needs the runtime's only thread.
        tokio::spawn(async move { request.abort() }).await.expect("no panic");

        // This needs the tenant's only turn.
        let next = client(&pool, "a");
        let inner = Arc::clone(&next);
        next.run(async move { inner.offload().await }.boxed()).await;
    }
}
