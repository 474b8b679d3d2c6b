//! Netlink messages, and subscriptions to the kernel's notifications of changes. See netlink(7).

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, getsockname, recv, socket,
};
use tokio::io::unix::AsyncFd;

use crate::links::ROUTE_PROTOCOL;

/// The size of `struct nlmsghdr`.
pub const HEADER_BYTES: usize = 16;
/// Larger than any datagram of notifications.
const RECEIVE_BYTES: usize = 64 * 1024;
/// The pause after an unexpected error, which turns a broken subscription into polling.
const ERROR_PAUSE: Duration = Duration::from_secs(1);

/// One netlink message.
pub struct Message<'a> {
    /// The message type.
    pub kind: u16,
    /// In a notification, the port of the socket whose request caused it.
    pub port: u32,
    /// What follows the header.
    pub body: &'a [u8],
}

/// Splits a datagram into its messages, up to the first that is malformed.
pub fn messages(mut bytes: &[u8]) -> impl Iterator<Item = Message<'_>> {
    std::iter::from_fn(move || {
        let header = bytes.get(..HEADER_BYTES)?;
        let length = u32::from_ne_bytes(header.get(..4)?.try_into().ok()?);
        let length = usize::try_from(length).ok().filter(|length| *length >= HEADER_BYTES)?;
        let kind = u16::from_ne_bytes(header.get(4..6)?.try_into().ok()?);
        let port = u32::from_ne_bytes(header.get(12..16)?.try_into().ok()?);
        let body = bytes.get(HEADER_BYTES..length)?;
        bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(Message { kind, port, body })
    })
}

/// Binds a socket to a port of the kernel's choice and to the multicast `groups`, a bit mask. Returns the port.
pub fn bind_any(socket: &OwnedFd, groups: u32) -> io::Result<u32> {
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    Ok(getsockname::<NetlinkAddr>(socket.as_raw_fd())?.pid())
}

/// Why a wait for notifications has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seen {
    /// A relevant notification has arrived.
    Change,
    /// Notifications were lost, so anything may have changed.
    Overrun,
}

/// A subscription in the network namespace in which it was opened. The kernel bounds its queue.
pub struct Subscription {
    socket: AsyncFd<OwnedFd>,
    port: u32,
    groups: u32,
}

impl Subscription {
    /// Joins the multicast `groups`, a bit mask. Must be called within a tokio runtime.
    pub fn open(protocol: SockProtocol, groups: u32) -> io::Result<Subscription> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
        let port = bind_any(&socket, groups)?;
        // SAFETY: an `OwnedFd` keeps one descriptor open until it is dropped, and nothing replaces it.
        #[allow(unsafe_code, reason = "tokio cannot check that the descriptor outlives its registration")]
        let socket = unsafe { AsyncFd::register(socket) }?;
        Ok(Subscription { socket, port, groups })
    }

    /// Leaves the groups until [`Subscription::resume`].
    pub fn pause(&self) -> io::Result<()> {
        Ok(bind(self.socket.as_raw_fd(), &NetlinkAddr::new(self.port, 0))?)
    }

    /// Joins the groups again.
    pub fn resume(&self) -> io::Result<()> {
        Ok(bind(self.socket.as_raw_fd(), &NetlinkAddr::new(self.port, self.groups))?)
    }

    /// Waits for a relevant notification, and discards all that are queued. Cancellation loses none.
    pub async fn next(&self, is_relevant: impl Fn(&Message<'_>) -> bool) -> Seen {
        while let Ok(mut readable) = self.socket.readable().await {
            let Ok(seen) = self.drain(&is_relevant) else { break };
            readable.clear_ready();
            if let Some(seen) = seen {
                return seen;
            }
        }
        tokio::time::sleep(ERROR_PAUSE).await;
        Seen::Overrun
    }

    fn drain(&self, is_relevant: &impl Fn(&Message<'_>) -> bool) -> Result<Option<Seen>, Errno> {
        let mut buffer = vec![0; RECEIVE_BYTES];
        let mut seen = None;
        loop {
            match recv(self.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(length) => {
                    if messages(&buffer[..length]).any(|message| is_relevant(&message)) {
                        seen = Some(Seen::Change);
                    }
                }
                Err(Errno::ENOBUFS) => seen = seen.or(Some(Seen::Overrun)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return Ok(seen),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Changes of the links, IPv4 addresses and routes of a network namespace.
pub struct NetworkChanges(Subscription);

impl NetworkChanges {
    /// Subscribes in the calling thread's namespace. Must be called within a tokio runtime.
    pub fn open() -> io::Result<NetworkChanges> {
        // An address shows as its route in the local table. Unlike the address, that is silent when a lease is renewed.
        let groups = [libc::RTNLGRP_LINK, libc::RTNLGRP_IPV4_ROUTE];
        let mask = groups.into_iter().map(|group| 1_u32 << (group - 1)).sum();
        Subscription::open(SockProtocol::NetlinkRoute, mask).map(NetworkChanges)
    }

    /// Waits until something may have changed. The routes of routing daemons, which can be millions, do not count.
    pub async fn next(&self) {
        /// The offset of `rtm_protocol` in `struct rtmsg`.
        const PROTOCOL: usize = 5;
        const RTPROT_DHCP: u8 = 16;
        let is_relevant = |message: &Message<'_>| match message.kind {
            libc::RTM_NEWROUTE | libc::RTM_DELROUTE => {
                matches!(
                    message.body.get(PROTOCOL),
                    Some(&(..=libc::RTPROT_STATIC | RTPROT_DHCP | ROUTE_PROTOCOL))
                )
            }
            _ => true,
        };
        self.0.next(is_relevant).await;
    }
}
