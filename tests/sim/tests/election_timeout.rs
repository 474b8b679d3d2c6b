//! Raises and lowers the election timeout during crashes and partitions. At most one member may hold the
//! leader lease, no acknowledged write may be lost, and all members must reach the desired timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Crash, NetConfig, SimEnv, World, WorldConfig};
use store_api::{
    Command, Consistency, KeyRange, MemberId, Op, Range, StoreHandle, StoreLeaseId, Txn, WriteContext,
    election_timeout,
};
use store_raft::{Replica, ReplicaConfig, TimeoutOverride};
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
    /// The overriding election timeout in milliseconds with which a member starts next.
    overrides: BTreeMap<MemberId, u32>,
}

impl Cluster {
    /// Starts all members, the first ones with `overrides`.
    fn new(world: &World, overrides: &[u32]) -> Cluster {
        let overrides = world.members().into_iter().zip(overrides.iter().copied()).collect();
        let mut cluster = Cluster { world: world.clone(), runs: BTreeMap::new(), overrides };
        world.members().into_iter().for_each(|id| cluster.start(id));
        cluster
    }

    fn holder(&self) -> Option<MemberId> {
        let mut leases = self.stores().filter_map(|store| store.leader_lease());
        leases.find(|lease| lease.is_self).map(|lease| lease.holder.id)
    }

    /// Polls for `duration`, and returns the holders of the leader lease that were seen.
    async fn observe(&mut self, duration: Duration) -> BTreeSet<Option<MemberId>> {
        let (end, mut holders) = (self.world.now() + duration, BTreeSet::new());
        while self.world.now() < end {
            self.poll();
            holders.insert(self.holder());
            self.world.sleep(POLL_INTERVAL).await;
        }
        holders
    }

    /// Polls until a member other than `except` holds the leader lease.
    async fn next_holder(&mut self, except: Option<MemberId>) -> MemberId {
        loop {
            self.observe(POLL_INTERVAL).await;
            if let Some(holder) = self.holder().filter(|holder| Some(*holder) != except) {
                return holder;
            }
        }
    }

    fn others(&self, id: MemberId) -> Vec<MemberId> {
        self.world.members().into_iter().filter(|other| *other != id).collect()
    }

    fn start(&mut self, id: MemberId) {
        let members = self.world.members().into_iter().map(|id| self.world.member(id)).collect();
        let mut config = ReplicaConfig::new("simulated", self.world.member(id), members);
        config.timeout_override =
            TimeoutOverride::from_millis(self.overrides.get(&id).copied(), None).expect("a valid timeout");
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
    let mut cluster = Cluster::new(&world, &[]);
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

/// Isolates a leader with a long lease from followers that have, or restart with, a much shorter timeout.
async fn disagree(world: World) {
    let mut cluster = Cluster::new(&world, &[6000; 3]);
    for restart_after_partition in [false, true] {
        let leader = cluster.next_holder(None).await;
        let followers = cluster.others(leader);
        cluster.overrides = BTreeMap::from([(followers[0], 200)]);
        if !restart_after_partition {
            for id in &followers {
                cluster.restart(*id, Crash::Power);
            }
            assert_eq!(cluster.observe(10 * WAIT).await, BTreeSet::from([Some(leader)]));
        }
        world.net().partition(&[leader], &followers);
        if restart_after_partition {
            for id in &followers {
                cluster.restart(*id, Crash::Power);
            }
        }
        cluster.next_holder(Some(leader)).await;
        world.net().heal();
        for id in world.members() {
            cluster.overrides.insert(id, 6000);
            cluster.restart(id, Crash::Process);
        }
        cluster.next_holder(None).await;
        cluster.observe(2 * WAIT).await;
    }
}

#[test]
fn members_with_different_timeouts_keep_leader_lease_exclusive() {
    for seed in 1..=2 {
        let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
        assert!(env::passes(WorldConfig { net, ..WorldConfig::new(seed) }, disagree), "seed {seed}");
    }
}

/// Starts a cluster whose default timeout is too short for its network, and rescues it with an override.
async fn far_apart(world: World) {
    let mut cluster = Cluster::new(&world, &[]);
    assert_eq!(cluster.observe(5 * WAIT).await, BTreeSet::from([None]));
    for id in world.members() {
        cluster.overrides.insert(id, 1500);
        cluster.restart(id, Crash::Process);
    }
    let mut lost = None;
    for _ in 0..2 {
        let leader = cluster.next_holder(lost).await;
        cluster.observe(2 * WAIT).await;
        assert_eq!(cluster.observe(5 * WAIT).await, BTreeSet::from([Some(leader)]));
        for id in world.members().into_iter().filter(|id| Some(*id) != lost) {
            let put = Op::Put { key: Bytes::from("key"), value: Bytes::new(), lease: StoreLeaseId(0) };
            let txn = Txn { success: vec![put], ..Txn::default() };
            assert!(cluster.propose(id, Command::Txn(txn)).await, "a write through member {id}");
        }
        world.net().partition(&[leader], &cluster.others(leader));
        lost = Some(leader);
    }
}

#[test]
fn override_needs_no_quorum_and_tolerates_a_failure_at_250_ms_round_trip_time() {
    let delay = (Duration::from_millis(124), Duration::from_millis(126));
    for seed in 1..=2 {
        let net = NetConfig { delay, late_max: delay.1, lost_one_in: 0, ..NetConfig::default() };
        assert!(env::passes(WorldConfig { net, ..WorldConfig::new(seed) }, far_apart), "seed {seed}");
    }
}
