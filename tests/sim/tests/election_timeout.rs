//! Raises and lowers the election timeout during crashes and partitions. At most one member may hold the
//! leader lease, no acknowledged write may be lost, and all members must reach the desired timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Crash, SimEnv, World, WorldConfig};
use store_api::{
    Command, Consistency, KeyRange, MemberId, Op, Range, StoreHandle, StoreLeaseId, Txn, WriteContext,
    election_timeout,
};
use store_raft::{Replica, ReplicaConfig};
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const FAULT_DURATION: Duration = Duration::from_secs(15);
const WAIT: Duration = Duration::from_secs(1);
/// Timeout of the final read. A message that was in flight to a crashed member is retried only after two
/// seconds.
const LAST_READ: Duration = Duration::from_secs(3);

/// One incarnation of a member.
struct Run {
    starting: oneshot::Receiver<StoreHandle>,
    store: Option<StoreHandle>,
    /// Signals that the member has shut down and should be restarted.
    stopped: oneshot::Receiver<()>,
}

struct Cluster {
    world: World,
    runs: BTreeMap<MemberId, Run>,
}

impl Cluster {
    fn start(&mut self, id: MemberId) {
        let members = self.world.members().into_iter().map(|id| self.world.member(id)).collect();
        let config = ReplicaConfig::new("simulated", self.world.member(id), members);
        let (started, starting) = oneshot::channel();
        let (shut_down, stopped) = oneshot::channel();
        drop(self.world.start(id, move |env| async move {
            let replica = Replica::start(env, config).await.expect("the replica starts");
            started.send(replica.handle()).ok();
            replica.restart_requested().await;
            replica.shutdown().await;
            shut_down.send(()).ok();
        }));
        self.runs.insert(id, Run { starting, store: None, stopped });
    }

    fn restart(&mut self, id: MemberId, crash_kind: Crash) {
        // Ignore the state of a killed member.
        drop(self.runs.remove(&id));
        self.world.kill(id, crash_kind);
        self.start(id);
    }

    fn stores(&self) -> impl Iterator<Item = &StoreHandle> {
        self.runs.values().filter_map(|run| run.store.as_ref())
    }

    /// Restarts members that asked for it, and checks that at most one holds the leader lease.
    fn poll(&mut self) {
        for id in self.world.members() {
            let run = self.runs.get_mut(&id).expect("every member was started");
            if let Ok(store) = run.starting.try_recv() {
                run.store = Some(store);
            }
            if run.stopped.try_recv().is_ok() {
                self.restart(id, Crash::Process);
            }
        }
        let leases = self.stores().filter_map(|store| store.leader_lease());
        let holders: Vec<MemberId> =
            leases.filter(|lease| lease.is_self).map(|lease| lease.holder.id).collect();
        assert!(holders.len() < 2, "{holders:?} hold the leader lease at {:?}", self.world.now());
    }

    /// Proposes a command through a member and returns whether it was acknowledged.
    fn propose(&self, through: MemberId, command: Command) -> impl Future<Output = bool> + use<> {
        let store = self.runs[&through].store.clone();
        let work = async move {
            match store {
                Some(store) => store.propose(command, WriteContext::default(), WAIT).await.is_ok(),
                None => false,
            }
        };
        let done = self.world.start(through, move |_: SimEnv| work);
        async move { done.await.unwrap_or(false) }
    }
}

async fn change(world: World) {
    let mut rng = world.rng("profile");
    let mut cluster = Cluster { world: world.clone(), runs: BTreeMap::new() };
    world.members().into_iter().for_each(|id| cluster.start(id));
    let mut writes = Vec::new();
    for (expected, desired) in [(0, 700), (1, election_timeout::DEFAULT_MILLIS)] {
        let faults_end = world.now() + FAULT_DURATION;
        let mut next_fault = world.now() + WAIT;
        for poll in 0_u64.. {
            cluster.poll();
            let any = MemberId(1 + rng.below(3));
            if poll.is_multiple_of(20) {
                let key = Bytes::from(writes.len().to_string());
                let put = Op::Put { key, value: Bytes::new(), lease: StoreLeaseId(0) };
                let txn = Txn { success: vec![put], ..Txn::default() };
                writes.push(cluster.propose(any, Command::Txn(txn)));
            }
            if poll.is_multiple_of(200) {
                // Rejected once the setting has been changed.
                let (name, value) =
                    (election_timeout::DESIRED_SETTING.to_owned(), election_timeout::encode(desired));
                drop(cluster.propose(any, Command::Set { name, expected, value }));
            }
            if world.now() >= next_fault {
                world.net().heal();
                next_fault = world.now() + rng.duration(WAIT, 4 * WAIT);
                let others: Vec<MemberId> = world.members().into_iter().filter(|id| *id != any).collect();
                match rng.below(3) {
                    _ if next_fault > faults_end => {}
                    0 => cluster.restart(any, Crash::Power),
                    1 => world.net().partition(&[any], &others),
                    _ => {}
                }
            }
            let has_desired = |store: &StoreHandle| store.status().election_millis == desired;
            if world.now() > faults_end && cluster.stores().filter(|store| has_desired(store)).count() == 3 {
                break;
            }
            world.sleep(POLL_INTERVAL).await;
        }
    }
    let mut acknowledged = Vec::new();
    for write in writes {
        acknowledged.push(write.await);
    }
    let store = cluster.stores().next().cloned().expect("all members are running");
    let read = world.start(MemberId(1), move |_: SimEnv| async move {
        store.range(&Range::now(KeyRange::all()), Consistency::Linearizable, LAST_READ).await
    });
    let read = read.await.expect("the task is not killed").expect("a read");
    let kept: BTreeSet<Bytes> = read.kvs.iter().map(|kv| kv.key.clone()).collect();
    for (number, _) in acknowledged.iter().enumerate().filter(|(_, acknowledged)| **acknowledged) {
        assert!(kept.contains(number.to_string().as_bytes()), "write {number} was lost");
    }
}

#[test]
fn election_timeout_change_keeps_leader_lease_exclusive() {
    for seed in 1..=2 {
        assert!(env::passes(WorldConfig::new(seed), change), "seed {seed}");
    }
}
