//! The state of the links between hosts.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use testbed::Link;
use testbed::peer_links::PeerLinks;
use tokio::time::Instant;

use crate::world::events::{self, now};
use crate::world::host::Host;

const LATENCY: Range<Duration> = Duration::from_micros(100)..Duration::from_micros(600);

static CUT: Mutex<Vec<Link>> = Mutex::new(Vec::new());
static DELAYS: Mutex<BTreeMap<Link, Duration>> = Mutex::new(BTreeMap::new());
static PEER_LINKS: LazyLock<PeerLinks> = LazyLock::new(PeerLinks::default);
/// What the operator's clock, which does not drift, read at the start of the run.
static START: OnceLock<Instant> = OnceLock::new();

/// Drops the packets on exactly these links.
pub fn partition(links: &[Link]) {
    *CUT.lock() = links.to_vec();
}

/// Returns whether two hosts can exchange data. TCP needs both directions for that.
pub fn is_reachable(one: &Host, other: &Host) -> bool {
    let (there, back) = ((one.index(), other.index()), (other.index(), one.index()));
    one.is_on() && other.is_on() && !CUT.lock().iter().any(|link| *link == there || *link == back)
}

/// Delays all data that is sent over `link` from now on.
pub fn set_delay(link: Link, delay: Duration) {
    DELAYS.lock().insert(link, delay);
}

/// Returns the conditions of the store's traffic, which are those that real drills apply with a proxy.
pub fn links() -> &'static PeerLinks {
    &PEER_LINKS
}

/// Draws the time that a packet needs from one host to another.
pub(super) fn latency(from: &Host, to: &Host) -> Duration {
    let delay = DELAYS.lock().get(&(from.index(), to.index())).copied().unwrap_or_default();
    delay + events::random_duration(LATENCY)
}

/// Relates the operator's clock to the true time. Only the operator may call it.
pub(in crate::world) fn start_clock() {
    START.get_or_init(|| Instant::now() - now());
}

/// Reads the operator's clock, in which [`links`] keeps its times.
pub(super) fn instant() -> Instant {
    *START.get().expect("invariant: the operator is the first process") + now()
}
