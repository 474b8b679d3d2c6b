//! The simulated network: listeners, TCP connections, the virtual IP, and the faults of links.

mod connection;
mod links;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::task::{Context, Poll};
use std::time::Duration;

use nix::errno::Errno;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use transport::Stream;
use transport::sockets::{Accept, ListenSocket};

pub use self::connection::reset_connections;
pub(super) use self::links::start_clock;
pub use self::links::{is_reachable, links, partition, set_delay};
use super::events::{self, now};
use super::host::Host;

/// The address that follows the lease holder.
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
/// The pauses before Linux repeats a SYN or gives up, in seconds.
const SYN_PAUSES: [u64; 7] = [1, 2, 4, 8, 16, 32, 64];
const BACKLOG: usize = 1024;
const EPHEMERAL_PORT_MIN: u16 = 32768;

/// The queue of each listening socket, by the index of its host and its address.
static LISTENERS: Mutex<BTreeMap<(usize, SocketAddr), mpsc::Sender<Accepted>>> = Mutex::new(BTreeMap::new());
/// The hosts that have announced the virtual IP, with the latest announcement last.
static ANNOUNCEMENTS: Mutex<Vec<Announcement>> = Mutex::new(Vec::new());

/// A new connection and the address of its client.
type Accepted = (Stream, SocketAddr);

struct Announcement {
    host: Host,
    boot: u64,
    expires: Duration,
}

/// Gives `host` the virtual IP for `lifetime`, and announces that. A lifetime of zero removes the address.
pub fn lease_virtual_ip(host: &Host, lifetime: Duration) {
    let mut announcements = ANNOUNCEMENTS.lock();
    announcements.retain(|announcement| announcement.host.index() != host.index());
    announcements.push(Announcement { host: host.clone(), boot: host.boot(), expires: now() + lifetime });
}

/// Returns the hosts that have the virtual IP, in the order of their latest announcements.
pub fn virtual_ip_holders() -> Vec<Host> {
    let announcements = ANNOUNCEMENTS.lock();
    let valid = announcements.iter().filter(|it| it.expires > now() && it.boot == it.host.boot());
    valid.map(|announcement| announcement.host.clone()).collect()
}

struct Listener {
    address: SocketAddr,
    accepted: mpsc::Receiver<Accepted>,
}

impl Accept for Listener {
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Accepted>> {
        self.accepted.poll_recv(context).map(|accepted| accepted.ok_or_else(|| Errno::EINVAL.into()))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

/// Listens on `address`, whether or not `host` has it.
pub fn listen(host: &Host, address: SocketAddr) -> io::Result<ListenSocket> {
    if find_listener(host, address).is_some() {
        return Err(Errno::EADDRINUSE.into());
    }
    let (queue, accepted) = mpsc::channel(BACKLOG);
    LISTENERS.lock().insert((host.index(), address), queue);
    Ok(Box::new(Listener { address, accepted }))
}

fn find_listener(host: &Host, address: SocketAddr) -> Option<mpsc::Sender<Accepted>> {
    let listeners = LISTENERS.lock();
    let open = |address| listeners.get(&(host.index(), address)).filter(|queue| !queue.is_closed());
    open(address).or_else(|| open((Ipv4Addr::UNSPECIFIED, address.port()).into())).cloned()
}

/// Returns the host that answers if `from` sends a packet to `ip`.
fn route(from: &Host, ip: IpAddr) -> Option<Host> {
    match ip {
        _ if ip.is_loopback() || ip == from.ip() => Some(from.clone()),
        IpAddr::V4(VIRTUAL_IP) => virtual_ip_holders().into_iter().rfind(|host| is_reachable(from, host)),
        IpAddr::V4(ip) => Host::with_ip(ip).filter(|host| is_reachable(from, host)),
        IpAddr::V6(_) => None,
    }
}

pub(super) async fn connect(
    from: &Host,
    address: SocketAddr,
    user_timeout: Option<Duration>,
) -> io::Result<Stream> {
    for pause in SYN_PAUSES {
        let Some(to) = route(from, address.ip()) else {
            events::sleep_until(now() + Duration::from_secs(pause)).await;
            continue;
        };
        events::sleep_until(now() + links::latency(from, &to) + links::latency(&to, from)).await;
        let queue = find_listener(&to, address).ok_or(Errno::ECONNREFUSED)?;
        let (client, server) = connection::open(from, &to, address.port(), user_timeout);
        let source = if address.ip().is_loopback() { Ipv4Addr::LOCALHOST } else { from.ip() };
        let port = EPHEMERAL_PORT_MIN | events::random() as u16;
        queue.try_send((server, (source, port).into())).map_err(|_| Errno::ECONNREFUSED)?;
        return Ok(client);
    }
    Err(Errno::ETIMEDOUT.into())
}
