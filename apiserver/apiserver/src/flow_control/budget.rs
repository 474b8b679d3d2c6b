//! Division of the server's memory and CPU among its tenants, none of which can exhaust either for the others.
//! There is no upstream counterpart.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::{Duration, Instant};

use apimachinery::{ApiError, weight};
use auth::UserInfo;
use futures::FutureExt;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde_json::Value;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio_util::task::AbortOnDropHandle;

use super::cpu_debt::{CpuDebts, thread_cpu_time};
use super::priority_level::Ticket;

const MIB: usize = 1024 * 1024;
/// Size of input above which processing it could delay other requests noticeably.
pub(crate) const LARGE_BYTES: usize = 16 * 1024;
/// Number of large inputs that are processed at the same time, by different tenants.
const LARGE_THREADS: usize = 2;
/// Number of tenants that can use their whole share of a [`Pool`] at the same time.
const FULL_SHARES: usize = 3;
/// Memory by which an object may outgrow the reservation that was estimated from its size.
const GROWTH_BYTES_FREE: usize = 128 * 1024;

/// A use of memory that has its own budget. A request reserves from the pools in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Request bodies as received.
    Bodies,
    /// Decoded objects.
    Objects,
    /// Responses that have not been sent completely.
    Responses,
    /// The state of long-running requests, such as watches and logs.
    Streams,
    /// Watch events that have not been sent completely.
    Events,
}

impl Pool {
    const ALL: [Pool; 5] = [Pool::Bodies, Pool::Objects, Pool::Responses, Pool::Streams, Pool::Events];

    /// Returns the bytes that one tenant may hold. A larger reservation takes the whole share.
    fn share(self) -> usize {
        match self {
            Pool::Bodies => 32 * MIB,
            Pool::Objects | Pool::Responses => 48 * MIB,
            Pool::Streams => 64 * MIB,
            Pool::Events => 16 * MIB,
        }
    }

    /// Returns how long a reservation waits before it fails.
    fn patience(self) -> Duration {
        match self {
            // An unread body would use up the HTTP/2 window that the admitted ones on its connection need.
            Pool::Bodies => Duration::ZERO,
            // Enough for watches that start together to send their initial events.
            Pool::Streams => Duration::from_secs(5),
            Pool::Objects => Duration::from_secs(15),
            // These are released at the pace of the client, not the server's.
            Pool::Responses => Duration::from_millis(500),
            Pool::Events => Duration::from_secs(60),
        }
    }
}

/// The free bytes of each [`Pool`].
type Pools = [Arc<Semaphore>; Pool::ALL.len()];

/// The resources that all tenants share.
#[derive(Debug)]
pub(crate) struct Budgets {
    /// The tenants that have a request in progress.
    tenants: Mutex<HashMap<String, Weak<Tenant>>>,
    pools: Pools,
    threads: Semaphore,
    debts: CpuDebts,
    rejected: Counter,
}

#[derive(Debug)]
struct Tenant {
    budgets: Arc<Budgets>,
    name: String,
    pools: Pools,
    thread: Semaphore,
}

impl Drop for Tenant {
    fn drop(&mut self) {
        let mut tenants = self.budgets.tenants.lock();
        // A new request may have replaced the entry already.
        if tenants.get(&self.name).is_some_and(|tenant| tenant.strong_count() == 0) {
            tenants.remove(&self.name);
        }
    }
}

/// Returns the tenant of `user`: the user, or all service accounts of one namespace, since anyone who has one of
/// those can usually create more.
pub(crate) fn tenant_of(user: &UserInfo) -> String {
    match user.service_account_name() {
        Some((namespace, _)) => format!("namespace {namespace}"),
        None => format!("user {}", user.name),
    }
}

fn pools(shares: usize) -> Pools {
    Pool::ALL.map(|pool| Arc::new(Semaphore::new(pool.share() * shares)))
}

impl Budgets {
    /// Creates the shared resources. Rejections are counted in `rejected`.
    pub(crate) fn new(rejected: Counter) -> Arc<Budgets> {
        let (threads, debts) = (Semaphore::new(LARGE_THREADS), CpuDebts::default());
        Arc::new(Budgets { tenants: Mutex::default(), pools: pools(FULL_SHARES), threads, debts, rejected })
    }

    /// Opens the account of a request by `caller`. An exempt request reserves no memory.
    pub(crate) fn open(self: &Arc<Self>, caller: &UserInfo, is_exempt: bool) -> Account {
        let name = tenant_of(caller);
        let mut tenants = self.tenants.lock();
        let tenant = tenants.get(&name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let tenant = Arc::new(Tenant {
                budgets: Arc::clone(self),
                name: name.clone(),
                pools: pools(1),
                thread: Semaphore::new(1),
            });
            tenants.insert(name, Arc::downgrade(&tenant));
            tenant
        });
        let is_node = caller.in_group(auth::NODES);
        Account {
            tenant,
            is_exempt,
            is_node,
            is_taking_turns: AtomicBool::new(false),
            awaited_turns: AtomicUsize::new(0),
            in_webhooks: Mutex::default(),
            seats: Mutex::default(),
            objects: Mutex::default(),
            response: Mutex::default(),
        }
    }
}

/// The resources of one request. Dropping it releases them.
#[derive(Debug)]
pub(crate) struct Account {
    tenant: Arc<Tenant>,
    is_exempt: bool,
    is_node: bool,
    /// Set during a turn, in which nested work must not wait for another.
    is_taking_turns: AtomicBool,
    /// The number of turns that nested work is queued for. The work around it must not queue behind them.
    awaited_turns: AtomicUsize,
    seats: Mutex<Option<Ticket>>,
    /// The bytes of [`Pool::Objects`] that were asked for, and their reservation.
    objects: Mutex<(usize, Reservation)>,
    response: Mutex<Reservation>,
    /// Time spent waiting for admission webhooks, which does not count against the service level.
    pub(crate) in_webhooks: Mutex<Duration>,
}

/// Reserved memory. Dropping it releases the memory.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    permits: Vec<OwnedSemaphorePermit>,
    /// Keeps the tenant, and so its count of reserved bytes, alive beyond the request.
    tenant: Option<Arc<Tenant>>,
}

impl Reservation {
    /// Adds another reservation of the same request.
    pub(crate) fn merge(&mut self, other: Reservation) {
        self.permits.extend(other.permits);
        self.tenant = self.tenant.take().or(other.tenant);
    }
}

/// Counts one in [`Account::awaited_turns`] until it is dropped.
struct AwaitedTurn<'a>(&'a AtomicUsize);

impl Drop for AwaitedTurn<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether the runtime has other threads that can take over the tasks of this one.
fn can_take_turns() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
}

impl Account {
    /// Keeps the request's seats until the account is dropped.
    pub(crate) fn hold_seats(&self, ticket: Ticket) {
        *self.seats.lock() = Some(ticket);
    }

    /// Releases the seats before the request completes.
    pub(crate) fn release_seats(&self) {
        self.seats.lock().take();
    }

    /// Reserves `bytes` of `pool`, or fails with 429 if they do not become free in time.
    pub(crate) async fn reserve(&self, pool: Pool, bytes: usize) -> Result<Reservation, ApiError> {
        self.reserve_within(pool, bytes, pool.patience()).await
    }

    async fn reserve_within(
        &self,
        pool: Pool,
        bytes: usize,
        patience: Duration,
    ) -> Result<Reservation, ApiError> {
        if self.is_exempt || bytes == 0 {
            return Ok(Reservation::default());
        }
        // Other tenants must not be able to hold up small requests, nodes or watches.
        let is_shared =
            bytes > pool.share() / 64 && !self.is_node && !matches!(pool, Pool::Streams | Pool::Events);
        let count = u32::try_from(bytes.min(pool.share())).expect("invariant: a share is below 4 GiB");
        let shared = is_shared.then_some(&self.tenant.budgets.pools);
        let acquire = async {
            let mut permits = Vec::new();
            for pools in [Some(&self.tenant.pools), shared].into_iter().flatten() {
                permits.push(Arc::clone(&pools[pool as usize]).acquire_many_owned(count).await.ok()?);
            }
            Some(permits)
        };
        // Unconstrained, because a yield to the scheduler must not look like an exhausted pool.
        let acquire = tokio::task::unconstrained(acquire);
        // Even a timeout of zero yields, and the request would keep its unreserved memory until its next turn.
        let permits = match patience {
            Duration::ZERO => acquire.now_or_never(),
            _ => tokio::time::timeout(patience, acquire).await.ok(),
        };
        let permits = permits.flatten().ok_or_else(|| self.rejection())?;
        Ok(Reservation { permits, tenant: Some(Arc::clone(&self.tenant)) })
    }

    /// Reserves memory for the response until its last byte has been sent.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes > LARGE_BYTES {
            let reservation = self.reserve(Pool::Responses, bytes).await?;
            *self.response.lock() = reservation;
        }
        Ok(())
    }

    /// Reserves memory for decoded objects until [`Account::release_objects`].
    pub(crate) async fn reserve_objects(&self, bytes: usize) -> Result<(), ApiError> {
        let reservation = self.reserve(Pool::Objects, bytes).await?;
        *self.objects.lock() = (bytes, reservation);
        Ok(())
    }

    /// Extends the reservation for an object that aliases, a patch or defaults have made larger than its body
    /// suggested. It fails without waiting, because the memory is in use already.
    pub(crate) async fn cover_object(&self, object: &Value) -> Result<(), ApiError> {
        if self.is_exempt {
            return Ok(());
        }
        // A write holds about two copies.
        let needed = (2 * weight::of(object)).min(Pool::Objects.share());
        let missing = needed.saturating_sub(self.objects.lock().0);
        if missing > GROWTH_BYTES_FREE {
            let reservation = self.reserve_within(Pool::Objects, missing, Duration::ZERO).await?;
            let mut objects = self.objects.lock();
            objects.0 = needed;
            objects.1.merge(reservation);
        }
        Ok(())
    }

    /// Releases the memory for decoded objects before the request completes.
    pub(crate) fn release_objects(&self) {
        *self.objects.lock() = Default::default();
    }

    /// Runs `work`, whose CPU time is proportional to `bytes`. Large work takes turns with that of other tenants,
    /// and runs on a thread that has handed its other tasks to another. No turn is held while `work` waits.
    ///
    /// The caller must keep polling, or a turn that it was granted would be lost to everyone.
    pub(crate) async fn run<F: Future>(&self, bytes: usize, work: F) -> F::Output {
        let mut work = Box::pin(work);
        if bytes <= LARGE_BYTES || !can_take_turns() {
            return work.await;
        }
        loop {
            let turn = if self.is_taking_turns.load(Ordering::Relaxed) { None } else { self.turn().await };
            if let Poll::Ready(output) = self.step(work.as_mut(), turn, false).await {
                return output;
            }
            // `work` has registered this task's waker.
            futures::pending!();
        }
    }

    /// Like [`Account::run`], for all the work of a request. Size does not always predict cost, so small work is
    /// measured, and takes turns too while its tenant is in [debt](super::cpu_debt).
    pub(crate) async fn run_metered<F: Future>(&self, bytes: usize, work: F) -> F::Output {
        let mut work = Box::pin(work);
        if bytes > LARGE_BYTES || self.is_exempt || !can_take_turns() {
            return self.run(bytes, work).await;
        }
        loop {
            let needs_turn = self.is_in_debt() && self.awaited_turns.load(Ordering::Relaxed) == 0;
            let turn = if needs_turn { self.turn().await } else { None };
            if let Poll::Ready(output) = self.step(work.as_mut(), turn, true).await {
                return output;
            }
            futures::pending!();
        }
    }

    /// Like [`Account::run_metered`], for a response body, which the connection stops polling if its client does
    /// not read. Work that needs turns moves to a task. `work` must not take turns itself unless `bytes` is large.
    pub(crate) async fn run_unattended<F>(
        self: &Arc<Self>,
        bytes: usize,
        work: F,
    ) -> Result<F::Output, ApiError>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let mut work = Box::pin(work);
        while bytes <= LARGE_BYTES && !self.is_in_debt() {
            if let Poll::Ready(output) = self.step(work.as_mut(), None, !self.is_exempt).await {
                return Ok(output);
            }
            futures::pending!();
        }
        let account = Arc::clone(self);
        let task = tokio::spawn(async move { account.run_metered(bytes, work).await });
        AbortOnDropHandle::new(task).await.map_err(ApiError::internal)
    }

    fn is_in_debt(&self) -> bool {
        !self.is_exempt && self.tenant.budgets.debts.is_in_debt(&self.tenant.name, Instant::now())
    }

    /// Waits for the tenant's turn, and then for a thread.
    async fn turn(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        self.awaited_turns.fetch_add(1, Ordering::Relaxed);
        let _awaited = AwaitedTurn(&self.awaited_turns);
        Some([self.tenant.thread.acquire().await.ok()?, self.tenant.budgets.threads.acquire().await.ok()?])
    }

    /// Polls `work` once, off the runtime if it has a `turn`.
    async fn step<F: Future>(
        &self,
        mut work: Pin<&mut F>,
        turn: Option<[SemaphorePermit<'_>; 2]>,
        is_metered: bool,
    ) -> Poll<F::Output> {
        let step = std::future::poll_fn(|context| {
            let started = is_metered.then(thread_cpu_time);
            let polled = if turn.is_some() {
                self.is_taking_turns.store(true, Ordering::Relaxed);
                let polled = tokio::task::block_in_place(|| work.as_mut().poll(context));
                self.is_taking_turns.store(false, Ordering::Relaxed);
                polled
            } else {
                work.as_mut().poll(context)
            };
            if let Some(started) = started {
                let spent = thread_cpu_time().saturating_sub(started);
                self.tenant.budgets.debts.charge(&self.tenant.name, spent, Instant::now());
            }
            Poll::Ready(polled)
        });
        step.await
    }

    fn rejection(&self) -> ApiError {
        self.tenant.budgets.rejected.inc();
        ApiError::too_many_requests("Too many requests, please try again later.", 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn large_work_leaves_the_runtime_to_other_tasks() {
        let budgets = Budgets::new(Counter::default());
        let account = budgets.open(&UserInfo::anonymous(), false);
        let work = async {
            tokio::task::yield_now().await;
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        };
        let finished = tokio::spawn(async move { account.run(LARGE_BYTES + 1, work).await });
        assert_eq!(finished.await.expect("no panic"), Ok(()));
        assert!(budgets.tenants.lock().is_empty());
    }

    #[tokio::test]
    async fn object_that_outgrows_its_reservation_is_charged_without_waiting() {
        let budgets = Budgets::new(Counter::default());
        let [first, second] = [(); 2].map(|()| budgets.open(&UserInfo::anonymous(), false));
        let expanded = Value::Array(vec![Value::Object(serde_json::Map::new()); 30_000]);
        for _ in 0..2 {
            assert_eq!(first.cover_object(&expanded).await, Ok(()));
        }
        let rejected = second.cover_object(&expanded).now_or_never().expect("no yield");
        assert_eq!(rejected.map_err(|error| error.code), Err(429));
        first.release_objects();
        assert_eq!(second.cover_object(&expanded).await, Ok(()));
    }

    /// Keeps the thread busy for long enough to put a tenant in debt for the rest of a test.
    fn spin() {
        let started = thread_cpu_time();
        while thread_cpu_time() - started < Duration::from_millis(500) {}
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn small_work_takes_turns_once_its_tenant_has_been_slow() {
        let budgets = Budgets::new(Counter::default());
        let takes_turns = async |name: &str| {
            let account = Arc::new(budgets.open(&UserInfo::new(name, [auth::AUTHENTICATED]), false));
            let owned = Arc::clone(&account);
            let work = async move {
                let is_taking_turns = owned.is_taking_turns.load(Ordering::Relaxed);
                if !is_taking_turns && owned.tenant.name == "user slow" {
                    spin();
                }
                is_taking_turns
            };
            account.run_unattended(0, work).await.expect("no panic")
        };
        assert!(!takes_turns("slow").await);
        assert!(takes_turns("slow").await, "a debt outlasts the request");
        assert!(!takes_turns("other").await);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_does_not_queue_behind_the_turn_of_its_nested_work() {
        let account = Budgets::new(Counter::default()).open(&UserInfo::anonymous(), false);
        let taken = account.tenant.thread.acquire().await;
        let mut work = Box::pin(account.run_metered(0, async {
            spin();
            account.run(LARGE_BYTES + 1, async {}).await;
        }));
        assert!(futures::poll!(&mut work).is_pending());
        drop(taken);
        assert!(futures::poll!(&mut work).is_ready());
    }
}
