//! How many bytes a connection may have in flight.
//!
//! TCP fills the queue in front of a thin link until that drops packets. Heartbeats wait in the same queue, although
//! they have their own connection, and one large write would thus cause an election. A connection therefore keeps no
//! more in flight than the link has delivered within a short *horizon*. That uses the whole link, and keeps the queue
//! no longer than the horizon. LEDBAT (RFC 6817) has the same aim.
//!
//! Unlike LEDBAT, replication must not yield to delay that others cause. While the window limits the sender, the
//! horizon therefore grows for as long as the round-trip time does not grow with it.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The part of the horizon that does not depend on distance.
const QUEUE_TARGET: Duration = Duration::from_millis(30);
/// The segments that may always be in flight. With fewer, the receiver would delay its acknowledgments.
const SEGMENTS_MIN: u64 = 3;
/// The shortest time between two changes of the horizon, in which the smoothed round-trip time shows their effect.
const ADJUSTMENT_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// What TCP knows about a connection.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LinkSample {
    /// The bytes that the peer has acknowledged since the connection was opened.
    pub(super) acknowledged: u64,
    pub(super) segment_bytes: u64,
    /// The smoothed round-trip time, and the shortest of the last minutes.
    pub(super) round_trip: Duration,
    pub(super) round_trip_min: Duration,
}

/// The send window of one connection.
#[derive(Debug)]
pub(super) struct SendWindow {
    written: u64,
    link: LinkSample,
    /// The acknowledged bytes at each sample within the horizon, oldest first.
    history: VecDeque<(Instant, u64)>,
    horizon: Duration,
    /// The time of the last change of the horizon, and the round-trip time then.
    adjusted: (Instant, Duration),
}

impl SendWindow {
    pub(super) fn new(now: Instant) -> SendWindow {
        let (link, history) = Default::default();
        SendWindow { written: 0, link, history, horizon: QUEUE_TARGET, adjusted: (now, Duration::ZERO) }
    }

    /// Returns how many more bytes may be written, judging by the samples so far.
    pub(super) fn room(&mut self, now: Instant) -> u64 {
        while self.history.front().is_some_and(|(at, _)| now - *at > self.horizon) {
            self.history.pop_front();
        }
        let delivered = self.history.front().map_or(0, |(_, before)| self.link.acknowledged - before);
        (self.link.acknowledged + delivered + SEGMENTS_MIN * self.link.segment_bytes)
            .saturating_sub(self.written)
    }

    pub(super) fn record_write(&mut self, bytes: usize) {
        self.written += bytes as u64;
    }

    /// Takes in the state of the connection. Call it whenever the room is too small for a write.
    pub(super) fn record_sample(&mut self, now: Instant, link: LinkSample) {
        self.link = link;
        self.history.push_back((now, link.acknowledged));
        let (adjusted_at, round_trip_before) = self.adjusted;
        if now - adjusted_at >= ADJUSTMENT_INTERVAL_MIN.max(link.round_trip * 4) {
            let is_queue_growing = link.round_trip > round_trip_before * 11 / 10;
            let wanted = if is_queue_growing { self.horizon / 2 } else { self.horizon * 3 / 2 };
            self.horizon = wanted.min(link.round_trip * 2);
            self.adjusted = (now, link.round_trip);
        }
        // With more than two round trips, the window opens about as fast as in TCP's slow start.
        self.horizon = self.horizon.max(link.round_trip_min * 2 + QUEUE_TARGET);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends as much as allowed for 20 s over a link with a `rate` in bytes per millisecond, whose round trip takes
    /// `distance` ms and another `foreign` ms in the queues of others. Returns the percentage of the link that was
    /// used in the second half, and the longest queue in milliseconds.
    fn transfer(rate: u64, distance: u64, foreign: u64) -> (u64, u64) {
        let (start, millis) = (Instant::now(), Duration::from_millis);
        let mut window = SendWindow::new(start);
        let mut link =
            LinkSample { segment_bytes: 1448, round_trip_min: millis(distance), ..LinkSample::default() };
        let mut on_the_way = VecDeque::from(vec![0; (distance + foreign) as usize]);
        let (mut queued, mut queued_max, mut at_half) = (0, 0, 0);
        for elapsed in 0..20_000 {
            on_the_way.push_back(queued.min(rate));
            queued -= queued.min(rate);
            link.acknowledged += on_the_way.pop_front().unwrap_or(0);
            link.round_trip = millis(distance + foreign + queued / rate);
            window.record_sample(start + millis(elapsed), link);
            let room = window.room(start + millis(elapsed));
            window.record_write(room as usize);
            queued += room;
            queued_max = queued.max(queued_max);
            if elapsed == 10_000 {
                at_half = link.acknowledged;
            }
        }
        ((link.acknowledged - at_half) * 100 / (rate * 10_000), queued_max / rate)
    }

    #[test]
    fn link_is_used_fully_with_a_short_queue() {
        for (rate, distance) in [(125, 1), (500, 1), (125, 50), (125_000, 1), (125_000, 50)] {
            let (used, queue) = transfer(rate, distance, 0);
            assert!(
                used >= 95 && queue < 100 + 3 * distance,
                "{rate} B/ms, {distance} ms: {used} %, {queue} ms"
            );
        }
    }

    #[test]
    fn delay_that_others_cause_does_not_starve_the_connection() {
        let (used, _) = transfer(2500, 1, 100);
        assert!(used >= 70, "{used} %");
    }
}
