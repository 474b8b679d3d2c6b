//! Decides which node holds a load balancer address, from the ARP traffic of the link alone (ADR 15). The protocol is a
//! simplified VRRP (RFC 5798):
//!
//! - The holder announces the address every second. A candidate takes over when the announcements stop.
//! - Of two holders, the one with the lower hardware address yields.
//! - A holder that is no longer a candidate sends probes instead, which make a candidate take over at once. It keeps
//!   replying until one has.

use std::net::Ipv4Addr;
use std::time::Duration;

use network::arp::{HardwareAddress, Request};
use tokio::time::Instant;

const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The silence after which the holder is presumed dead.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(3);

/// A packet to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// The first announcement after a takeover.
    Claim,
    Announcement,
    Probe,
}

/// One node's state for one address.
pub(super) struct Election {
    is_candidate: bool,
    is_holder: bool,
    /// When a holder sends next, or when a candidate takes over.
    due: Instant,
    /// A random delay, so that candidates rarely take over together.
    skew: Duration,
}

impl Election {
    /// Starts by listening for long enough to hear an existing holder.
    pub(super) fn new(now: Instant, skew: Duration) -> Election {
        Election { is_candidate: false, is_holder: false, due: now + ANNOUNCE_INTERVAL + skew, skew }
    }

    pub(super) fn set_candidate(&mut self, is_candidate: bool, now: Instant) {
        if std::mem::replace(&mut self.is_candidate, is_candidate) != is_candidate && self.is_holder {
            self.due = now;
        }
    }

    /// Returns what to send now, if anything.
    pub(super) fn poll(&mut self, now: Instant) -> Option<Message> {
        let message = match (self.is_holder, self.is_candidate) {
            _ if now < self.due => return None,
            (false, false) => return None,
            (false, true) => Message::Claim,
            (true, true) => Message::Announcement,
            (true, false) => Message::Probe,
        };
        (self.is_holder, self.due) = (true, now + ANNOUNCE_INTERVAL);
        Some(message)
    }

    /// Handles another host's request for the address, and returns whether to reply.
    pub(super) fn receive(&mut self, request: &Request, own: HardwareAddress, now: Instant) -> bool {
        let is_probe = request.sender == Ipv4Addr::UNSPECIFIED;
        if !is_probe && request.sender != request.target {
            return self.is_holder;
        }
        if self.is_holder && self.is_candidate && (is_probe || own > request.from) {
            self.due = now;
        } else if !is_probe {
            (self.is_holder, self.due) = (false, now + HOLDER_TIMEOUT + self.skew);
        } else if !self.is_holder {
            self.due = self.due.min(now + self.skew);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Advances the clock by `tenths` of a second, delivering the packets among the `connected` nodes. Returns the
    /// nodes that would reply.
    fn run(nodes: &mut [Election], connected: &[u8], now: &mut Instant, tenths: u32) -> Vec<u8> {
        let target = Ipv4Addr::new(192, 0, 2, 1);
        for _ in 0..tenths {
            *now += Duration::from_millis(100);
            let sent: Vec<(u8, Message)> =
                (0..).zip(nodes.iter_mut()).filter_map(|(id, node)| Some((id, node.poll(*now)?))).collect();
            for (from, message) in sent.into_iter().filter(|(from, _)| connected.contains(from)) {
                let sender = if message == Message::Probe { Ipv4Addr::UNSPECIFIED } else { target };
                for to in connected.iter().filter(|to| **to != from) {
                    nodes[usize::from(*to)].receive(
                        &Request { from: [from; 6], sender, target },
                        [*to; 6],
                        *now,
                    );
                }
            }
        }
        connected.iter().copied().filter(|id| nodes[usize::from(*id)].is_holder).collect()
    }

    #[test]
    fn one_candidate_holds_the_address_through_failures_and_handovers() {
        let now = &mut Instant::now();
        // The last two take over at the same instant.
        let nodes = &mut [200, 400, 400].map(|skew| Election::new(*now, Duration::from_millis(skew)));
        nodes.iter_mut().for_each(|node| node.set_candidate(true, *now));
        assert_eq!(run(nodes, &[0, 1, 2], now, 100), [0]);
        assert_eq!(run(nodes, &[1, 2], now, 40), [2]);
        assert_eq!(run(nodes, &[0, 1, 2], now, 20), [2]);

        nodes[2].set_candidate(false, *now);
        assert_eq!(run(nodes, &[0, 1, 2], now, 2), [2]);
        assert_eq!(run(nodes, &[0, 1, 2], now, 2), [0]);
    }
}
