//! Faults of the network.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use drill::api::{CONFIG_MAPS, config_map};
use drill::nemesis::separate;
use http::Method;
use rand::SeedableRng;
use rand::rngs::StdRng;
use testbed::Link;
use testbed::peer_links::Bandwidth;
use tokio::time::{Instant, sleep};

use super::injection::{Injection, indexes};
use crate::node::Node;
use crate::scenario::plan::pick;
use crate::scenario::workload;
use crate::world::net;

/// The number of hosts that may be added during a partition. They are on the far side of it.
const LATER_HOSTS_MAX: usize = 8;
const LARGE_VALUE_BYTES: usize = 500 << 10;

pub(super) async fn isolate_master(fault: &mut Injection<'_>) {
    let mut side = vec![fault.master()];
    if fault.random.bool() {
        side.push(fault.worker());
    }
    isolate(fault, &side).await;
}

pub(super) async fn isolate_worker(fault: &mut Injection<'_>) {
    let side = [fault.worker()];
    isolate(fault, &side).await;
}

/// Cuts all masters off from each other. When the quorum returns, it often cuts off a worker, whose fenced pods have been
/// running on the masters' promises.
pub(super) async fn lose_quorum(fault: &mut Injection<'_>) {
    let masters = fault.context.cluster.masters();
    fault.cut(links_among_masters(fault));
    fault.expect_notice(&masters);
    fault.last("cut all links between", &masters).await;
    fault.end();
    if fault.random.u8(..3) > 0 {
        fault.duration = fault.milliseconds(10_000..20_000);
        isolate_worker(fault).await;
    }
}

/// Splits the cluster in two at random.
pub(super) async fn split(fault: &mut Injection<'_>) {
    let cluster = &fault.context.cluster;
    let mut masters = cluster.masters();
    fault.random.shuffle(&mut masters);
    masters.truncate(masters.len() / 2);
    let workers = cluster.workers().into_iter().filter(|_| fault.random.bool());
    let side: Vec<Arc<Node>> = masters.into_iter().chain(workers).collect();
    isolate(fault, &side).await;
}

async fn isolate(fault: &mut Injection<'_>, side: &[Arc<Node>]) {
    fault.cut(links_around(fault, side));
    fault.expect_notice(side);
    fault.last("cut off", side).await;
}

/// Returns the links between `side` and all other hosts.
pub(super) fn links_around(fault: &Injection<'_>, side: &[Arc<Node>]) -> Vec<Link> {
    separate(fault.context.cluster.nodes().len() + LATER_HOSTS_MAX, &indexes(side))
}

/// Returns the links between any two masters. That includes a master that has joined later, which could otherwise lead
/// the others.
pub(super) fn links_among_masters(fault: &Injection<'_>) -> Vec<Link> {
    let mut hosts = fault.context.cluster.nodes();
    hosts.retain(|node| node.machine().is_none());
    let hosts = indexes(&hosts);
    let links = hosts.iter().flat_map(|from| hosts.iter().map(|to| (*from, *to)));
    links.filter(|(from, to)| from != to).collect()
}

/// Cuts one link of a master, while both ends reach everybody else.
pub(super) async fn cut_link(fault: &mut Injection<'_>) {
    let (master, other) = (fault.master(), fault.node());
    if master.name != other.name {
        fault.cut(vec![(master.host.index(), other.host.index())]);
        fault.last("cut the link between", &[master, other]).await;
    }
}

/// Chooses either the links from `node` to the masters, or those to it. Also returns "from" or "to".
fn one_direction(fault: &mut Injection<'_>, node: &Node) -> (Vec<Link>, &'static str) {
    let own = node.host.index();
    let masters = (0..fault.context.apis.len()).filter(|master| *master != own);
    if fault.random.bool() {
        (masters.map(|master| (own, master)).collect(), "from")
    } else {
        (masters.map(|master| (master, own)).collect(), "to")
    }
}

pub(super) async fn delay(fault: &mut Injection<'_>) {
    let node = fault.node();
    let (links, direction) = one_direction(fault, &node);
    let range = pick(&mut fault.random, &[20..500, 500..3_000, 3_000..15_000]);
    let delay = fault.milliseconds(range);
    links.iter().for_each(|link| net::set_delay(*link, delay));
    fault.last(&format!("add {delay:?} to the traffic {direction}"), &[node]).await;
    links.iter().for_each(|link| net::set_delay(*link, Duration::ZERO));
    // The fault lasts until the last delayed byte has arrived.
    sleep(delay).await;
}

/// Holds back the store's messages, and releases the older ones first.
pub(super) async fn hold(fault: &mut Injection<'_>) {
    let master = fault.master();
    let (links, direction) = one_direction(fault, &master);
    let hold_since = |time| {
        net::links().change(|conditions| conditions.held.extend(links.iter().map(|link| (*link, time))))
    };
    let started = Instant::now();
    hold_since(started);
    fault.last(&format!("hold the store's messages {direction}"), &[master]).await;
    hold_since(started + fault.milliseconds(0..500));
    sleep(fault.milliseconds(0..1_000)).await;
    net::links().change(|conditions| conditions.held.retain(|link, _| !links.contains(link)));
}

pub(super) async fn heavy_tail(fault: &mut Injection<'_>) {
    let random = StdRng::seed_from_u64(fault.random.u64(..));
    net::links().change(|conditions| conditions.heavy_tail = Some(random));
    fault.last("delay some messages by seconds between", &fault.context.cluster.masters()).await;
    net::links().change(|conditions| conditions.heavy_tail = None);
}

/// Narrows a master's link, and sends a large value across it.
pub(super) async fn thin_link(fault: &mut Injection<'_>) {
    let masters = [fault.master()];
    let mbit = NonZeroU32::MIN.saturating_add(fault.random.u32(..4));
    net::links()
        .change(|conditions| conditions.bandwidth = Some(Bandwidth { members: indexes(&masters), mbit }));
    let large = config_map(&format!("large-{}", fault.random.u32(..)), &"x".repeat(LARGE_VALUE_BYTES), None);
    // The recorded clients list the default namespace all the time.
    let path = CONFIG_MAPS.replace("default", "kube-public");
    let action = format!("leave {mbit} Mbit/s to");
    tokio::join!(
        workload::send(fault.context, Method::POST, &path, Some(large)),
        fault.last(&action, &masters)
    );
    net::links().change(|conditions| conditions.bandwidth = None);
}

pub(super) async fn reset(fault: &mut Injection<'_>) {
    let nodes = [fault.node()];
    fault.begin("keep resetting the connections of", &nodes);
    let end = Instant::now() + fault.duration;
    while Instant::now() < end {
        net::reset_connections(&nodes[0].host);
        sleep(fault.milliseconds(10..5_000)).await;
    }
}
