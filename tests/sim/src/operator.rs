//! A simulated operator who changes the membership during fault injection: replaces members, adds temporary
//! learners, transfers leadership, and keeps one member on the previous release for the first half of the
//! run.

use std::time::Duration;

use store_api::{ChangeError, MemberId};
use store_raft::ReplicaConfig;

use crate::cluster::{CONVERGENCE_TIMEOUT, Cluster};
use crate::env::{Crash, SimRng, World};

/// Timeout of one membership request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before retrying a request.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The operator of a run.
#[derive(Clone, Debug)]
pub(crate) struct Operator {
    rng: SimRng,
    /// The length of the fault injection phase.
    fault_duration: Duration,
    /// The member that runs the previous release.
    behind: MemberId,
    /// The last member ID assigned. IDs are never reused.
    newest: MemberId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Change {
    Add,
    Promote,
    Remove,
}

impl Operator {
    /// Returns an operator for one seed in three.
    pub(crate) fn draw(world: &World, fault_duration: Duration) -> Option<Operator> {
        let mut rng = world.rng("operators");
        if !rng.chance(1, 3) {
            return None;
        }
        let members = world.members().len() as u64;
        let behind = MemberId(1 + rng.below(members));
        Some(Operator { rng, fault_duration, behind, newest: MemberId(members) })
    }

    /// Returns an operator for the recovery phase, with its own range of member IDs.
    pub(crate) fn late(world: &World) -> Operator {
        let (rng, fault_duration) = (world.rng("late operator"), world.now());
        Operator { rng, fault_duration, behind: MemberId(0), newest: MemberId(1000) }
    }

    /// Sets the feature level for a member that starts at `now`.
    pub(crate) fn release(&self, config: ReplicaConfig, now: Duration) -> ReplicaConfig {
        let is_behind = config.member.id == self.behind && now < self.fault_duration / 2;
        ReplicaConfig { feature_level: config.feature_level - u32::from(is_behind), ..config }
    }

    /// Makes changes until fault injection ends, finishing the one in progress. Returns the number of
    /// changes, or an error if one never completed.
    pub(crate) async fn run(mut self, cluster: Cluster) -> Result<u64, String> {
        cluster.world().spawn(upgrade(cluster.clone(), self.behind, self.fault_duration / 2));
        let mut changes = 0;
        loop {
            let pause = self.rng.duration(Duration::from_millis(100), Duration::from_millis(1500));
            cluster.sleep(pause).await;
            if cluster.world().now() >= self.fault_duration {
                return Ok(changes);
            }
            if self.rng.chance(2, 3) {
                self.replace_random(&cluster).await?;
            } else {
                self.add_temporary_learner(&cluster).await?;
            }
            changes += 1;
        }
    }

    /// Replaces a random member with one that has an empty disk, as after a disk failure.
    async fn replace_random(&mut self, cluster: &Cluster) -> Result<(), String> {
        let members = cluster.members();
        let old = members[self.rng.below(members.len() as u64) as usize];
        let new = self.replace(cluster, old).await?;
        if self.rng.chance(1, 2) {
            // Ask every member; only the leader acts on it.
            cluster.members().into_iter().for_each(|leader| cluster.transfer(leader, new));
        }
        Ok(())
    }

    /// Replaces member `old` and returns the new member's ID.
    pub(crate) async fn replace(&mut self, cluster: &Cluster, old: MemberId) -> Result<MemberId, String> {
        // Keep the disk until the member is removed. The store cannot survive losing one disk and then a
        // power loss that tears all remaining logs.
        self.change(cluster, Change::Remove, old).await?;
        cluster.dismiss(old);
        let new = self.add(cluster).await?;
        self.change(cluster, Change::Promote, new).await?;
        Ok(new)
    }

    /// Adds a learner and removes it after a short time.
    async fn add_temporary_learner(&mut self, cluster: &Cluster) -> Result<(), String> {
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

    /// Retries a change through the other members until it succeeds.
    async fn change(&mut self, cluster: &Cluster, change: Change, id: MemberId) -> Result<(), String> {
        let mut reply = None;
        while cluster.world().now() < self.fault_duration + CONVERGENCE_TIMEOUT {
            let others: Vec<MemberId> = cluster.ready().into_iter().filter(|other| *other != id).collect();
            if let Some(&member) = self.rng.pick(&others) {
                reply = request(cluster, member, change, id).await;
            }
            let succeeded = match &reply {
                Some(Ok(())) => true,
                // An earlier attempt succeeded.
                Some(Err(ChangeError::MemberNotFound(_))) => change == Change::Remove,
                Some(Err(ChangeError::NotLearner(_))) => change == Change::Promote,
                Some(Err(_)) | None => false,
            };
            if succeeded {
                return Ok(());
            }
            cluster.sleep(RETRY_DELAY).await;
        }
        Err(format!(
            "{change:?} of member {id} did not complete within {CONVERGENCE_TIMEOUT:?} after the last fault: \
             {reply:?}"
        ))
    }
}

/// Requests a change from one member. Returns `None` if the member was killed during the request.
async fn request(
    cluster: &Cluster,
    member: MemberId,
    change: Change,
    id: MemberId,
) -> Option<Result<(), ChangeError>> {
    let subject = cluster.world().member(id);
    let result = cluster.operate(member, move |store| async move {
        match change {
            Change::Add => store.add_learner(subject, REQUEST_TIMEOUT).await,
            Change::Promote => store.promote(id, REQUEST_TIMEOUT).await,
            Change::Remove => store.remove(id, REQUEST_TIMEOUT).await,
        }
    });
    result.await
}

/// Restarts a member at time `at`, which upgrades it to the current release.
async fn upgrade(cluster: Cluster, id: MemberId, at: Duration) {
    cluster.world().sleep_until(at).await;
    cluster.shut_down(id).await;
    // `shut_down` does nothing if the member was still starting.
    cluster.kill(id, Crash::Process);
    cluster.start(id);
}

#[cfg(test)]
mod tests {
    use store_api::Member;

    use super::*;

    #[test]
    fn one_member_runs_the_previous_release_for_the_first_half() {
        let fault_duration = Duration::from_secs(6);
        let (behind, newest) = (MemberId(2), MemberId(3));
        let operator = Operator { rng: SimRng::new(1, 1), fault_duration, behind, newest };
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
