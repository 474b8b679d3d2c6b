//! A simulated operator, who changes the membership and upgrades members.

use std::sync::Arc;
use std::time::Duration;

use checker::Finding;
use store_api::{ChangeError, MemberId};
use tokio::sync::Mutex;

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::SimRng;
use crate::rules;

/// Timeout of one membership request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The operator of a run, who does one thing at a time.
pub(crate) type SharedOperator = Arc<Mutex<Operator>>;

/// The state of the operator.
pub(crate) struct Operator {
    cluster: Cluster,
    rng: SimRng,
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
    pub(crate) fn shared(cluster: &Cluster) -> SharedOperator {
        let (rng, newest) = (cluster.world().rng("operator"), MemberId(cluster.parameters.voters));
        Arc::new(Mutex::new(Operator { cluster: cluster.clone(), rng, newest }))
    }

    /// Replaces member `old` with one that has an empty disk, and sometimes makes that the leader.
    pub(crate) async fn replace(&mut self, old: MemberId) -> Result<(), Finding> {
        self.change(Change::Remove, old).await?;
        self.cluster.dismiss(old);
        let new = self.add().await?;
        self.change(Change::Promote, new).await?;
        Event::Replacement.hit();
        if self.rng.chance(1, 2) {
            // Ask every member; only the leader acts on it.
            self.cluster.members().into_iter().for_each(|leader| self.cluster.transfer(leader, new));
        }
        Ok(())
    }

    /// Adds a learner and removes it after a short time.
    pub(crate) async fn add_temporary_learner(&mut self) -> Result<(), Finding> {
        let learner = self.add().await?;
        self.cluster.sleep(self.rng.millis(0, 1000)).await;
        self.change(Change::Remove, learner).await?;
        self.cluster.dismiss(learner);
        Event::TemporaryLearner.hit();
        Ok(())
    }

    /// Restarts a member, which then runs the current release.
    pub(crate) async fn upgrade(&self, id: MemberId) {
        self.cluster.shut_down(id).await;
        // `shut_down` does nothing if the member was still starting.
        self.cluster.restart(id);
    }

    async fn add(&mut self) -> Result<MemberId, Finding> {
        self.newest = MemberId(self.newest.0 + 1);
        self.cluster.admit(self.newest);
        self.change(Change::Add, self.newest).await?;
        Ok(self.newest)
    }

    /// Retries a change through the other members until it succeeds.
    async fn change(&mut self, change: Change, id: MemberId) -> Result<(), Finding> {
        let cluster = &self.cluster;
        let (mut retry, mut reply) = (cluster.recovery(), None);
        while retry.attempt().await {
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
        }
        Err(cluster
            .violation(rules::CONVERGES, format!("{change:?} of member {id} did not complete: {reply:?}")))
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
