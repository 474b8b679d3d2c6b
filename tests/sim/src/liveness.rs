//! The liveness phase, as in TigerBeetle's simulator. Healing everything would hide a store that needs more than a
//! quorum, so this phase keeps one adverse condition in place. Under it, a quorum must serve within a bound, and
//! store leases must last while they are renewed and expire when they are not.

mod split_votes;
mod thin_links;

use std::time::Duration;

use checker::{Fault, Finding};
use futures::future::{Either, join, join_all, select};
use store_api::{Command, MemberId};
use store_raft::ReplicaConfig;

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::{Crash, DiskConfig, NetConfig, SimRng, record};
use crate::leases::Lease;
use crate::operator::Operator;
use crate::rules;
use crate::watchers::{self, Watcher};
use crate::workload::Client;

/// Time within which a quorum must serve.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of store leases. More expire at once than could be revoked one per check.
const LEASES: u64 = 20;
/// A pause that is longer than the leader lease but causes no election, and the time between two.
const LAPSE: Duration = Duration::from_millis(350);
const LAPSE_INTERVAL: Duration = Duration::from_millis(600);
/// An election timeout such as slow disks or distant members cause.
const LONG_TIMEOUT: Duration = Duration::from_millis(1500);
/// The one-way latency between distant members.
const DISTANT_DELAY: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(250));
/// The latency of a slow fsync, at which a write still fits in a request's timeout.
const SLOW_SYNC: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(300));
/// A quota that the compacted store fits in, and a value that exceeds it.
const QUOTA_BYTES: u64 = 16 << 10;
const LARGE_VALUE_BYTES: usize = 20 << 10;

/// Runs the phase on a cluster that has converged. Members may be left down.
pub(crate) async fn run(
    cluster: &Cluster,
    operator: &mut Operator,
    watchers: &[Watcher],
) -> Result<(), Finding> {
    let (net, mut rng) = (cluster.world().net(), cluster.world().rng("liveness"));
    let normal = net.config();
    // No bound on time holds while any message may be lost.
    let reliable = NetConfig { lost_one_in: 0, duplicated_one_in: 0, ..normal.clone() };
    net.set_config(reliable.clone());
    let all = cluster.members();
    match rng.below(10) {
        _ if cluster.parameters.value_bytes_max > LARGE_VALUE_BYTES => {
            thin_links::run(cluster, &mut rng).await?;
            check(cluster, &all, "links are thin").await?;
            net.remove_limits();
        }
        0 => {
            Event::LiveWithLapses.hit();
            let checks = Box::pin(check(cluster, &all, "the leader is paused repeatedly"));
            if let Either::Left((checked, _)) = select(checks, Box::pin(cause_lapses(cluster))).await {
                checked?;
            }
        }
        1 => {
            Event::LiveAtDistance.hit();
            net.set_config(NetConfig { delay: DISTANT_DELAY, late_one_in: 0, ..reliable });
            let quorum = lose_minority(cluster, &mut rng);
            check(cluster, &quorum, "a minority is lost and round trips take up to 500 ms").await?;
            split_votes::run(cluster, &reliable, &mut rng).await?;
        }
        4 => {
            Event::LiveOnSlowDisks.hit();
            let disks: Vec<_> = all.iter().map(|id| cluster.world().disk(*id)).collect();
            let fast = disks[0].config();
            disks.iter().for_each(|disk| disk.set_config(DiskConfig { sync: SLOW_SYNC, ..fast.clone() }));
            let quorum = lose_minority(cluster, &mut rng);
            check(cluster, &quorum, "a minority is lost and all disks are slow").await?;
            disks.iter().for_each(|disk| disk.set_config(fast.clone()));
        }
        5 => {
            Event::LiveAfterPowerCut.hit();
            let mut client = Client::new(cluster);
            let (write, delay) = (client.put_on(rng.one_of(&all)), rng.millis(0, 4));
            let cut = async {
                cluster.sleep(delay).await;
                all.iter().for_each(|id| cluster.kill(*id, Crash::Power));
            };
            join(write, cut).await;
            let mut quorum = all.clone();
            while quorum.len() > all.len() / 2 + 1 {
                quorum.remove(rng.below(quorum.len() as u64) as usize);
            }
            quorum.iter().for_each(|id| cluster.start(*id));
            check(cluster, &quorum, "only a majority returns after a power cut").await?;
        }
        2 => {
            Event::LiveAfterQuota.hit();
            cluster.restart_all(Some(|config| ReplicaConfig { quota_bytes: QUOTA_BYTES, ..config }));
            exceed_and_free_quota(cluster, watchers, rng.one_of(&all)).await?;
            cluster.restart_all(None);
            check(cluster, &all, "all members have restarted").await?;
        }
        3 => {
            Event::LiveWithLostChunks.hit();
            // The new member needs a snapshot, and no transfer of it is free of loss.
            net.lose_snapshot_chunks(2 + u64::from(cluster.snapshot_chunks()) / 3);
            operator.replace(rng.one_of(&all)).await?;
            net.lose_snapshot_chunks(0);
            check(cluster, &cluster.members(), "a member was replaced").await?;
        }
        6 => {
            cut_off_idle_leader(cluster, &mut rng).await?;
            check(cluster, &all, "an idle leader was cut off").await?;
        }
        _ => {
            Event::LiveWithoutMinority.hit();
            let quorum = lose_minority(cluster, &mut rng);
            check(cluster, &quorum, "a minority is lost").await?;
        }
    }
    all.into_iter().for_each(|id| cluster.world().resume(id));
    net.heal();
    net.set_config(normal);
    Ok(())
}

/// Kills, pauses or isolates as many members as the cluster tolerates, and returns the others.
fn lose_minority(cluster: &Cluster, rng: &mut SimRng) -> Vec<MemberId> {
    let (world, mut lost) = (cluster.world(), Vec::new());
    lost.extend(cluster.leader().filter(|_| rng.chance(1, 2)));
    while lost.len() < (cluster.members().len() - 1) / 2 {
        lost.push(rng.one_of(&cluster.others(&lost)));
    }
    for id in lost.iter().copied() {
        let others = cluster.others(&[id]);
        match rng.below(5) {
            0 => cluster.kill(id, Crash::Power),
            1 => world.pause(id),
            2 => others.into_iter().for_each(|other| world.net().cut_one_way(id, other)),
            3 => others.into_iter().for_each(|other| world.net().cut_one_way(other, id)),
            _ => world.net().partition(&[id], &others),
        }
    }
    cluster.others(&lost)
}

/// Separates the leader from one follower and later from all, while nobody writes.
///
/// Only the followers' promises protect the leader lease then. Elsewhere, two other rules hide a broken promise. A follower
/// that has missed a write gets no vote, and a successor waits almost as long as a lease with the default timeout lasts.
async fn cut_off_idle_leader(cluster: &Cluster, rng: &mut SimRng) -> Result<(), Finding> {
    cluster.restart_all(Some(|mut config| {
        config.timings.election_timeout = LONG_TIMEOUT;
        config
    }));
    await_service(cluster, &cluster.members(), "the election timeout is long").await?;
    cluster.sleep(LONG_TIMEOUT).await;
    if let Some(leader) = cluster.leader() {
        Event::IdleCut.hit();
        let (net, followers) = (cluster.world().net(), cluster.others(&[leader]));
        net.cut(leader, rng.one_of(&followers));
        // If the follower is elected, the leader must not hear of it.
        let mut retry = cluster.retry(3 * LONG_TIMEOUT);
        while cluster.leader() == Some(leader) && retry.attempt().await {}
        net.partition(&[leader], &followers);
        cluster.sleep(2 * LONG_TIMEOUT).await;
        net.heal();
    }
    cluster.restart_all(None);
    Ok(())
}

/// Makes the leader lease lapse again and again within one term. Never returns.
async fn cause_lapses(cluster: &Cluster) {
    loop {
        cluster.sleep(LAPSE_INTERVAL).await;
        if let Some(leader) = cluster.leader() {
            cluster.world().pause(leader);
            cluster.sleep(LAPSE).await;
            cluster.world().resume(leader);
        }
    }
}

/// Checks that each member of `quorum` serves, and records the lifetimes of store leases.
async fn check(cluster: &Cluster, quorum: &[MemberId], condition: &str) -> Result<(), Finding> {
    record(format_args!("liveness phase: {condition}"));
    let from = cluster.recorder.now();
    let served = await_service(cluster, quorum, condition).await;
    cluster.recorder.fault(
        Fault { nemesis: "Liveness".to_owned(), description: condition.to_owned(), from, ..Fault::default() },
        "This is not healed before the check: a quorum (a majority) must be enough to serve.",
    );
    served?;
    cluster.recorder.mark_recovered();
    join_all((0..LEASES).map(|number| async move {
        if let Some(mut lease) = Lease::grant(cluster, quorum.to_vec()).await {
            lease.keep_alive(if number == 0 { Duration::from_secs(2) } else { Duration::ZERO }).await;
            lease.await_expiry().await;
        }
    }))
    .await;
    Ok(())
}

async fn await_service(cluster: &Cluster, quorum: &[MemberId], condition: &str) -> Result<(), Finding> {
    let mut client = Client::new(cluster);
    let mut retry = cluster.retry(PROGRESS_TIMEOUT);
    for id in quorum {
        while !(client.put_on(*id).await && client.read_on(*id).await) {
            if !retry.attempt().await {
                let what = format!("member {id} does not serve within {PROGRESS_TIMEOUT:?} when {condition}");
                return Err(cluster.violation(rules::MAKES_PROGRESS, what));
            }
        }
    }
    Ok(())
}

/// Fills the store with one value, deletes and compacts it, and checks that writes are accepted again.
async fn exceed_and_free_quota(
    cluster: &Cluster,
    watchers: &[Watcher],
    member: MemberId,
) -> Result<(), Finding> {
    let mut client = Client::of_large_values(cluster);
    let steps =
        [("empty", None), ("fill", Some(LARGE_VALUE_BYTES)), ("delete", None), ("write again", Some(0))];
    for (step, value_bytes) in steps {
        let mut retry = cluster.retry(PROGRESS_TIMEOUT);
        while !client.set_on(member, value_bytes).await {
            if !retry.attempt().await {
                return Err(
                    cluster.violation(rules::FREES_QUOTA, format!("failed to {step} despite compaction"))
                );
            }
            let revision = watchers::recorded(watchers);
            cluster.propose(member, Command::Compact { revision }).await;
        }
    }
    Ok(())
}
