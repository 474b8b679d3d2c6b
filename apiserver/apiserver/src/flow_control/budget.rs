//! Division of the server's memory and CPU among its tenants, none of which can exhaust either for the others.
//! There is no upstream counterpart.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use apimachinery::ApiError;
use auth::UserInfo;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::priority_level::Ticket;

const MIB: usize = 1024 * 1024;
/// Size of input above which processing it could delay other requests noticeably.
pub(crate) const LARGE_BYTES: usize = 16 * 1024;
/// Number of large inputs that are processed at the same time, by different tenants.
const LARGE_THREADS: usize = 2;
/// Number of tenants that can use their whole share of a [`Pool`] at the same time.
const FULL_SHARES: usize = 3;

/// A use of memory that has its own budget. A request reserves from the pools in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pool {
    /// Request bodies as received.
    Bodies,
    /// Decoded objects.
    Objects,
    /// Responses that have not been sent completely.
    Responses,
    /// Watch events that have not been sent completely.
    Events,
}

impl Pool {
    const ALL: [Pool; 4] = [Pool::Bodies, Pool::Objects, Pool::Responses, Pool::Events];

    /// Returns the bytes that one tenant may hold. A larger reservation takes the whole share.
    fn share(self) -> usize {
        match self {
            Pool::Bodies => 32 * MIB,
            Pool::Objects | Pool::Responses => 48 * MIB,
            Pool::Events => 16 * MIB,
        }
    }

    /// Returns how long a reservation waits before it fails.
    fn patience(self) -> Duration {
        match self {
            // An unread body would use up the HTTP/2 window that the admitted ones on its connection need.
            Pool::Bodies => Duration::ZERO,
            Pool::Objects => Duration::from_secs(15),
            // These are released at the pace of the client, not the server's.
            Pool::Responses => Duration::from_millis(500),
            Pool::Events => Duration::from_secs(60),
        }
    }
}

/// The resources that all tenants share.
#[derive(Debug)]
pub(crate) struct Budgets {
    /// The tenants that have a request in progress.
    tenants: Mutex<HashMap<String, Weak<Tenant>>>,
    pools: [Arc<Semaphore>; 4],
    threads: Semaphore,
    rejected: Counter,
}

#[derive(Debug)]
struct Tenant {
    budgets: Arc<Budgets>,
    name: String,
    pools: [Arc<Semaphore>; 4],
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

fn pools(shares: usize) -> [Arc<Semaphore>; 4] {
    Pool::ALL.map(|pool| Arc::new(Semaphore::new(pool.share() * shares)))
}

impl Budgets {
    /// Creates the shared resources. Rejections are counted in `rejected`.
    pub(crate) fn new(rejected: Counter) -> Arc<Budgets> {
        let threads = Semaphore::new(LARGE_THREADS);
        Arc::new(Budgets { tenants: Mutex::default(), pools: pools(FULL_SHARES), threads, rejected })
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
            seats: Mutex::default(),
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
    seats: Mutex<Option<Ticket>>,
    response: Mutex<Reservation>,
}

/// Reserved memory. Dropping it releases the memory.
#[derive(Debug, Default)]
pub(crate) struct Reservation {
    _permits: Vec<OwnedSemaphorePermit>,
    /// Keeps the tenant, and so its count of reserved bytes, alive beyond the request.
    _tenant: Option<Arc<Tenant>>,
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
        if self.is_exempt || bytes == 0 {
            return Ok(Reservation::default());
        }
        // Other tenants must not be able to hold up small requests, nodes or watches.
        let is_shared = bytes > pool.share() / 64 && !self.is_node && pool != Pool::Events;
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
        match tokio::time::timeout(pool.patience(), tokio::task::unconstrained(acquire)).await {
            Ok(Some(permits)) => {
                Ok(Reservation { _permits: permits, _tenant: Some(Arc::clone(&self.tenant)) })
            }
            _ => Err(self.rejection()),
        }
    }

    /// Reserves memory for the response until its last byte has been sent.
    pub(crate) async fn reserve_response(&self, bytes: usize) -> Result<(), ApiError> {
        if bytes > LARGE_BYTES {
            let reservation = self.reserve(Pool::Responses, bytes).await?;
            *self.response.lock() = reservation;
        }
        Ok(())
    }

    /// Runs `work`, whose CPU time is proportional to `bytes`. Large work takes turns with that of other tenants,
    /// and runs on a thread that has handed its other tasks to another. No turn is held while `work` waits.
    ///
    /// The caller must keep polling, or a turn that it was granted would be lost to everyone.
    pub(crate) async fn run<F: Future>(&self, bytes: usize, work: F) -> F::Output {
        if bytes <= LARGE_BYTES
            || self.is_taking_turns.load(Ordering::Relaxed)
            || Handle::current().runtime_flavor() != RuntimeFlavor::MultiThread
        {
            return Box::pin(work).await;
        }
        let mut work = Box::pin(work);
        loop {
            let turn = (self.tenant.thread.acquire().await, self.tenant.budgets.threads.acquire().await);
            let step = std::future::poll_fn(|context| {
                self.is_taking_turns.store(true, Ordering::Relaxed);
                let polled = tokio::task::block_in_place(|| work.as_mut().poll(context));
                self.is_taking_turns.store(false, Ordering::Relaxed);
                Poll::Ready(polled)
            });
            if let Poll::Ready(output) = step.await {
                return output;
            }
            drop(turn);
            // `work` has registered this task's waker.
            futures::pending!();
        }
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
}
