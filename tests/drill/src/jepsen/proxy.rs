//! A TCP proxy that carries all traffic between members, like etcd's `pkg/proxy`.
//!
//! Each member has a network namespace with only a loopback interface, in which the proxy listens on the other
//! members' addresses. It therefore knows the sender of every byte, and can hold back one direction of a link or
//! delay it without kernel support. Bytes that were held back arrive after healing, as retransmissions would.

use std::net::SocketAddr;
use std::time::Duration;

use network::Namespace;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::nemesis::Link;

const CHUNK_BYTES: usize = 16 << 10;
/// The number of chunks in flight per direction.
const CHUNKS_MAX: usize = 256;

/// The current state of the links.
#[derive(Clone, Debug, Default)]
pub(super) struct Conditions {
    pub(super) blocked: Vec<Link>,
    pub(super) delay: Duration,
}

/// Forwards connections to `to` in `namespace`. They are subject to `conditions` if they belong to a link.
pub(super) async fn forward(
    listener: TcpListener,
    (namespace, to): (Namespace, SocketAddr),
    link: Option<Link>,
    conditions: watch::Receiver<Conditions>,
) {
    let mut connections = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        let (namespace, conditions) = (namespace.clone(), conditions.clone());
        connections.spawn(async move {
            let far = namespace.connect(to).await.ok()?;
            near.set_nodelay(true).and(far.set_nodelay(true)).ok()?;
            let ((near_read, near_write), (far_read, far_write)) = (near.into_split(), far.into_split());
            tokio::select! {
                ended = pump(near_read, far_write, link, conditions.clone()) => ended,
                ended = pump(far_read, near_write, link.map(|(from, to)| (to, from)), conditions) => ended,
            }
        });
    }
}

async fn pump(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    link: Option<Link>,
    mut conditions: watch::Receiver<Conditions>,
) -> Option<()> {
    let (sender, mut in_flight) = mpsc::channel(CHUNKS_MAX);
    let read = async move {
        let mut chunk = vec![0; CHUNK_BYTES];
        while let Ok(len @ 1..) = from.read(&mut chunk).await {
            if sender.send((Instant::now(), chunk[..len].to_vec())).await.is_err() {
                break;
            }
        }
        drop(sender);
        // The writer ends the connection once it has drained the queue.
        std::future::pending::<Option<()>>().await
    };
    let write = async move {
        while let Some((sent, chunk)) = in_flight.recv().await {
            if let Some(link) = link {
                let delay = conditions.wait_for(|now| !now.blocked.contains(&link)).await.ok()?.delay;
                if !delay.is_zero() {
                    tokio::time::sleep_until(sent + delay).await;
                }
            }
            to.write_all(&chunk).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        ended = read => ended,
        ended = write => ended,
    }
}
