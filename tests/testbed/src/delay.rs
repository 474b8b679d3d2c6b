//! A constant latency between members, for throughput benchmarks.
//!
//! The proxy of [`peer_links`](crate::peer_links) would distort them: it needs root, its small windows limit the
//! bandwidth, and tokio's timers round up to a millisecond. This one uses threads.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use parking_lot::Mutex;

use crate::ports::free_port;
use crate::store::Member;

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum number of chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 1_024;

/// TCP proxies on loopback with a common round-trip time. They stop accepting connections on drop.
#[derive(Default)]
pub struct Proxies {
    round_trip: Arc<Mutex<Duration>>,
    ports: Vec<u16>,
}

impl Proxies {
    /// Makes the peers of a member that has not started yet reach it through a proxy, without TLS.
    pub fn put_before(&mut self, member: &mut Member) -> Result<()> {
        let (port, upstream) = (free_port()?, free_port()?);
        member.peer_url = format!("http://127.0.0.1:{port}");
        member.listen_peer_url = Some(format!("http://127.0.0.1:{upstream}"));
        let (listener, round_trip) =
            (TcpListener::bind(("127.0.0.1", port))?, Arc::downgrade(&self.round_trip));
        self.ports.push(port);
        thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| round_trip.strong_count() > 0) {
                // While the member is down, the client sees a closed connection and retries.
                let Ok(server) = TcpStream::connect(("127.0.0.1", upstream)) else { continue };
                relay(&client, &server, &round_trip).and_then(|()| relay(&server, &client, &round_trip)).ok();
            }
        });
        Ok(())
    }

    /// Sets the time that is added to a round trip from now on.
    pub fn set_round_trip(&self, time: Duration) {
        *self.round_trip.lock() = time;
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        // Invalidate the weak references, then wake each listener so that it notices.
        self.round_trip = Arc::default();
        for port in &self.ports {
            TcpStream::connect(("127.0.0.1", *port)).ok();
        }
    }
}

/// Copies one direction of a connection until either side closes. Delays overlap, so bandwidth is not limited.
fn relay(from: &TcpStream, to: &TcpStream, round_trip: &Weak<Mutex<Duration>>) -> io::Result<()> {
    let (mut from, mut to, round_trip) = (from.try_clone()?, to.try_clone()?, round_trip.clone());
    to.set_nodelay(true)?;
    let (sender, chunks) = mpsc::sync_channel(CHUNKS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let delay = round_trip.upgrade().map_or(Duration::ZERO, |time| *time.lock() / 2);
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        for (due, chunk) in chunks {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            if to.write_all(&chunk).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both).ok();
    });
    Ok(())
}
