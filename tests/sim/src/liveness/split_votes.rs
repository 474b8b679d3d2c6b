//! Elections in a bare majority, where a second candidate makes the election fail.
//!
//! A bound on time notices only several such failures in a row, which are rare. This check notices the first.

use std::collections::BTreeSet;
use std::time::Duration;

use checker::Finding;
use futures::future::{Either, select};
use store_api::{MemberId, MemberRole};

use super::{await_service, lose_minority};
use crate::cluster::Cluster;
use crate::env::{NetConfig, SimRng};
use crate::{rules, workload};

/// How often a minority is lost. It includes the leader more than half of the time.
const ROUNDS: usize = 8;
/// A split vote lasts for at least one election timeout, which is several times this long.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Loses a minority again and again, and checks that the others never split their vote. Members may be left down.
///
/// The minority catches up on the `fast` network. Some seeds send snapshots in tiny chunks, each of which takes a round trip.
pub(super) async fn run(cluster: &Cluster, fast: &NetConfig, rng: &mut SimRng) -> Result<(), Finding> {
    let net = cluster.world().net();
    let distant = net.config();
    for _ in 0..ROUNDS {
        net.heal();
        net.set_config(fast.clone());
        catch_up(cluster).await?;
        net.set_config(distant.clone());
        let quorum = lose_minority(cluster, rng);
        let service =
            Box::pin(await_service(cluster, &quorum, "a minority of distant members is lost again"));
        match select(service, Box::pin(await_split_vote(cluster, &quorum))).await {
            Either::Left((served, _)) => served?,
            Either::Right((split, _)) => return Err(split),
        }
    }
    Ok(())
}

/// Brings all members back, and waits until none of them could need a snapshot.
async fn catch_up(cluster: &Cluster) -> Result<(), Finding> {
    let (all, mut retry) = (cluster.members(), cluster.recovery());
    all.iter().for_each(|id| cluster.world().resume(*id));
    workload::write_through_all(cluster, &mut retry).await?;
    let applied = |id: &MemberId| cluster.handle(*id).map(|store| store.status().applied);
    while retry.attempt().await {
        if all.iter().all(|id| applied(id) == applied(&all[0])) {
            return Ok(());
        }
    }
    Err(cluster.violation(rules::CONVERGES, "members lag behind".to_owned()))
}

async fn await_split_vote(cluster: &Cluster, quorum: &[MemberId]) -> Finding {
    loop {
        cluster.sleep(CHECK_INTERVAL).await;
        let mut terms = BTreeSet::new();
        for store in quorum.iter().filter_map(|id| cluster.handle(*id)) {
            let status = store.status();
            if status.role == MemberRole::Candidate && !terms.insert(status.term) {
                let what = format!("two members campaign in term {}", status.term);
                return cluster.violation(rules::ONE_CANDIDATE, what);
            }
        }
    }
}
