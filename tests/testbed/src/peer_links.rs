//! A TCP proxy that carries the traffic between members, like etcd's `pkg/proxy`.
//!
//! The proxy knows the sender of every byte, so it can delay, hold or slow down one direction of a link without kernel
//! support. It never changes or drops bytes, and keeps the order within a connection. Bytes that were held back arrive
//! later, as retransmissions would. This module moves the bytes; [`Conditions`] decides when they arrive.

mod conditions;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::time::Duration;

use network::Namespace;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

pub use self::conditions::{Bandwidth, ChunkState, Conditions, Transit};
use self::conditions::{CHUNK_BYTES, SEGMENT_BYTES};
use crate::Link;

/// The firewall mark of the proxy's own connections, which must not be redirected to it again.
pub(crate) const MARK: u32 = 0x10;
/// The number of chunks in flight per direction of a connection.
const CHUNKS_MAX: usize = 256;
/// How far a connection may run ahead of a thin link. It corresponds to the queue of a router.
const QUEUE_TIME: Duration = Duration::from_millis(20);
const RECEIVE_BUFFER_BYTES: usize = 32 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The links between the members of one cluster. Clones share their state.
#[derive(Clone, Default)]
pub struct PeerLinks(watch::Sender<Conditions>);

impl PeerLinks {
    /// Changes the conditions, also for the bytes that are in flight.
    pub fn change(&self, change: impl FnOnce(&mut Conditions)) {
        self.0.send_modify(change);
    }

    /// Updates the queues and counters of the links, which wakes no connection.
    pub fn account<T>(&self, update: impl FnOnce(&mut Conditions) -> T) -> T {
        let mut result = None;
        self.0.send_if_modified(|conditions| {
            result = Some(update(conditions));
            false
        });
        result.expect("invariant: the closure has run")
    }

    /// Returns a task that forwards connections over `link` to the address `to` in `namespace`.
    pub fn carry(
        &self,
        link: Link,
        listener: TcpListener,
        namespace: Namespace,
        to: SocketAddr,
    ) -> io::Result<impl Future<Output = ()> + use<>> {
        limit_buffers(&listener)?;
        let links = self.clone();
        Ok(serve(listener, move |near| links.clone().relay(link, near, namespace.clone(), to)))
    }

    async fn relay(
        self,
        link: Link,
        mut near: TcpStream,
        namespace: Namespace,
        to: SocketAddr,
    ) -> io::Result<()> {
        let socket = namespace.run(TcpSocket::new_v4).map_err(io::Error::other)??;
        limit_buffers(&socket)?;
        setsockopt(&socket, sockopt::Mark, &MARK)?;
        let mut far = timeout(CONNECT_TIMEOUT, socket.connect(to)).await??;
        near.set_nodelay(true)?;
        far.set_nodelay(true)?;
        let (near_read, near_write) = near.split();
        let (far_read, far_write) = far.split();
        // The directions end separately, so a late request arrives even if its sender has hung up meanwhile.
        let (there, back) = tokio::join!(
            self.pump(link, near_read, far_write),
            self.pump((link.1, link.0), far_read, near_write)
        );
        there.and(back)
    }

    /// Copies one direction of a connection, until its end has crossed the link too.
    async fn pump(
        &self,
        link: Link,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let (sender, mut in_flight) = mpsc::channel(CHUNKS_MAX);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let limit = self.0.borrow().chunk_bytes(link);
                // An empty chunk stands for the end of the connection, also after a reset.
                let len = from.read(&mut buffer[..limit]).await.unwrap_or(0);
                let transit = self.account(|conditions| conditions.send(link, len, Instant::now()));
                if sender.send((transit, buffer[..len].to_vec())).await.is_err() || len == 0 {
                    return Ok(());
                }
                if transit.departs > transit.sent + QUEUE_TIME {
                    sleep_until(transit.departs - QUEUE_TIME).await;
                }
            }
        };
        let write = async move {
            while let Some((transit, chunk)) = in_flight.recv().await {
                self.await_arrival(&transit).await;
                to.write_all(&chunk).await?;
            }
            to.shutdown().await
        };
        tokio::try_join!(read, write).map(drop)
    }

    async fn await_arrival(&self, transit: &Transit) {
        let mut conditions = self.0.subscribe();
        let mut was_held = false;
        loop {
            let arrival = conditions.borrow_and_update().arrival(transit);
            was_held |= conditions.borrow().is_held(transit);
            // `changed` cannot fail, because `self` is a sender.
            match arrival {
                Some(arrival) if arrival <= Instant::now() => break,
                Some(arrival) => drop(timeout_at(arrival, conditions.changed()).await),
                None => drop(conditions.changed().await),
            }
        }
        self.account(|conditions| conditions.count_arrival(transit, was_held, Instant::now()));
    }
}

/// Forwards the connections of clients to the address `to` in `namespace`. No fault affects them.
pub(crate) async fn forward_clients(listener: TcpListener, namespace: Namespace, to: SocketAddr) {
    let relay = |mut near: TcpStream| {
        let namespace = namespace.clone();
        async move {
            let mut far = namespace.connect(to).await?;
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut near, &mut far).await.map(drop)
        }
    };
    serve(listener, relay).await;
}

async fn serve<F>(listener: TcpListener, relay: impl Fn(TcpStream) -> F)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        // Connections fail whenever a member is down, and their two ends notice that themselves.
        while connections.try_join_next().is_some() {}
        connections.spawn(relay(near));
    }
}

/// Gives a socket Ethernet's segment size and a small window. With the defaults of a loopback interface, the kernel
/// would buffer megabytes, and a sender would not notice that its link is thin.
fn limit_buffers(socket: &impl AsFd) -> io::Result<()> {
    setsockopt(socket, sockopt::TcpMaxSeg, &(SEGMENT_BYTES as u32))?;
    Ok(setsockopt(socket, sockopt::RcvBuf, &RECEIVE_BUFFER_BYTES)?)
}
