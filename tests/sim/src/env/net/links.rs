//! Links that hold messages back or carry them slowly. Neither loses a message.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft_rt::AsyncRuntime;
use store_api::MemberId;
use store_env::Lane;
use tokio::sync::{Mutex, oneshot};

use super::{Message, SimNet};
use crate::coverage::Event;
use crate::env::executor::{Executor, record};
use crate::env::runtime::SimRuntime;

/// The connections that share a thin link take turns to send this many bytes.
const BURST_BYTES: usize = 3000;
/// The bytes that the protocols below the store add to a message.
const HEADER_BYTES: usize = 100;

/// A part of the network whose bandwidth can be limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bottleneck {
    /// All that a member sends.
    Uplink(MemberId),
    /// All that a member receives.
    Downlink(MemberId),
}

struct Bandwidth {
    bytes_per_second: u64,
    /// The time at which all bursts that are queued will have been sent.
    busy_until: Duration,
}

/// The state of the held and the thin links. Directions are keyed by `(from, to)`.
#[derive(Default)]
pub(super) struct Links {
    /// The messages in each held direction, oldest first. Dropping a sender releases its message.
    held: BTreeMap<(MemberId, MemberId), Vec<oneshot::Sender<()>>>,
    limits: BTreeMap<Bottleneck, Bandwidth>,
    /// A fair lock for each connection, which a request holds while it is being sent over a thin link.
    connections: BTreeMap<(MemberId, MemberId, Lane), Arc<Mutex<()>>>,
}

impl SimNet {
    /// Holds back all messages from `from` to `to`, as TCP does while its packets are lost.
    pub fn hold(&self, from: MemberId, to: MemberId) {
        record(format_args!("hold {from} to {to}"));
        self.core().links.held.entry((from, to)).or_default();
    }

    /// Delivers the oldest `count` messages of a held direction, which stays held.
    pub fn release_oldest(&self, from: MemberId, to: MemberId, count: usize) {
        record(format_args!("release {count} messages from {from} to {to}"));
        if let Some(messages) = self.core().links.held.get_mut(&(from, to)) {
            messages.drain(..count.min(messages.len()));
        }
    }

    /// Ends a hold, and delivers its messages.
    pub fn release(&self, from: MemberId, to: MemberId) {
        record(format_args!("release {from} to {to}"));
        self.core().links.held.remove(&(from, to));
    }

    /// Limits the bandwidth of `bottleneck`.
    pub fn limit(&self, bottleneck: Bottleneck, bytes_per_second: u64) {
        record(format_args!("limit {bottleneck:?} to {bytes_per_second} B/s"));
        self.core()
            .links
            .limits
            .insert(bottleneck, Bandwidth { bytes_per_second, busy_until: Duration::ZERO });
    }

    /// Removes all limits on bandwidth.
    pub fn remove_limits(&self) {
        record(format_args!("remove the limits on bandwidth"));
        self.core().links.limits.clear();
    }

    /// Waits while the direction of `message` is held.
    pub(super) async fn pass_hold(&self, message: &Message) {
        let (release, released) = oneshot::channel();
        match self.core().links.held.get_mut(&(message.from, message.to)) {
            Some(messages) => messages.push(release),
            None => return,
        }
        released.await.ok();
        Event::HeldMessage.hit();
    }

    /// Waits until `message` has been sent at the bandwidth of its link. Returns `None` if the caller gives up
    /// before the last burst, because a transport then discards what it has not sent.
    pub(super) async fn transmit(&self, message: &Message, is_canceled: impl Fn() -> bool) -> Option<()> {
        if self.core().links.limits.is_empty() {
            return Some(());
        }
        // Replies are small, and use the idle direction of the caller's connection.
        let mut _turn = None;
        if message.is_request {
            let key = (message.from, message.to, Lane::of(message.method, message.bytes));
            let connection = self.core().links.connections.entry(key).or_default().clone();
            _turn = Some(connection.lock_owned().await);
        }
        let (mut left, mut elapsed) = (message.bytes + HEADER_BYTES, Duration::ZERO);
        while left > 0 {
            if is_canceled() && message.bytes > BURST_BYTES {
                return None;
            }
            let burst = left.min(BURST_BYTES);
            let Some(time) = self.queue_burst(message, burst) else { break };
            SimRuntime::sleep(time).await;
            left -= burst;
            elapsed += time;
        }
        if elapsed > Duration::from_secs(2) {
            Event::LongTransfer.hit();
        }
        Some(())
    }

    /// Queues `bytes` at each bottleneck of `message`. Returns the time until they have passed, or `None` if there
    /// is no bottleneck.
    fn queue_burst(&self, message: &Message, bytes: usize) -> Option<Duration> {
        let (now, mut core) = (Executor::current().elapsed(), self.core());
        let mut time = None;
        for bottleneck in [Bottleneck::Uplink(message.from), Bottleneck::Downlink(message.to)] {
            if let Some(link) = core.links.limits.get_mut(&bottleneck) {
                let sending = Duration::from_micros(bytes as u64 * 1_000_000 / link.bytes_per_second);
                link.busy_until = link.busy_until.max(now) + sending;
                time = time.max(Some(link.busy_until - now));
            }
        }
        time
    }
}
