//! The simulated cluster: starts, kills and calls members.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use store_api::{MemberId, Operations, StoreHandle};
use store_raft::{Replica, ReplicaConfig};

use crate::env::{Crash, SimEnv, SimRuntime, Tag, World};

/// A shared handle on the members of a run.
#[derive(Clone)]
pub(crate) struct Cluster {
    world: World,
    configure: Arc<dyn Fn(ReplicaConfig) -> ReplicaConfig + Send + Sync>,
    shared: Arc<Mutex<Shared>>,
}

/// Time allowed for the cluster to converge after fault injection ends.
pub(crate) const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// The incarnation number that marks a member as shutting down.
const SHUTTING_DOWN: u64 = 0;

#[derive(Default)]
struct Shared {
    /// All members, running or not.
    members: BTreeSet<MemberId>,
    replicas: BTreeMap<MemberId, Arc<Replica<SimEnv>>>,
    /// The incarnation number of each running member.
    up: BTreeMap<MemberId, u64>,
    starts: u64,
    failures: Vec<String>,
    /// The member that was made to diverge, which is excluded from state comparison.
    diverged: Option<MemberId>,
}

impl Cluster {
    /// Creates a cluster with no running members. `configure` adapts the default configuration to this run.
    pub(crate) fn new(
        world: World,
        configure: impl Fn(ReplicaConfig) -> ReplicaConfig + Send + Sync + 'static,
    ) -> Cluster {
        let shared = Shared { members: world.members().into_iter().collect(), ..Shared::default() };
        Cluster { world, configure: Arc::new(configure), shared: Arc::new(Mutex::new(shared)) }
    }

    pub(crate) fn world(&self) -> &World {
        &self.world
    }

    /// Returns all members, running or not.
    pub(crate) fn members(&self) -> Vec<MemberId> {
        self.shared().members.iter().copied().collect()
    }

    /// Starts a new member on an empty disk. It waits to be added to the membership.
    pub(crate) fn admit(&self, id: MemberId) {
        self.shared().members.insert(id);
        self.start(id);
    }

    /// Kills a member permanently.
    pub(crate) fn dismiss(&self, id: MemberId) {
        self.shared().members.remove(&id);
        self.kill(id, Crash::Power);
    }

    /// Starts a member if it is down. Clients can reach it once it has recovered from its disk.
    pub(crate) fn start(&self, id: MemberId) {
        let incarnation = {
            let mut shared = self.shared();
            if !shared.members.contains(&id) || shared.up.contains_key(&id) {
                return;
            }
            shared.starts += 1;
            let incarnation = shared.starts;
            shared.up.insert(id, incarnation);
            incarnation
        };
        let first = self.world.members();
        let members = first.iter().map(|id| self.world.member(*id)).collect();
        let config = ReplicaConfig::new("simulated", self.world.member(id), members);
        let config = (self.configure)(ReplicaConfig { bootstrap: first.contains(&id), ..config });
        let cluster = self.clone();
        let history = Arc::new(self.world.history(id));
        self.world.start(id, move |env| async move {
            let reason = match Replica::start_with_history(env, config, history).await {
                Err(error) => format!("member {id} failed to start: {error}"),
                Ok(replica) => {
                    let replica = Arc::new(replica);
                    cluster.shared().replicas.insert(id, replica.clone());
                    let reason = replica.stopped().await;
                    format!("member {id} stopped: {reason}")
                }
            };
            let mut shared = cluster.shared();
            if shared.up.get(&id) == Some(&incarnation) {
                shared.failures.push(reason);
                shared.replicas.remove(&id);
            }
        });
    }

    /// Kills a member if it is running.
    pub(crate) fn kill(&self, id: MemberId, crash_kind: Crash) {
        if self.shared().up.remove(&id).is_none() {
            return;
        }
        let replica = self.shared().replicas.remove(&id);
        self.world.kill(id, crash_kind);
        drop(replica);
    }

    /// Shuts a member down gracefully if it is running. Clients lose access immediately.
    pub(crate) async fn shut_down(&self, id: MemberId) {
        let replica = {
            let mut shared = self.shared();
            let Some(replica) = shared.replicas.remove(&id) else { return };
            // Keep the member marked as running, so that it is not restarted during the shutdown.
            shared.up.insert(id, SHUTTING_DOWN);
            replica
        };
        SimRuntime::spawn_as(Tag::member(id), async move { replica.shutdown().await }).await.ok();
        if self.shared().up.get(&id) == Some(&SHUTTING_DOWN) {
            self.kill(id, Crash::Process);
        }
    }

    /// Transfers leadership if `from` is the leader.
    pub(crate) fn transfer(&self, from: MemberId, to: MemberId) {
        if let Some(replica) = self.replica(from) {
            // A failed transfer is acceptable: it leads to an election.
            SimRuntime::spawn_as(Tag::member(from), async move { replica.transfer_leader(to).await.ok() });
        }
    }

    pub(crate) fn handle(&self, id: MemberId) -> Option<StoreHandle> {
        self.replica(id).map(|replica| replica.handle())
    }

    /// Returns the members that accept client requests.
    pub(crate) fn ready(&self) -> Vec<MemberId> {
        self.shared().replicas.keys().copied().collect()
    }

    /// Returns the reasons for unexpected stops, and all task panics.
    pub(crate) fn failures(&self) -> Vec<String> {
        [self.shared().failures.clone(), self.world.panics()].concat()
    }

    /// Removes and returns the failure of a member that was expected to stop.
    pub(crate) fn take_failure(&self, id: MemberId) -> Option<String> {
        let (mut shared, subject) = (self.shared(), format!("member {id} "));
        let at = shared.failures.iter().position(|reason| reason.starts_with(&subject))?;
        Some(shared.failures.remove(at))
    }

    /// Excludes a member from state comparison.
    pub(crate) fn mark_diverged(&self, id: MemberId) {
        self.shared().diverged = Some(id);
    }

    pub(crate) fn is_diverged(&self, id: MemberId) -> bool {
        self.shared().diverged == Some(id)
    }

    /// Runs `work` as a task of member `id`, like a request handler. Returns `None` if the member is down or
    /// is killed in the meantime.
    pub(crate) async fn on<T, F>(&self, id: MemberId, work: impl FnOnce(StoreHandle) -> F) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let handle = self.handle(id)?;
        SimRuntime::spawn_as(Tag::member(id), work(handle)).await.ok()
    }

    /// Like [`Cluster::on`], but with the member's administrative interface.
    pub(crate) async fn operate<T, F>(
        &self,
        id: MemberId,
        work: impl FnOnce(Arc<dyn Operations>) -> F,
    ) -> Option<T>
    where
        F: Future<Output = T> + Send + 'static,
        T: Send + 'static,
    {
        let operations = self.replica(id)?.operations();
        SimRuntime::spawn_as(Tag::member(id), work(operations)).await.ok()
    }

    pub(crate) async fn sleep(&self, duration: Duration) {
        self.world.sleep(duration).await;
    }

    fn replica(&self, id: MemberId) -> Option<Arc<Replica<SimEnv>>> {
        self.shared().replicas.get(&id).cloned()
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }
}
