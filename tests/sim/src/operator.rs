//! What an operator does while members fail: exchanges a member for one with an empty disk and a new id, has
//! a learner for a while, moves leadership, and leaves one member a release behind until the middle of the
//! run.

use std::time::Duration;

use store_api::{ChangeError, MemberId};
use store_raft::ReplicaConfig;

use crate::cluster::Cluster;
use crate::env::{Death, SimRng, World};
use crate::scenario::PEACE_MAX;

/// How long a member may take to answer, before another one is asked.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// How long it waits before it asks again.
const ASK_AGAIN: Duration = Duration::from_millis(50);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(crate) struct Operator {
    rng: SimRng,
    /// How long there is trouble.
    trouble: Duration,
    /// The member that is a release behind.
    behind: MemberId,
    /// The last id that was given: none is ever used again.
    newest: MemberId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Add,
    Promote,
    Remove,
}

impl Operator {
    /// One seed in three has one.
    pub(crate) fn draw(world: &World, trouble: Duration) -> Option<Operator> {
        let mut rng = world.rng("operators");
        if !rng.chance(1, 3) {
            return None;
        }
        let members = world.members().len() as u64;
        let behind = MemberId(1 + rng.below(members));
        Some(Operator { rng, trouble, behind, newest: MemberId(members) })
    }

    /// One who is called when the trouble is over. The ids that it gives, no other does.
    pub(crate) fn late(world: &World) -> Operator {
        let (rng, trouble) = (world.rng("late operator"), world.now());
        Operator { rng, trouble, behind: MemberId(0), newest: MemberId(1000) }
    }

    /// Gives a member that starts at `now` the release that it is to have.
    pub(crate) fn release(&self, config: ReplicaConfig, now: Duration) -> ReplicaConfig {
        let is_behind = config.member.id == self.behind && now < self.trouble / 2;
        ReplicaConfig { feature_level: config.feature_level - u32::from(is_behind), ..config }
    }

    /// Works until the trouble is over, and then ends what it has begun. Returns how many changes it made, or
    /// which one came to no end.
    pub(crate) async fn run(mut self, cluster: Cluster) -> Result<u64, String> {
        cluster.world().spawn(upgrade(cluster.clone(), self.behind, self.trouble / 2));
        let mut changes = 0;
        loop {
            let pause = self.rng.duration(Duration::from_millis(100), Duration::from_millis(1500));
            cluster.sleep(pause).await;
            if cluster.world().now() >= self.trouble {
                return Ok(changes);
            }
            if self.rng.chance(2, 3) {
                self.exchange(&cluster).await?;
            } else {
                self.teach(&cluster).await?;
            }
            changes += 1;
        }
    }

    /// Exchanges a member for one with an empty disk, as is done when a disk is lost.
    async fn exchange(&mut self, cluster: &Cluster) -> Result<(), String> {
        let members = cluster.members();
        let old = members[self.rng.below(members.len() as u64) as usize];
        let new = self.replace(cluster, old).await?;
        if self.rng.chance(1, 2) {
            // Only the member that leads does it.
            cluster.members().into_iter().for_each(|leader| cluster.transfer(leader, new));
        }
        Ok(())
    }

    /// Puts a new member in the place of an old one; returns its id.
    pub(crate) async fn replace(&mut self, cluster: &Cluster, old: MemberId) -> Result<MemberId, String> {
        // It keeps its disk until it is removed: a power cut that tears the logs of all the others takes more
        // than the store survives if one disk is gone already.
        self.change(cluster, Change::Remove, old).await?;
        cluster.dismiss(old);
        let new = self.add(cluster).await?;
        self.change(cluster, Change::Promote, new).await?;
        Ok(new)
    }

    /// Has a learner for a while.
    async fn teach(&mut self, cluster: &Cluster) -> Result<(), String> {
        let learner = self.add(cluster).await?;
        cluster.sleep(self.rng.duration(Duration::ZERO, Duration::from_secs(1))).await;
        self.change(cluster, Change::Remove, learner).await?;
        cluster.dismiss(learner);
        Ok(())
    }

    async fn add(&mut self, cluster: &Cluster) -> Result<MemberId, String> {
        self.newest = MemberId(self.newest.0 + 1);
        cluster.admit(self.newest);
        self.change(cluster, Change::Add, self.newest).await?;
        Ok(self.newest)
    }

    /// Asks the other members until the change is made.
    async fn change(&mut self, cluster: &Cluster, change: Change, id: MemberId) -> Result<(), String> {
        let mut answer = None;
        while cluster.world().now() < self.trouble + PEACE_MAX {
            let others: Vec<MemberId> = cluster.ready().into_iter().filter(|other| *other != id).collect();
            if let Some(&member) = self.rng.pick(&others) {
                answer = ask(cluster, member, change, id).await;
            }
            let is_made = match &answer {
                Some(Ok(())) => true,
                // An earlier attempt got as far as this.
                Some(Err(ChangeError::MemberNotFound(_))) => change == Change::Remove,
                Some(Err(ChangeError::NotLearner(_))) => change == Change::Promote,
                Some(Err(_)) | None => false,
            };
            if is_made {
                return Ok(());
            }
            cluster.sleep(ASK_AGAIN).await;
        }
        Err(format!("{change:?} of member {id} came to no end {PEACE_MAX:?} after the trouble: {answer:?}"))
    }
}

/// Asks a member for a change. `None` if it was killed over it.
async fn ask(
    cluster: &Cluster,
    member: MemberId,
    change: Change,
    id: MemberId,
) -> Option<Result<(), ChangeError>> {
    let subject = cluster.world().member(id);
    let asked = cluster.operate(member, move |store| async move {
        match change {
            Change::Add => store.add_learner(subject, ANSWER_MAX).await,
            Change::Promote => store.promote(id, ANSWER_MAX).await,
            Change::Remove => store.remove(id, ANSWER_MAX).await,
        }
    });
    asked.await
}

/// Starts a member again at a certain time: from then on it has the release of the others.
async fn upgrade(cluster: Cluster, id: MemberId, at: Duration) {
    cluster.world().sleep_until(at).await;
    cluster.shut_down(id).await;
    // If it was not up yet, it is not shut down.
    cluster.kill(id, Death::Process);
    cluster.start(id);
}

#[cfg(test)]
mod tests {
    use store_api::Member;

    use super::*;

    #[test]
    fn one_member_is_a_release_behind_until_the_middle() {
        let trouble = Duration::from_secs(6);
        let (behind, newest) = (MemberId(2), MemberId(3));
        let operator = Operator { rng: SimRng::new(1, 1), trouble, behind, newest };
        let level = |id, seconds| {
            let (name, peer_address, client_url) = (String::new(), String::new(), String::new());
            let member = Member { id: MemberId(id), name, peer_address, client_url };
            let config = ReplicaConfig::new("simulated", member, vec![]);
            operator.release(config, Duration::from_secs(seconds)).feature_level
        };
        let new = level(1, 0);
        assert_eq!([level(2, 0), level(2, 2), level(2, 3)], [new - 1, new - 1, new]);
    }
}
