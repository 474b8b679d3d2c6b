//! Virtual time, the queue of events, the seeded generator and the hash of the trace.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// The multiplier of the FNV-1a hash.
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The virtual time in nanoseconds. It needs no lock, because even the allocator reads the clock.
static NOW: AtomicU64 = AtomicU64::new(0);
static TRACE: AtomicU64 = AtomicU64::new(0);
static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);
static RANDOM: Mutex<fastrand::Rng> = Mutex::new(fastrand::Rng::with_seed(0));
static QUEUE: Mutex<BTreeMap<EventId, Box<dyn FnOnce() + Send>>> = Mutex::new(BTreeMap::new());

/// An event's place in the queue. Events of the same time run in the order in which they were scheduled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EventId {
    nanoseconds: u64,
    sequence: u64,
}

impl EventId {
    pub(super) fn time(self) -> Duration {
        Duration::from_nanos(self.nanoseconds)
    }
}

/// Returns the true time since the start of the run, from which the hosts' clocks deviate.
pub fn now() -> Duration {
    Duration::from_nanos(NOW.load(Ordering::Relaxed))
}

/// Returns a hash of the time and the order of all events so far.
pub fn trace_hash() -> u64 {
    TRACE.load(Ordering::Relaxed)
}

pub(super) fn seed(seed: u64) {
    RANDOM.lock().seed(seed);
}

pub(super) fn random() -> u64 {
    RANDOM.lock().u64(..)
}

pub(super) fn random_duration(range: Range<Duration>) -> Duration {
    let span = (range.end - range.start).as_nanos() as u64;
    range.start + Duration::from_nanos(random() % span.max(1))
}

/// Runs `event` at `time`, or next if that has passed.
pub(super) fn schedule(time: Duration, event: impl FnOnce() + Send + 'static) -> EventId {
    let sequence = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
    let id = EventId { nanoseconds: time.max(now()).as_nanos() as u64, sequence };
    QUEUE.lock().insert(id, Box::new(event));
    id
}

/// Waits until the true time is `time`. Unlike tokio's timers, it is not rounded to milliseconds.
pub(super) async fn sleep_until(time: Duration) {
    let (alarm, rung) = tokio::sync::oneshot::channel::<()>();
    schedule(time, move || drop(alarm));
    let _ = rung.await;
}

pub(super) fn cancel(id: EventId) {
    QUEUE.lock().remove(&id);
}

/// Advances the time to the next event and runs it. Returns `false` if there is none.
pub(super) fn run_next() -> bool {
    let Some((id, event)) = QUEUE.lock().pop_first() else { return false };
    NOW.store(id.nanoseconds, Ordering::Relaxed);
    for word in [id.nanoseconds, id.sequence] {
        TRACE.store((trace_hash() ^ word).wrapping_mul(FNV_PRIME), Ordering::Relaxed);
    }
    event();
    true
}
