//! A TCP connection as its users see it: ordered bytes, a window, retransmission with backoff, and resets.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cluster::networking::PEER_PORT;
use nix::errno::Errno;
use parking_lot::Mutex;
use testbed::peer_links::Transit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use transport::Stream;

use super::links::{self, instant, is_reachable, links};
use crate::world::events::{self, now};
use crate::world::host::Host;
use crate::world::process::Process;

/// The bytes that can be written before the other end reads.
const WINDOW_BYTES: usize = 1 << 20;
/// Linux's limits on the pause before a retransmission, and the time after which it gives up by default.
const RETRANSMISSION_MIN: Duration = Duration::from_millis(200);
const RETRANSMISSION_MAX: Duration = Duration::from_secs(120);
const DEFAULT_USER_TIMEOUT: Duration = Duration::from_mins(15);
/// The interval at which the conditions are consulted again about a segment that they keep back.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// The first writes of each end carry the TLS handshake. The length of an ECDSA signature varies from run to run, so
/// each of these writes counts as [`HANDSHAKE_WRITE_BYTES`], or a thin link would spoil the replay.
const HANDSHAKE_WRITES: u64 = 2;
const HANDSHAKE_WRITE_BYTES: usize = 1500;

static CONNECTIONS: Mutex<Vec<Weak<Connection>>> = Mutex::new(Vec::new());

struct Connection {
    /// The client's end and the server's.
    ends: Mutex<[End; 2]>,
    /// Whether the conditions of [`links`] apply.
    is_between_peers: bool,
}

struct End {
    host: Host,
    boot: u64,
    user_timeout: Duration,
    /// What this end has written and the other has not received. While it is not empty, an event is scheduled for it.
    sent: VecDeque<Segment>,
    /// What this end has received and not read.
    received: VecDeque<Vec<u8>>,
    /// The bytes that this end has written and the other has not read.
    window_used: usize,
    writes: u64,
    /// The time at which the last write has left a thin link.
    link_busy_until: Duration,
    /// The time since which the first segment has been retransmitted.
    unacknowledged_since: Option<Duration>,
    is_shut_down: bool,
    is_closed: bool,
    error: Option<Errno>,
    reader: Option<Waker>,
    writer: Option<Waker>,
}

struct Segment {
    /// Empty for the end of the stream.
    data: Vec<u8>,
    arrives: Duration,
    transit: Option<Transit>,
    was_held: bool,
}

/// One end of a connection.
struct Socket {
    connection: Arc<Connection>,
    side: usize,
}

/// Returns the client's and the server's end of a new connection to `port`.
pub(super) fn open(from: &Host, to: &Host, port: u16, user_timeout: Option<Duration>) -> (Stream, Stream) {
    let ends = [End::new(from, user_timeout), End::new(to, None)];
    let is_between_peers = port == PEER_PORT && from.index() != to.index();
    let connection = Arc::new(Connection { ends: Mutex::new(ends), is_between_peers });
    let mut connections = CONNECTIONS.lock();
    connections.retain(|connection| connection.strong_count() > 0);
    connections.push(Arc::downgrade(&connection));
    (Box::new(Socket { connection: connection.clone(), side: 0 }), Box::new(Socket { connection, side: 1 }))
}

/// Resets all connections of `host`, as a firewall does that has lost its state.
pub fn reset_connections(host: &Host) {
    for connection in CONNECTIONS.lock().iter().filter_map(Weak::upgrade) {
        let mut ends = connection.ends.lock();
        if ends.iter().any(|end| end.host.index() == host.index()) {
            ends.iter_mut().for_each(|end| end.fail(Errno::ECONNRESET));
        }
    }
}

impl End {
    fn new(host: &Host, user_timeout: Option<Duration>) -> End {
        End {
            host: host.clone(),
            boot: host.boot(),
            user_timeout: user_timeout.unwrap_or(DEFAULT_USER_TIMEOUT),
            sent: VecDeque::new(),
            received: VecDeque::new(),
            window_used: 0,
            writes: 0,
            link_busy_until: Duration::ZERO,
            unacknowledged_since: None,
            is_shut_down: false,
            is_closed: false,
            error: None,
            reader: None,
            writer: None,
        }
    }

    /// Returns whether the host's kernel no longer knows the connection.
    fn is_forgotten(&self) -> bool {
        self.error.is_some() || self.boot != self.host.boot()
    }

    fn fail(&mut self, error: Errno) {
        self.error.get_or_insert(error);
        self.sent.clear();
        wake(&mut self.reader);
        wake(&mut self.writer);
    }

    /// Handles the loss of the first segment. Returns the time of the retransmission, unless this end gives up.
    fn retransmit(&mut self) -> Option<Duration> {
        let waited = now() - *self.unacknowledged_since.get_or_insert_with(now);
        if waited >= self.user_timeout {
            self.fail(Errno::ETIMEDOUT);
            return None;
        }
        Some(now() + (waited + RETRANSMISSION_MIN).min(RETRANSMISSION_MAX).min(self.user_timeout - waited))
    }

    /// Hands the segments that have arrived to `peer`. Returns when to continue, if any are left.
    fn deliver(&mut self, peer: &mut End) -> Option<Duration> {
        loop {
            if let Some(later) = self.sent.front_mut()?.pending_until() {
                return Some(later);
            }
            if self.is_forgotten() {
                return None;
            }
            if !is_reachable(&self.host, &peer.host) {
                return self.retransmit();
            }
            if peer.is_forgotten() || (peer.is_closed && peer.sent.is_empty()) {
                self.fail(Errno::ECONNRESET);
                return None;
            }
            self.unacknowledged_since = None;
            let Segment { data, transit, was_held, .. } = self.sent.pop_front()?;
            if let Some(transit) = transit {
                links().account(|conditions| conditions.count_arrival(&transit, was_held, instant()));
            }
            peer.received.push_back(data);
            wake(&mut peer.reader);
        }
    }
}

impl Segment {
    /// Returns `None` if the segment has arrived, and otherwise when to ask again.
    fn pending_until(&mut self) -> Option<Duration> {
        if self.arrives > now() {
            return Some(self.arrives);
        }
        let transit = self.transit?;
        let Some(arrival) = links().account(|conditions| conditions.arrival(&transit)) else {
            self.was_held = true;
            return Some(now() + RECHECK_INTERVAL);
        };
        let left = arrival.saturating_duration_since(instant());
        (!left.is_zero()).then(|| now() + left.min(RECHECK_INTERVAL))
    }
}

impl Connection {
    /// Calls `work` with the end `side` and its peer.
    fn with_ends<T>(&self, side: usize, work: impl FnOnce(&mut End, &mut End) -> T) -> T {
        let [client, server] = &mut *self.ends.lock();
        if side == 0 { work(client, server) } else { work(server, client) }
    }

    fn deliver_at(self: Arc<Self>, side: usize, time: Duration) {
        events::schedule(time, move || {
            if let Some(later) = self.with_ends(side, End::deliver) {
                self.deliver_at(side, later);
            }
        });
    }
}

impl Socket {
    /// Sends as much of `data` as fits in a segment, and returns that number of bytes.
    fn send(&self, own: &mut End, peer: &End, mut data: Vec<u8>) -> usize {
        let link = (own.host.index(), peer.host.index());
        own.writes += 1;
        let mut transit = None;
        if self.connection.is_between_peers {
            let departure = links().account(|conditions| {
                if own.writes <= HANDSHAKE_WRITES {
                    return conditions.send(link, HANDSHAKE_WRITE_BYTES, instant());
                }
                data.truncate(conditions.chunk_bytes(link));
                conditions.send(link, data.len(), instant())
            });
            own.link_busy_until = now() + (departure.departs - instant());
            transit = Some(departure);
        }
        let (length, arrives) = (data.len(), now() + links::latency(&own.host, &peer.host));
        if own.sent.is_empty() {
            self.connection.clone().deliver_at(self.side, arrives);
        }
        own.window_used += length;
        own.sent.push_back(Segment { data, arrives, transit, was_held: false });
        length
    }

    fn shut_down(&self) {
        self.connection.with_ends(self.side, |own, peer| {
            if !std::mem::replace(&mut own.is_shut_down, true) && !own.is_forgotten() {
                self.send(own, peer, Vec::new());
            }
        });
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.connection.with_ends(self.side, |own, peer| {
            let Some(data) = own.received.front_mut() else {
                own.reader = Some(context.waker().clone());
                return own.error.map_or(Poll::Pending, |error| Poll::Ready(Err(error.into())));
            };
            let length = data.len().min(buffer.remaining());
            buffer.put_slice(&data[..length]);
            data.drain(..length);
            // The end of the stream stays in the queue.
            if data.is_empty() && length > 0 {
                own.received.pop_front();
            }
            peer.window_used -= length;
            wake(&mut peer.writer);
            Poll::Ready(Ok(()))
        })
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.with_ends(self.side, |own, peer| {
            if own.error.is_some() || own.is_shut_down {
                return Poll::Ready(Err(own.error.unwrap_or(Errno::EPIPE).into()));
            }
            if own.window_used >= WINDOW_BYTES {
                own.writer = Some(context.waker().clone());
                return Poll::Pending;
            }
            // Connections take turns on a thin link, as congestion control makes them.
            if own.link_busy_until > now() {
                let waker = context.waker().clone();
                events::schedule(own.link_busy_until, move || waker.wake());
                return Poll::Pending;
            }
            let mut data = Vec::new();
            for slice in slices {
                data.extend_from_slice(slice);
            }
            let sent = if data.is_empty() { 0 } else { self.send(own, peer, data) };
            Process::current().charge_for_sending(if own.writes <= HANDSHAKE_WRITES {
                HANDSHAKE_WRITE_BYTES
            } else {
                sent
            });
            Poll::Ready(Ok(sent))
        })
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.shut_down();
        Poll::Ready(Ok(()))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.shut_down();
        self.connection.with_ends(self.side, |own, peer| {
            own.is_closed = true;
            (own.reader, own.writer) = (None, None);
            // Opening the window lets a blocked peer write, and so learn of the end.
            peer.window_used = 0;
            wake(&mut peer.writer);
        });
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
