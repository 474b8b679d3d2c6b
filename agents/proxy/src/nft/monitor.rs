//! The kernel's notifications of changes to nftables, as `nft monitor` prints them.

use std::sync::{Arc, Weak};

use network::netlink::{Message, Seen, Subscription};
use nix::sys::socket::SockProtocol;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::{NftError, table_name};

/// All monitors of this process, for [`unmonitored`].
static MONITORS: Mutex<Vec<Weak<Monitor>>> = Mutex::new(Vec::new());

/// A change to a table or to an object in it.
pub(crate) struct Edit<'a> {
    pub(crate) table: &'a str,
    /// The netlink port of the socket that made the change.
    pub(crate) port: u32,
    /// Whether only the elements of a set have changed.
    pub(crate) is_of_elements: bool,
}

/// A subscription in the network namespace in which it was opened.
pub(crate) struct Monitor {
    subscription: Subscription,
    resumed: Notify,
}

impl Monitor {
    /// Subscribes, which requires root. Must be called within a tokio runtime.
    pub(crate) fn open() -> Result<Arc<Monitor>, NftError> {
        let subscription =
            Subscription::open(SockProtocol::NetlinkNetFilter, 1 << (libc::NFNLGRP_NFTABLES - 1));
        let monitor = Arc::new(Monitor {
            subscription: subscription.map_err(NftError::Socket)?,
            resumed: Notify::new(),
        });
        let mut monitors = MONITORS.lock();
        monitors.retain(|other| other.strong_count() > 0);
        monitors.push(Arc::downgrade(&monitor));
        Ok(monitor)
    }

    /// Waits for a relevant edit. Cancellation loses none.
    pub(crate) async fn next(&self, is_relevant: impl Fn(&Edit<'_>) -> bool) -> Seen {
        let is_relevant = |message: &Message<'_>| edit(message).is_some_and(|edit| is_relevant(&edit));
        tokio::select! {
            seen = self.subscription.next(is_relevant) => seen,
            () = self.resumed.notified() => Seen::Overrun,
        }
    }
}

fn edit<'a>(message: &Message<'a>) -> Option<Edit<'a>> {
    let kind = i32::from(message.kind & 0xff);
    // The message that ends a transaction is the only one that names no table.
    if kind == libc::NFT_MSG_NEWGEN {
        return None;
    }
    let is_of_elements = kind == libc::NFT_MSG_NEWSETELEM || kind == libc::NFT_MSG_DELSETELEM;
    Some(Edit { table: table_name(message.body)?, port: message.port, is_of_elements })
}

/// Runs `send` while this process has no subscription, and then reports an overrun to every monitor.
///
/// If anyone listens, the kernel builds a notification of a page or two for every object in a batch, and holds all of
/// them until the batch has committed. For the rules of a large cluster that would be gigabytes.
pub(super) fn unmonitored<T>(send: impl FnOnce() -> T) -> T {
    let monitors: Vec<Arc<Monitor>> = MONITORS.lock().iter().filter_map(Weak::upgrade).collect();
    for monitor in &monitors {
        // A failure costs only memory.
        let _ = monitor.subscription.pause();
    }
    let sent = send();
    for monitor in &monitors {
        if let Err(error) = monitor.subscription.resume() {
            tracing::error!(%error, "failed to subscribe to changes of nftables; restart the worker");
        }
        monitor.resumed.notify_one();
    }
    sent
}
