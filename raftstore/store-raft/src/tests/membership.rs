//! Membership changes, including rejected ones.

use std::path::Path;

use openraft::RaftLogReader;
use store_api::{ChangeError, MemberId};
use store_env::{Disk, DiskFile, Env, OpenMode};

use super::Cluster;
use super::cluster::{WAIT, get, member, put, retry_change};
use crate::encoding::raft_types::Payload;
use crate::encoding::raft_values::log_index;
use crate::encoding::rpc::{MembershipCall, MembershipReply};
use crate::error::StartError;
use crate::replica::Replica;
use crate::storage::log_store::LogStore;

impl Cluster {
    /// Starts a member on an empty directory, adds it as a learner and promotes it.
    async fn grow(&mut self, id: u64) {
        self.run(id).await;
        let through = self.holder().await;
        self.replica(through).operations().add_learner(member(id), WAIT).await.expect("added");
        get(&self.handle(id), "k").await;
        self.promote(id).await;
    }

    /// Promotes a learner once it has caught up.
    async fn promote(&self, id: u64) {
        let through = self.follower().await;
        retry_change(async || self.replica(through).operations().promote(MemberId(id), WAIT).await).await;
    }

    async fn remove(&self, through: u64, id: u64) -> Result<(), ChangeError> {
        self.replica(through).operations().remove(MemberId(id), WAIT).await
    }

    /// Waits until member `queried` reports `count` members.
    async fn voters(&self, queried: u64, count: usize) {
        let of = |cluster: &Cluster| {
            let members = cluster.handle(queried).status().members;
            (members.len() == count).then_some(())
        };
        self.eventually("the membership change is visible", of).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_grows_to_five_members_and_shrinks_to_one() {
    let mut cluster = Cluster::start(1).await;
    put(&cluster.handle(1), "k", "v").await.expect("write");
    for id in 2..=5 {
        cluster.grow(id).await;
    }
    cluster.voters(1, 5).await;
    for id in [5, 1, 4, 2] {
        // This also removes the leader, through a follower.
        retry_change(async || cluster.remove(3, id).await).await;
        cluster.kill(id).await;
        put(&cluster.handle(3), "k", &format!("without {id}")).await.expect("write");
    }
    cluster.voters(3, 1).await;
    assert_eq!(get(&cluster.handle(3), "k").await.as_deref(), Some("without 2"));
    assert_eq!(cluster.remove(3, 3).await, Err(ChangeError::LastVoter(MemberId(3))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_change_of_voters_passes_through_a_joint_configuration() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.handle(1), "k", "v").await.expect("write");
    cluster.grow(4).await;
    retry_change(async || cluster.remove(1, 4).await).await;
    get(&cluster.handle(1), "k").await;

    let mut log = LogStore::new(cluster.replica(1).components.state.storage.log.clone(), Default::default());
    let mut sizes: Vec<Vec<usize>> = Vec::new();
    for entry in log.try_get_log_entries(..).await.expect("read") {
        if let Payload::Membership(membership) = entry.payload {
            sizes.push(membership.get_joint_config().iter().map(|voters| voters.len()).collect());
        }
    }
    sizes.dedup();
    assert!(sizes.ends_with(&[vec![3], vec![3, 4], vec![4], vec![4, 3], vec![3]]), "{sizes:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_changes_that_lose_quorum_and_replaces_failed_member() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.handle(1), "k", "v").await.expect("write");
    let dead = cluster.follower().await;
    cluster.kill(dead).await;
    let [one, other] = cluster.ids()[..] else { panic!("two are left") };
    let mut again = 0..10;
    for (through, id) in [(one, one), (one, other), (other, one)] {
        let reason = loop {
            match cluster.remove(through, id).await {
                // On a stalled machine, even live members may miss the deadline.
                Err(ChangeError::QuorumLost(reason))
                    if reason.contains("of the current voters") && again.next().is_some() => {}
                Err(ChangeError::QuorumLost(reason)) => break reason,
                reply => panic!("{reply:?}"),
            }
        };
        assert!(reason.contains(&format!("or remove master-{dead}")), "{reason}");
    }
    let unknown = cluster.remove(one, 9).await;
    assert_eq!(unknown, Err(ChangeError::MemberNotFound(MemberId(9))));
    assert_eq!(
        cluster.replica(one).operations().promote(MemberId(other), WAIT).await,
        Err(ChangeError::NotLearner(MemberId(other)))
    );
    retry_change(async || cluster.remove(one, dead).await).await;
    // Both remaining members are now needed for a quorum.
    let rejection = cluster
        .replica(other)
        .operations()
        .add_learner(store_api::Member { id: MemberId(7), ..member(one) }, WAIT)
        .await;
    assert!(matches!(rejection, Err(ChangeError::AddressTaken(_))), "{rejection:?}");
    cluster.grow(4).await;
    cluster.voters(one, 3).await;
    cluster.kill(other).await;
    put(&cluster.handle(4), "k", "w").await.expect("the new member completes the quorum");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_learner_is_not_promoted() {
    let mut cluster = Cluster::start(1).await;
    cluster.run(2).await;
    cluster.replica(1).operations().add_learner(member(2), WAIT).await.expect("added");
    let is_named =
        |cluster: &Cluster| cluster.replica(1).components.state.membership().get_node(&2)?.incarnation;
    cluster.eventually("the learner's incarnation is named", is_named).await;
    // The learner has the whole log before the leader knows it. openraft publishes the membership before the end of
    // the log, so the status can also lack the entry that names the learner.
    let naming = cluster.replica(1).components.state.membership().log_id().expect("a membership entry");
    let caught_up = |cluster: &Cluster| {
        let status = cluster.handle(1).status();
        (status.last_log >= log_index(naming.index)
            && status.matched.contains(&(MemberId(2), status.last_log)))
        .then_some(())
    };
    cluster.eventually("the leader knows that the learner has caught up", caught_up).await;
    cluster.kill(2).await;
    let rejection = cluster.replica(1).operations().promote(MemberId(2), WAIT).await;
    assert!(matches!(rejection, Err(ChangeError::QuorumLost(_))), "{rejection:?}");
    put(&cluster.handle(1), "k", "v").await.expect("the single voter accepts writes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_member_rejoins_under_a_new_id() {
    let mut cluster = Cluster::start(3).await;
    for n in 0..50 {
        put(&cluster.handle(1), "k", &n.to_string()).await.expect("write");
    }
    let victim = cluster.follower().await;
    cluster.kill(victim).await;
    let env = cluster.env(victim).await;
    let identity = env.disk().open(Path::new("identity"), OpenMode::Write).await.expect("the file");
    identity.write_at_and_sync(0, bytes::Bytes::from_static(b"rot")).await.expect("write");
    drop(identity);
    let rejection = Replica::start(env, cluster.config(victim)).await.map(drop);
    let Err(StartError::Damaged(_)) = &rejection else { panic!("{rejection:?}") };
    let message = rejection.map_err(|error| error.to_string()).expect_err("the start fails");
    assert!(message.contains("add it again under a new ID"), "{message}");

    let through = cluster.ids()[0];
    retry_change(async || cluster.remove(through, victim).await).await;
    cluster.grow(6).await;
    assert_eq!(get(&cluster.handle(6), "k").await.as_deref(), Some("49"));
    cluster.voters(through, 3).await;
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deposed_leader_does_not_answer_from_its_stale_membership() {
    let mut cluster = Cluster::start(3).await;
    put(&cluster.handle(1), "k", "v").await.expect("write");
    let deposed = cluster.holder().await;
    cluster.cut(deposed, true);
    let successor = |cluster: &Cluster| cluster.holder_now().filter(|id| *id != deposed);
    let leader = cluster.eventually("another member holds the lease", successor).await;
    cluster.run(4).await;
    cluster.replica(leader).operations().add_learner(member(4), WAIT).await.expect("added");

    assert!(cluster.replica(deposed).components.state.is_leader());
    // None of these appends an entry on the deposed leader, so no failed commit would expose it.
    for call in [
        MembershipCall::Remove(MemberId(4)),
        MembershipCall::Update(member(4)),
        MembershipCall::Update(store_api::Member { client_url: String::new(), ..member(leader) }),
        MembershipCall::Promote(MemberId(leader)),
        MembershipCall::AddLearner(store_api::Member { id: MemberId(7), ..member(leader) }),
    ] {
        let change = cluster.replica(deposed).components.changer.spawn_change(call.clone());
        let reply = tokio::time::timeout(WAIT, change).await;
        assert!(matches!(reply, Ok(MembershipReply::NotLeader)), "{call:?}: {reply:?}");
    }
    // The majority still gets its answers.
    retry_change(async || cluster.remove(leader, 4).await).await;
    assert_eq!(cluster.remove(leader, 4).await, Err(ChangeError::MemberNotFound(MemberId(4))));
}
