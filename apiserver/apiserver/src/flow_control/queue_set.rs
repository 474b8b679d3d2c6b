//! The queues and seats of one priority level: shuffle sharding and start-time fair queuing. The upstream
//! counterpart is `flowcontrol/fairqueuing/queueset`. Nothing here waits or reads a clock.
//!
//! A tenant takes at most three quarters of the seats that the others leave, and half of the rest for users of its
//! that hold none. A queue that other tenants have filled still accepts its first request.

use std::collections::{BTreeMap, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use jiff::Timestamp;

/// The seconds that a request is charged for at dispatch. The difference is charged when it finishes.
const ESTIMATED_SECONDS: f64 = 0.003;
/// A tenant may hold this many seats for each one that stays free.
const SEATS_PER_FREE_SEAT: u64 = 3;
/// The same for the first request of a user, so that one slow client does not stall the others of its namespace.
const SEATS_PER_FREE_SEAT_FIRST: u64 = 7;

/// The queuing parameters of a priority level.
#[derive(Clone, Copy, Debug)]
pub(super) struct Queuing {
    pub(super) queues: u64,
    pub(super) hand_size: u64,
    pub(super) length_limit: u64,
}

/// A request for seats.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) schema: Arc<str>,
    pub(crate) distinguisher: String,
    pub(crate) tenant: Arc<str>,
    pub(crate) user: Arc<str>,
    pub(crate) seats: u64,
    pub(crate) arrived: Timestamp,
}

/// The reason why a request gets no seats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    ConcurrencyLimit,
    QueueFull,
    TimeOut,
    Cancelled,
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    /// By ID, which is the order of arrival.
    pub(super) waiting: BTreeMap<u64, Arc<Request>>,
    pub(super) executing: BTreeMap<u64, Arc<Request>>,
    /// The virtual time, in seat-seconds, up to which the queue has been served.
    pub(super) served: f64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    seats: u64,
    waiting: u64,
}

/// The position of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    queue: u64,
    pub(super) id: u64,
}

#[derive(Debug, Default)]
pub(super) struct QueueSet {
    /// The concurrency limit, or `None` for an exempt level.
    pub(super) limit: Option<u64>,
    /// `None` if requests that cannot execute at once are rejected.
    pub(super) queuing: Option<Queuing>,
    /// The queues that have requests.
    pub(super) queues: BTreeMap<u64, Queue>,
    /// The seats of all waiting and executing requests.
    pub(super) demand: u64,
    tenants: HashMap<Arc<str>, Usage>,
    /// The number of executing requests of each user that has any.
    users: HashMap<Arc<str>, usize>,
    virtual_time: f64,
    next_id: u64,
}

/// Deals the queues that a flow may use.
fn hand(request: &Request, queuing: Queuing) -> Vec<u64> {
    let mut hasher = DefaultHasher::new();
    (&request.schema, &request.distinguisher).hash(&mut hasher);
    let (mut hash, mut hand) = (hasher.finish(), Vec::new());
    for left in (1..=queuing.queues).rev().take(queuing.hand_size as usize) {
        // Counts among the queues that have not been dealt yet.
        let queue = hand.iter().fold(hash % left, |queue, dealt| queue + u64::from(*dealt <= queue));
        hand.insert(hand.partition_point(|dealt| *dealt < queue), queue);
        hash /= left;
    }
    hand
}

impl QueueSet {
    /// Adds a request to the shortest queue of its hand. [`QueueSet::dispatch`] must follow.
    pub(super) fn enqueue(&mut self, request: &Arc<Request>) -> Result<Position, Rejection> {
        let queue = match self.queuing {
            Some(queuing) => self.choose_queue(request, queuing).ok_or(Rejection::QueueFull)?,
            None => 0,
        };
        self.next_id += 1;
        self.demand += request.seats;
        self.tenants.entry(Arc::clone(&request.tenant)).or_default().waiting += 1;
        self.queues.entry(queue).or_default().waiting.insert(self.next_id, Arc::clone(request));
        Ok(Position { queue, id: self.next_id })
    }

    fn choose_queue(&self, request: &Request, queuing: Queuing) -> Option<u64> {
        let load =
            |index: &u64| self.queues.get(index).map(|queue| (queue.waiting.len(), queue.executing.len()));
        let index = hand(request, queuing).into_iter().min_by_key(load)?;
        let is_full = self.queues.get(&index).is_some_and(|queue| {
            queue.waiting.len() as u64 >= queuing.length_limit
                && queue.waiting.values().any(|waiting| waiting.tenant == request.tenant)
        });
        let waiting = self.tenants.get(&request.tenant).map_or(0, |usage| usage.waiting);
        (!is_full && waiting < queuing.hand_size.saturating_mul(queuing.length_limit)).then_some(index)
    }

    /// Starts the next request, if there are seats for it, and returns its ID.
    pub(super) fn dispatch(&mut self) -> Option<u64> {
        let position = self.next()?;
        let queue = self.queues.get_mut(&position.queue)?;
        let request = queue.waiting.remove(&position.id)?;
        self.virtual_time = self.virtual_time.max(queue.served);
        queue.served = self.virtual_time + request.seats as f64 * ESTIMATED_SECONDS;
        let usage = self.tenants.get_mut(&request.tenant)?;
        *usage = Usage { seats: usage.seats + request.seats, waiting: usage.waiting - 1 };
        *self.users.entry(Arc::clone(&request.user)).or_default() += 1;
        queue.executing.insert(position.id, request);
        Some(position.id)
    }

    fn next(&self) -> Option<Position> {
        // No limit is large enough to overflow this, and an exempt level never reaches it.
        let limit = self.limit.unwrap_or(u32::MAX.into());
        // After the limit has shrunk, what a tenant holds beyond its share must not block the others.
        let share = (limit * SEATS_PER_FREE_SEAT_FIRST / (SEATS_PER_FREE_SEAT_FIRST + 1)).max(1);
        let used: u64 = self.tenants.values().map(|usage| usage.seats.min(share)).sum();
        let free = limit.saturating_sub(used);
        let is_within_share = |request: &Request| {
            let held = self.tenants.get(&request.tenant).map_or(0, |usage| usage.seats);
            let is_first = !self.users.contains_key(&request.user);
            let per_free_seat = if is_first { SEATS_PER_FREE_SEAT_FIRST } else { SEATS_PER_FREE_SEAT };
            held == 0 || held + request.seats <= per_free_seat * free.saturating_sub(request.seats)
        };
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let (id, request) = queue.waiting.iter().find(|(_, request)| is_within_share(request))?;
            Some((queue.served.max(self.virtual_time), Position { queue: *index, id: *id }, request.seats))
        });
        let (_, position, seats) = heads.min_by(|a, b| a.0.total_cmp(&b.0).then(a.1.id.cmp(&b.1.id)))?;
        // A request that is wider than the limit executes alone.
        (seats <= free || used == 0).then_some(position)
    }

    /// Removes a request that was waiting, or that has executed for `seconds`.
    pub(super) fn remove(&mut self, position: Position, seconds: f64) -> Option<()> {
        let queue = self.queues.get_mut(&position.queue)?;
        let waiting = queue.waiting.remove(&position.id);
        let was_waiting = waiting.is_some();
        let request = waiting.or_else(|| queue.executing.remove(&position.id))?;
        let usage = self.tenants.get_mut(&request.tenant)?;
        if was_waiting {
            usage.waiting -= 1;
        } else {
            usage.seats -= request.seats;
            queue.served += request.seats as f64 * (seconds - ESTIMATED_SECONDS);
            let executing = self.users.get_mut(&request.user)?;
            *executing -= 1;
            if *executing == 0 {
                self.users.remove(&request.user);
            }
        }
        self.demand -= request.seats;
        if usage.seats == 0 && usage.waiting == 0 {
            self.tenants.remove(&request.tenant);
        }
        if queue.waiting.is_empty() && queue.executing.is_empty() {
            self.queues.remove(&position.queue);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUEUING: Queuing = Queuing { queues: 64, hand_size: 4, length_limit: 10 };

    fn request(tenant: &str, flow: usize) -> Arc<Request> {
        Arc::new(Request {
            schema: "schema".into(),
            distinguisher: format!("{tenant}/{flow}"),
            tenant: tenant.into(),
            user: tenant.into(),
            seats: 1,
            arrived: Timestamp::UNIX_EPOCH,
        })
    }

    #[test]
    fn hands_have_distinct_queues() {
        for flow in 0..100 {
            assert_eq!(hand(&request("a", flow), Queuing { queues: 4, ..QUEUING }), [0, 1, 2, 3]);
        }
    }

    #[test]
    fn a_light_flow_overtakes_the_backlog_of_a_heavy_one() {
        let mut set = QueueSet { limit: Some(1), queuing: Some(QUEUING), ..QueueSet::default() };
        let mut all: Vec<_> = std::iter::from_fn(|| set.enqueue(&request("heavy", 0)).ok()).collect();
        assert_eq!(all.len(), 40);
        let light = set.enqueue(&request("light", 0)).expect("a free queue");
        all.push(light);
        let mut order = Vec::new();
        while let Some(id) = set.dispatch() {
            assert_eq!(set.dispatch(), None);
            set.remove(*all.iter().find(|position| position.id == id).expect("a request"), 1.0);
            order.push(id);
        }
        assert!(order.len() == 41 && order[..5].contains(&light.id), "{order:?}");
        assert!(set.queues.is_empty() && set.tenants.is_empty() && set.users.is_empty() && set.demand == 0);
    }

    #[test]
    fn a_user_that_has_taken_its_tenants_seats_does_not_block_its_neighbors() {
        let queuing = Some(Queuing { queues: 4, ..QUEUING });
        let mut set = QueueSet { limit: Some(100), queuing, ..QueueSet::default() };
        let mut is_dispatched = |user: String| {
            let request =
                Request { user: user.into(), ..Arc::into_inner(request("a", 0)).expect("one owner") };
            set.enqueue(&Arc::new(request)).is_ok() && set.dispatch().is_some()
        };
        assert_eq!((0..76).filter(|_| is_dispatched("slow".to_owned())).count(), 75);
        assert_eq!((0..100).filter(|n| is_dispatched(format!("neighbor {n}"))).count(), 12);
    }

    #[test]
    fn a_tenant_with_many_flows_blocks_no_other_even_after_the_limit_shrinks() {
        let queuing = Some(Queuing { queues: 4, ..QUEUING });
        let mut set = QueueSet { limit: Some(100), queuing, ..QueueSet::default() };
        let is_dispatched =
            |flow: &usize| set.enqueue(&request("greedy", *flow)).is_ok() && set.dispatch().is_some();
        assert_eq!((0..1000).filter(is_dispatched).count(), 75);
        set.limit = Some(20);
        let other = set.enqueue(&request("other", 0)).expect("a place in a full queue");
        assert_eq!((set.dispatch(), set.dispatch()), (Some(other.id), None));
    }
}
