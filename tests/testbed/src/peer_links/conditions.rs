//! Decides when the bytes that one member sends arrive at another. It reads no clock.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::Instant;

use crate::Link;

/// The most bytes that cross a link as one unit.
pub(super) const CHUNK_BYTES: usize = 16 << 10;
/// The payload of a TCP segment on Ethernet, and the size of its headers.
pub(super) const SEGMENT_BYTES: usize = 1448;
const HEADER_BYTES: usize = 66;

/// The Pareto distribution of heavy-tailed delays. The median is 10 ms, and one chunk in 200 takes over a second.
const TAIL_MIN: Duration = Duration::from_millis(5);
const TAIL_MAX: Duration = Duration::from_secs(10);

/// What a fault did to a chunk. A chunk is what the proxy has read at once, usually one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChunkState {
    /// The heavy tail delayed a chunk by at least a second.
    DelayedOneSecond,
    /// The heavy tail delayed a chunk by at least five seconds.
    DelayedFiveSeconds,
    /// A connection that was held delivered again.
    Released,
    /// The same, while later bytes stayed held.
    ReleasedInStage,
    /// A chunk waited behind another for a thin link.
    Queued,
}

/// A limit on what some members can send and receive. All connections of a member share it, to whichever peer.
#[derive(Clone, Debug)]
pub struct Bandwidth {
    /// The members that are limited.
    pub members: Vec<usize>,
    /// The limit in each direction, in Mbit/s.
    pub mbit: NonZeroU32,
}

impl Bandwidth {
    /// Returns the time for which `bytes` and their headers occupy a link.
    pub fn time_for(&self, bytes: usize) -> Duration {
        let bits = 8 * (bytes + bytes.div_ceil(SEGMENT_BYTES) * HEADER_BYTES);
        Duration::from_micros(bits as u64) / self.mbit.get()
    }
}

/// One direction of a member's attachment to the network.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Bottleneck {
    From(usize),
    To(usize),
}

/// A chunk of bytes on its way.
#[derive(Clone, Copy)]
pub struct Transit {
    link: Link,
    pub(super) sent: Instant,
    /// The time at which its last byte has passed the bottleneck, if there is one.
    pub departs: Instant,
    /// Its delay from the heavy-tailed distribution.
    tail: Duration,
}

/// The current state of the links.
#[derive(Default)]
pub struct Conditions {
    /// The links that deliver nothing.
    pub blocked: Vec<Link>,
    /// The links that deliver only what was sent before the given time.
    pub held: BTreeMap<Link, Instant>,
    /// The one-way delay of every link.
    pub delay: Duration,
    /// If set, each chunk gets a further delay, which is drawn from this generator.
    pub heavy_tail: Option<StdRng>,
    /// The limit of the thin links, if there are any.
    pub bandwidth: Option<Bandwidth>,
    /// The number of chunks that have reached each state.
    pub reached: BTreeMap<ChunkState, u64>,
    busy_until: BTreeMap<Bottleneck, Instant>,
}

impl Conditions {
    fn bottleneck(&self, (from, to): Link) -> Option<(Bottleneck, &Bandwidth)> {
        let bandwidth = self.bandwidth.as_ref()?;
        if bandwidth.members.contains(&from) {
            Some((Bottleneck::From(from), bandwidth))
        } else if bandwidth.members.contains(&to) {
            Some((Bottleneck::To(to), bandwidth))
        } else {
            None
        }
    }

    /// Returns the size limit of a chunk. On a thin link a chunk takes about 12 ms, so that connections take turns.
    pub fn chunk_bytes(&self, link: Link) -> usize {
        match self.bottleneck(link) {
            Some((_, bandwidth)) => {
                SEGMENT_BYTES.saturating_mul(bandwidth.mbit.get() as usize).min(CHUNK_BYTES)
            }
            None => CHUNK_BYTES,
        }
    }

    /// Queues a chunk of `bytes` behind those of all connections that share its bottleneck.
    pub fn send(&mut self, link: Link, bytes: usize, now: Instant) -> Transit {
        let mut transit = Transit { link, sent: now, departs: now, tail: Duration::ZERO };
        if let Some((bottleneck, bandwidth)) = self.bottleneck(link) {
            let starts = self.busy_until.get(&bottleneck).map_or(now, |until| now.max(*until));
            transit.departs = starts + bandwidth.time_for(bytes);
            self.busy_until.insert(bottleneck, transit.departs);
            if starts > now {
                self.count(ChunkState::Queued);
            }
        }
        if let Some(random) = &mut self.heavy_tail {
            transit.tail = TAIL_MIN.div_f64(random.random::<f64>().max(TAIL_MIN.div_duration_f64(TAIL_MAX)));
        }
        transit
    }

    pub(super) fn is_held(&self, transit: &Transit) -> bool {
        self.held.get(&transit.link).is_some_and(|since| transit.sent >= *since)
    }

    /// Returns when a chunk arrives, or `None` if the conditions must change first.
    pub fn arrival(&self, transit: &Transit) -> Option<Instant> {
        if self.blocked.contains(&transit.link) || self.is_held(transit) {
            return None;
        }
        // A long delay ends with its fault, because it would otherwise count as a slow recovery.
        let tail = if self.heavy_tail.is_some() { transit.tail } else { Duration::ZERO };
        Some(transit.departs + self.delay + tail)
    }

    /// Counts the states that a chunk has been through.
    pub fn count_arrival(&mut self, transit: &Transit, was_held: bool, now: Instant) {
        let tail = transit.tail.min(now - transit.sent);
        if tail >= Duration::from_secs(1) {
            self.count(ChunkState::DelayedOneSecond);
        }
        if tail >= Duration::from_secs(5) {
            self.count(ChunkState::DelayedFiveSeconds);
        }
        if was_held {
            self.count(ChunkState::Released);
            if self.held.contains_key(&transit.link) {
                self.count(ChunkState::ReleasedInStage);
            }
        }
    }

    fn count(&mut self, state: ChunkState) {
        *self.reached.entry(state).or_default() += 1;
    }
}
