//! The simulated peer network: delay, loss, reordering, duplication, one-way or two-way partitions, held links
//! and limited bandwidth.
//!
//! A message in flight belongs to the network. It survives a crash of its sender, and is delivered to
//! whichever incarnation of the target is running when it arrives.

mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Debug, Formatter};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use store_api::{Member, MemberId};
use store_env::net::SILENCE_TIMEOUT;
use store_env::{PeerCallError, PeerMethod, PeerNet, PeerService};
use tokio::sync::oneshot;

pub use self::links::Bottleneck;
use self::links::Links;
use super::executor::{Executor, record};
use super::random::SimRng;
use super::runtime::SimRuntime;
use super::tag::Tag;
use crate::coverage::Event;

/// Maximum time by which a duplicate follows the original.
const DUPLICATE_DELAY_MAX: Duration = Duration::from_secs(2);
/// The end of the heavy tail of latencies.
const LATENCY_MAX: Duration = Duration::from_secs(30);

/// The latency and loss rate of links that are not cut.
#[derive(Clone, Debug)]
pub struct NetConfig {
    /// Latency range of a message. Messages can be reordered.
    pub delay: (Duration, Duration),
    /// One in this many messages is delayed by up to [`NetConfig::late_max`].
    pub late_one_in: u64,
    /// Maximum latency of a delayed message.
    pub late_max: Duration,
    /// The chance in percent that the latency of a message doubles, and then doubles again, up to
    /// 30 seconds. This gives a Pareto distribution, which has a heavy tail.
    pub doubling_percent: u64,
    /// One in this many messages is lost; 0 disables loss.
    pub lost_one_in: u64,
    /// One in this many requests is delivered twice; 0 disables duplication.
    pub duplicated_one_in: u64,
}

impl Default for NetConfig {
    fn default() -> NetConfig {
        NetConfig {
            delay: (Duration::from_micros(100), Duration::from_millis(2)),
            late_one_in: 100,
            late_max: Duration::from_millis(60),
            doubling_percent: 0,
            lost_one_in: 200,
            duplicated_one_in: 0,
        }
    }
}

/// A shared handle on the network, for injecting faults.
#[derive(Clone)]
pub struct SimNet {
    core: Arc<Mutex<Core>>,
}

/// One member's endpoint on the network.
#[derive(Clone, Debug)]
pub struct SimPeers {
    net: SimNet,
    member: MemberId,
}

struct Core {
    config: NetConfig,
    rng: SimRng,
    services: BTreeMap<MemberId, Arc<dyn PeerService>>,
    /// The blocked directions, as `(from, to)`.
    cuts: BTreeSet<(MemberId, MemberId)>,
    /// The period at which snapshot chunks are lost, or 0, and the number of chunks sent.
    chunk_loss: (u64, u64),
    links: Links,
    /// The time since the start of the run at which the most delayed message arrives.
    last_arrival: Duration,
}

/// A request or a reply in transit.
#[derive(Clone, Copy)]
struct Message {
    from: MemberId,
    to: MemberId,
    method: PeerMethod,
    is_request: bool,
    bytes: usize,
}

impl SimNet {
    pub(crate) fn new(config: NetConfig, rng: SimRng) -> SimNet {
        let core = Core {
            config,
            rng,
            services: BTreeMap::new(),
            cuts: BTreeSet::new(),
            chunk_loss: (0, 0),
            links: Links::default(),
            last_arrival: Duration::ZERO,
        };
        SimNet { core: Arc::new(Mutex::new(core)) }
    }

    pub(crate) fn of(&self, member: MemberId) -> SimPeers {
        SimPeers { net: self.clone(), member }
    }

    /// Drops all messages from `from` to `to`.
    pub fn cut_one_way(&self, from: MemberId, to: MemberId) {
        record(format_args!("cut {from} to {to}"));
        self.core().cuts.insert((from, to));
    }

    /// Cuts a link in both directions.
    pub fn cut(&self, one: MemberId, other: MemberId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts every link between the members of `one` and those of `other`.
    pub fn partition(&self, one: &[MemberId], other: &[MemberId]) {
        for (a, b) in one.iter().flat_map(|a| other.iter().map(move |b| (*a, *b))) {
            self.cut(a, b);
        }
    }

    /// Restores a link in both directions.
    pub fn reconnect(&self, one: MemberId, other: MemberId) {
        record(format_args!("reconnect {one} and {other}"));
        let mut core = self.core();
        core.cuts.remove(&(one, other));
        core.cuts.remove(&(other, one));
    }

    /// Restores all links.
    pub fn heal(&self) {
        record(format_args!("heal the network"));
        self.core().cuts.clear();
    }

    /// Returns whether messages from `from` reach `to`.
    pub fn reaches(&self, from: MemberId, to: MemberId) -> bool {
        !self.core().cuts.contains(&(from, to))
    }

    /// Loses every `period`th snapshot chunk from now on, or none if it is 0.
    pub fn lose_snapshot_chunks(&self, period: u64) {
        self.core().chunk_loss = (period, 0);
    }

    /// Counts a snapshot chunk and returns whether it is lost.
    fn loses_chunk(&self) -> bool {
        let (period, sent) = &mut self.core().chunk_loss;
        *sent += 1;
        sent.is_multiple_of(*period)
    }

    /// Replaces the link configuration.
    pub fn set_config(&self, config: NetConfig) {
        self.core().config = config;
    }

    /// Returns the link configuration.
    pub fn config(&self) -> NetConfig {
        self.core().config.clone()
    }

    /// Unregisters a member's service and returns it, so that the caller can drop it without holding the
    /// lock.
    pub(crate) fn remove_service(&self, member: MemberId) -> Option<Arc<dyn PeerService>> {
        self.core().services.remove(&member)
    }

    fn core(&self) -> MutexGuard<'_, Core> {
        self.core.lock()
    }

    /// Draws the latency of a message, or `None` if it is lost.
    fn draw_latency(&self) -> Option<Duration> {
        let mut core = self.core();
        let NetConfig { delay, late_one_in, late_max, doubling_percent, lost_one_in, .. } =
            core.config.clone();
        if lost_one_in > 0 && core.rng.chance(1, lost_one_in) {
            return None;
        }
        let late = late_one_in > 0 && core.rng.chance(1, late_one_in);
        let (min, max) = delay;
        let mut latency = core.rng.duration(min, if late { late_max } else { max });
        while doubling_percent > 0 && core.rng.chance(doubling_percent, 100) {
            latency = LATENCY_MAX.min(latency * 2);
        }
        if latency > Duration::from_secs(2) {
            Event::LongDelay.hit();
        }
        Some(latency)
    }

    /// Draws the delay of a request's duplicate, or `None` if there is none.
    fn draw_duplicate(&self) -> Option<Duration> {
        let Core { config, rng, .. } = &mut *self.core();
        (config.duplicated_one_in > 0 && rng.chance(1, config.duplicated_one_in)).then(|| {
            let max = rng.one_of(&[config.delay.1, config.late_max, DUPLICATE_DELAY_MAX]);
            rng.duration(Duration::ZERO, max)
        })
    }

    /// Simulates the transit of one message. Returns `None` if it is not delivered.
    async fn deliver(&self, message: Message, is_canceled: impl Fn() -> bool) -> Option<()> {
        let Message { from, to, method, .. } = message;
        let what = if message.is_request { "call" } else { "reply to" };
        let latency = self.draw_latency();
        if !self.reaches(from, to) || latency.is_none() {
            record(format_args!("{what} {method:?} {from} to {to} is lost"));
            return None;
        }
        self.transmit(&message, is_canceled).await?;
        self.propagate(latency?).await;
        self.pass_hold(&message).await;
        if !self.reaches(from, to) {
            record(format_args!("{what} {method:?} {from} to {to} is cut off"));
            return None;
        }
        record(format_args!("{what} {method:?} {from} to {to} arrives"));
        Some(())
    }

    /// Waits for the latency of a message, and records when that ends.
    async fn propagate(&self, latency: Duration) {
        let last_arrival = Executor::current().elapsed() + latency.max(self.remaining_latency());
        self.core().last_arrival = last_arrival;
        SimRuntime::sleep(latency).await;
    }

    /// Returns the time until the latency of every message in flight has passed.
    pub(crate) fn remaining_latency(&self) -> Duration {
        self.core().last_arrival.saturating_sub(Executor::current().elapsed())
    }

    /// Delivers a call to its target and the reply to the caller.
    async fn round_trip(
        self,
        from: MemberId,
        to: MemberId,
        method: PeerMethod,
        body: Bytes,
        reply_to: oneshot::Sender<Result<Bytes, PeerCallError>>,
    ) {
        if method == PeerMethod::Snapshot && self.loses_chunk() {
            return;
        }
        let request = Message { from, to, method, is_request: true, bytes: body.len() };
        if self.deliver(request, || reply_to.is_closed()).await.is_none() {
            return;
        }
        let service = self.core().services.get(&to).cloned();
        let reply = match service {
            None => Err(PeerCallError::Unreachable(format!("member {to} is not running"))),
            Some(service) => {
                let handler = async move { service.handle(from, method, body).await };
                // A member that is killed during the call sends no reply.
                match SimRuntime::spawn_as(Tag::member(to), handler).await {
                    Ok(reply) => reply,
                    Err(_) => return,
                }
            }
        };
        let bytes = reply.as_ref().map_or(0, Bytes::len);
        let message = Message { from: to, to: from, method, is_request: false, bytes };
        if self.deliver(message, || false).await.is_some() {
            // The caller may have timed out or been killed.
            reply_to.send(reply).ok();
        }
    }
}

impl Debug for SimNet {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimNet").finish_non_exhaustive()
    }
}

impl PeerNet for SimPeers {
    async fn call(
        &self,
        to: &Member,
        method: PeerMethod,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, PeerCallError> {
        let (mut reply_to, reply) = oneshot::channel();
        if let Some(delay) = self.net.draw_duplicate() {
            Event::Duplicate.hit();
            let unheard = || oneshot::channel().0;
            let copy = self.net.clone().round_trip(self.member, to.id, method, body.clone(), unheard());
            SimRuntime::spawn_as(Tag::NETWORK, async move {
                SimRuntime::sleep(delay).await;
                copy.await;
            });
            // As `PeerNet::call` requires, these calls time out if they are duplicated.
            if matches!(method, PeerMethod::Forward | PeerMethod::Membership) {
                reply_to = unheard();
            }
        }
        let trip = self.net.clone().round_trip(self.member, to.id, method, body, reply_to);
        SimRuntime::spawn_as(Tag::NETWORK, trip);
        let wait = async {
            match reply.await {
                Ok(reply) => reply,
                // The caller notices a lost message only when the transport gives up on the connection.
                Err(_) => {
                    SimRuntime::sleep(SILENCE_TIMEOUT).await;
                    Err(PeerCallError::Timeout)
                }
            }
        };
        SimRuntime::timeout(timeout, wait).await.unwrap_or(Err(PeerCallError::Timeout))
    }

    fn serve(&self, service: Arc<dyn PeerService>) {
        assert!(
            Executor::current().tag() == Tag::member(self.member),
            "invariant: a member registers only its own service"
        );
        let before = self.net.core().services.insert(self.member, service);
        drop(before);
    }
}
