//! The liveness phase of seeds with large values: a write may take the time that its bytes need, and little more.

use std::time::Duration;

use checker::Finding;

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::{Bottleneck, SimRng};
use crate::rules;
use crate::workload::Client;

/// The time that a write may take apart from its transfers.
const ALLOWANCE: Duration = Duration::from_secs(3);
/// The lowest bandwidth that is left for one copy of a value, in bytes per second.
const RATE_MIN: u64 = 30_000;

/// Limits the links of all members or of one follower, and writes one large value. The limits stay in place.
pub(super) async fn run(cluster: &Cluster, rng: &mut SimRng) -> Result<(), Finding> {
    let (world, all) = (cluster.world(), cluster.members());
    // Let the calls time out that were lost before the network became reliable.
    // A delayed write must also complete first, because the bounds below leave time for only one large value.
    cluster.sleep(ALLOWANCE.max(world.net().remaining_latency()) + ALLOWANCE).await;
    let bytes = cluster.parameters.value_bytes_max;
    let rate = RATE_MIN.max(bytes as u64 / (1 + rng.below(20)));
    let copy_time = Duration::from_millis(bytes as u64 * 1000 / rate);
    let followers = cluster.others(cluster.leader().as_slice());
    // The members that a thin link must not delay, and the time for all transfers.
    let (mut unaffected, mut transfers) = (Vec::new(), copy_time);
    let writer = if rng.chance(1, 3) {
        Event::LiveWithThinFollower.hit();
        let follower = rng.one_of(&followers);
        world.net().limit(Bottleneck::Downlink(follower), rate);
        unaffected = cluster.others(&[follower]);
        rng.one_of(&unaffected)
    } else {
        Event::LiveOnThinLinks.hit();
        all.iter().for_each(|id| world.net().limit(Bottleneck::Uplink(*id), rate * followers.len() as u64));
        // A follower first forwards the value, with its whole uplink.
        transfers += copy_time / followers.len() as u32;
        rng.one_of(&all)
    };
    let (started, mut client) = (world.now(), Client::of_large_values(cluster));
    let small_writes = unaffected.iter().chain(&all).map(|id| (*id, 0));
    for (member, value_bytes) in [(writer, bytes)].into_iter().chain(small_writes) {
        let limit = if unaffected.contains(&member) { ALLOWANCE } else { ALLOWANCE + transfers * 5 / 4 };
        client.timeout = (started + limit).saturating_sub(world.now()).max(ALLOWANCE / 3);
        if !client.set_on(member, Some(value_bytes)).await {
            let what = format!(
                "member {member} accepts no write within {limit:?} of one of {bytes} bytes, at {rate} B/s per copy"
            );
            return Err(cluster.violation(rules::THIN_LINKS, what));
        }
    }
    Ok(())
}
