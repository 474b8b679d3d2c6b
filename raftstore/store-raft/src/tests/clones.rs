//! A second process on a copy of a member's data directory.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use store_api::{MemberId, MemberRole};
use store_env::real::{RealDisk, RealEnv};
use store_env::{PeerCallError, PeerMethod, PeerService};

use super::Cluster;
use super::cluster::{Env, WAIT, get, put};
use crate::error::StartError;
use crate::replica::Replica;

fn copy_data(cluster: &Cluster, original: u64, copy: u64) {
    let copied = Command::new("cp").arg("-a").args([original, copy].map(|id| cluster.data_dir(id))).status();
    assert!(copied.expect("cp runs").success());
}

/// Starts `member` on the data directory of `dir`. It can call its peers, but their calls do not reach it.
async fn start_elsewhere(cluster: &Cluster, member: u64, dir: u64) -> Result<Replica<Env>, StartError> {
    let disk =
        cluster.eventually("the data is unlocked", |_| RealDisk::open(&cluster.data_dir(dir)).ok()).await;
    Replica::start(RealEnv::new(disk, cluster.net(member).at_another_address()), cluster.config(member)).await
}

/// Kills a follower and then the leader, and returns the latter. The third member's log cannot be more recent.
async fn leave_one_follower(cluster: &mut Cluster) -> u64 {
    let follower = cluster.follower().await;
    cluster.kill(follower).await;
    let leader = cluster.holder().await;
    cluster.kill(leader).await;
    leader
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_does_not_campaign_while_the_original_is_unreachable() {
    let mut cluster = Cluster::start(3).await;
    let original = leave_one_follower(&mut cluster).await;
    copy_data(&cluster, original, 11);
    let copy = start_elsewhere(&cluster, original, 11).await.expect("nothing shows that this is a copy");
    let term = copy.handle().status().term;
    let explanation =
        |_: &Cluster| copy.handle().status().no_leader.filter(|text| text.contains("may be a clone"));
    cluster.eventually("the copy says why it does not campaign", explanation).await;
    cluster.run(original).await;
    tokio::time::timeout(WAIT, copy.stopped()).await.expect("the copy stops");
    assert_eq!(copy.handle().status().term, term);
    cluster.holder().await;
}

/// A member that refuses every request to identify another, and counts those requests.
struct Refusing {
    service: Arc<dyn PeerService>,
    reason: &'static str,
    count: Arc<AtomicU32>,
}

#[async_trait]
impl PeerService for Refusing {
    async fn handle(&self, from: MemberId, method: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        if method == PeerMethod::Identify {
            self.count.fetch_add(1, Ordering::Relaxed);
            return Err(PeerCallError::Refused(self.reason.to_owned()));
        }
        self.service.handle(from, method, body).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_does_not_campaign_because_its_checks_fail() {
    let mut cluster = Cluster::start(3).await;
    let original = leave_one_follower(&mut cluster).await;
    let count = Arc::new(AtomicU32::new(0));
    cluster.intercept(cluster.ids()[0], |service| Refusing {
        service,
        reason: "connection reset",
        count: count.clone(),
    });
    copy_data(&cluster, original, 11);
    let copy = start_elsewhere(&cluster, original, 11).await.expect("nothing shows that this is a copy");
    let term = copy.handle().status().term;
    for checks in 1..=20 {
        cluster
            .eventually("it asks again", |_| (count.load(Ordering::Relaxed) >= checks).then_some(()))
            .await;
        assert_eq!(copy.handle().status().term, term);
    }
    copy.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_elected_by_a_peer_that_cannot_identify_it() {
    let mut cluster = Cluster::start(3).await;
    let id = leave_one_follower(&mut cluster).await;
    // This is how release 0.3.0 responds.
    let reason = "unknown peer method 17";
    cluster.intercept(cluster.ids()[0], |service| Refusing { service, reason, count: Arc::default() });
    let member = start_elsewhere(&cluster, id, id).await.expect("it is not a copy");
    cluster
        .eventually("it leads", |_| (member.handle().status().role == MemberRole::Leader).then_some(()))
        .await;
    member.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_running_member_stops_for_good_and_the_original_serves() {
    let mut cluster = Cluster::start(3).await;
    let (original, copies) = (cluster.follower().await, [11, 12]);
    cluster.kill(original).await;
    copies.into_iter().for_each(|copy| copy_data(&cluster, original, copy));
    let start = async |cluster: &Cluster, copy| start_elsewhere(cluster, original, copy).await;

    let early = start(&cluster, copies[0]).await.expect("nothing shows yet that this is a copy");
    cluster.run(original).await;
    assert!(matches!(start(&cluster, copies[1]).await, Err(StartError::Cloned(_))));
    let reason = tokio::time::timeout(WAIT, early.stopped()).await.expect("the early copy stops");
    assert!(reason.contains("another process is running as member"), "{reason}");
    put(&cluster.handle(original), "key", "value").await.expect("the original serves");

    cluster.kill(original).await;
    assert!(
        matches!(start(&cluster, copies[1]).await, Err(StartError::Cloned(_))),
        "a copy never takes over"
    );
    cluster.run(original).await;
    assert_eq!(get(&cluster.handle(original), "key").await.as_deref(), Some("value"));
}
