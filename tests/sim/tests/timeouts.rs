//! Timeouts follow slow disks, long distances and thin links by themselves, and members that disagree on the election
//! timeout never hold the leader lease at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Bottleneck, Crash, DiskConfig, NetConfig, SimEnv, World, WorldConfig};
use store_api::{Command, MemberId, Op, StoreHandle, StoreLeaseId, StoreStatus, Txn, WriteContext};
use store_raft::{Replica, ReplicaConfig, TimeoutOverride};
use tokio::sync::oneshot;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WAIT: Duration = Duration::from_secs(1);

/// One run of a member.
struct Run {
    starting: oneshot::Receiver<Arc<Replica<SimEnv>>>,
    replica: Option<Arc<Replica<SimEnv>>>,
    store: Option<StoreHandle>,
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
        drop(self.world.start(id, move |env| async move {
            let replica = Arc::new(Replica::start(env, config).await.expect("the replica starts"));
            started.send(replica.clone()).ok();
            replica.stopped().await;
        }));
        self.runs.insert(id, Run { starting, replica: None, store: None });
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

    fn status(&self, id: MemberId) -> StoreStatus {
        self.runs[&id].store.as_ref().expect("the member has started").status()
    }

    /// Checks that at most one member holds the leader lease.
    fn poll(&mut self) {
        for id in self.world.members() {
            let run = self.runs.get_mut(&id).expect("every member was started");
            if let Ok(replica) = run.starting.try_recv() {
                run.store = Some(replica.handle());
                run.replica = Some(replica);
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
                Some(store) => store.propose(command, WriteContext::default(), 5 * WAIT).await.is_ok(),
                None => false,
            }
        };
        let done = self.world.start(through, move |_: SimEnv| work);
        async move { done.await.unwrap_or(false) }
    }
}

fn put(value_bytes: usize) -> Command {
    let put = Op::Put { key: Bytes::from("key"), value: vec![7; value_bytes].into(), lease: StoreLeaseId(0) };
    Command::Txn(Txn { success: vec![put], ..Txn::default() })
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

/// Forms a cluster with default settings, keeps its leader under load, restarts it, and fails over within `outage`.
async fn serve_by_default(world: World, outage: Duration) {
    let mut cluster = Cluster::new(&world, &[]);
    cluster.next_holder(None).await;
    cluster.observe(10 * WAIT).await;
    world.members().into_iter().for_each(|id| cluster.restart(id, Crash::Power));
    let leader = cluster.next_holder(None).await;
    cluster.observe(10 * WAIT).await;
    for round in 0..20 {
        let written = cluster.propose(MemberId(1 + round % 3), put(0));
        assert_eq!(cluster.observe(WAIT).await, BTreeSet::from([Some(leader)]), "the lease lapsed");
        assert!(written.await, "write {round} failed");
    }
    let (survivor, killed_at) = (cluster.others(leader)[0], world.now());
    world.net().partition(&[leader], &cluster.others(leader));
    while !cluster.propose(survivor, put(0)).await {}
    assert!(world.now() - killed_at < outage, "writes resumed after {:?}", world.now() - killed_at);
}

#[test]
fn default_settings_work_on_slow_disks_and_between_distant_members() {
    for (sync, round_trip, outage) in
        [(1, 1, 2100), (100, 1, 2500), (300, 1, 3500), (1000, 1, 9000), (1, 250, 2300), (1, 500, 4500)]
    {
        let [sync, delay, outage] = [sync, round_trip / 2, outage].map(Duration::from_millis);
        let net = NetConfig {
            delay: (delay, delay + POLL_INTERVAL / 5),
            late_one_in: 0,
            lost_one_in: 0,
            ..NetConfig::default()
        };
        let disk = DiskConfig { sync: (sync, sync), stall_one_in: u64::MAX, ..DiskConfig::default() };
        let config = WorldConfig { net, disk, ..WorldConfig::new(round_trip) };
        assert!(env::passes(config, move |world| serve_by_default(world, outage)), "{sync:?}, {delay:?}");
    }
}

/// A leader whose disk hangs is replaced, although its heartbeats need no disk.
async fn hang_the_leaders_disk(world: World) {
    let mut cluster = Cluster::new(&world, &[]);
    let leader = cluster.next_holder(None).await;
    cluster.observe(WAIT).await;
    let hung = Duration::from_secs(3600);
    world.disk(leader).set_config(DiskConfig { sync: (hung, hung), ..DiskConfig::default() });
    let (follower, mut longest) = (cluster.others(leader)[0], Duration::ZERO);
    while cluster.holder().is_none_or(|holder| holder == leader) {
        let started = world.now();
        assert!(cluster.propose(follower, Command::Txn(Txn::default())).await);
        longest = longest.max(world.now() - started);
    }
    assert!(longest < 2 * WAIT + WAIT / 5, "{longest:?}");
}

#[test]
fn leader_with_a_hung_disk_is_replaced() {
    let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
    assert!(env::passes(WorldConfig { net, ..WorldConfig::new(1) }, hang_the_leaders_disk));
}

/// Runs `scenario` with the leader of a new cluster, on a network that loses nothing.
fn with_leader<F>(scenario: impl FnOnce(Cluster, MemberId) -> F + Send + 'static)
where
    F: Future<Output = ()> + Send + 'static,
{
    let net = NetConfig { lost_one_in: 0, ..NetConfig::default() };
    assert!(env::passes(WorldConfig { net, ..WorldConfig::new(1) }, |world| async move {
        let mut cluster = Cluster::new(&world, &[]);
        let leader = cluster.next_holder(None).await;
        cluster.observe(2 * WAIT).await;
        scenario(cluster, leader).await;
    }));
}

#[test]
fn slow_transfer_keeps_the_leader_and_is_reported_everywhere_until_it_ends() {
    with_leader(async |mut cluster, leader| {
        // The two copies need ten seconds at 1 Mbit/s.
        cluster.world.net().limit(Bottleneck::Uplink(leader), 125_000);
        let before = cluster.status(leader).last_log;
        let written = cluster.propose(leader, put(600_000));
        for (seconds, is_stalled) in [(4, false), (3, true), (7, false)] {
            assert_eq!(cluster.observe(seconds * WAIT).await, BTreeSet::from([Some(leader)]));
            for stall in cluster.stores().map(|store| store.status().write_stall) {
                assert_eq!(stall.is_some(), is_stalled, "{stall:?}");
                assert!(
                    stall
                        .is_none_or(|stall| stall.contains(&format!("link from master-{leader} to master-")))
                );
            }
        }
        assert!(!written.await, "the client has given up");
        assert_eq!(cluster.status(leader).applied.0, before.0 + 1);
    });
}

#[test]
fn repeated_proposal_is_appended_once() {
    with_leader(async |mut cluster, leader| {
        let (follower, before) = (cluster.others(leader)[0], cluster.status(leader).last_log);
        cluster.world.net().hold(leader, follower);
        let written = cluster.propose(follower, put(0));
        cluster.observe(4 * WAIT).await;
        cluster.world.net().release(leader, follower);
        assert!(written.await);
        assert_eq!(cluster.status(leader).last_log.0, before.0 + 1);
    });
}

#[test]
fn only_the_follower_behind_a_thin_link_is_stalled() {
    with_leader(async |mut cluster, leader| {
        let [thin, other] = cluster.others(leader)[..] else { panic!("there are two followers") };
        cluster.world.net().limit(Bottleneck::Downlink(thin), 20_000);
        assert!(cluster.propose(other, put(300_000)).await);
        for _ in 0..2 {
            assert!(!cluster.propose(thin, put(0)).await && cluster.propose(other, put(0)).await);
        }
        assert_eq!(
            [leader, other, thin].map(|id| cluster.status(id).write_stall.is_some()),
            [false, false, true]
        );
        cluster.observe(10 * WAIT).await;
        assert!(cluster.propose(thin, put(0)).await && cluster.status(thin).write_stall.is_none());
    });
}

#[test]
fn store_lease_is_renewed_although_its_leader_has_frozen() {
    with_leader(async |cluster, leader| {
        let (follower, id) = (cluster.others(leader)[0], StoreLeaseId(1));
        assert!(cluster.propose(follower, Command::LeaseGrant { id, ttl_seconds: 2 }).await);
        cluster.world.pause(leader);
        let replica = cluster.runs[&follower].replica.clone().expect("the member has started");
        let renewal = cluster
            .world
            .start(follower, move |_| async move { replica.operations().keep_alive(id, 7 * WAIT).await });
        assert_eq!(renewal.await.ok(), Some(Ok(2)));
    });
}

#[test]
fn new_leader_does_not_send_what_its_follower_has() {
    with_leader(async |cluster, leader| {
        for _ in 0..20 {
            assert!(cluster.propose(leader, put(50_000)).await);
        }
        cluster.world.sleep(WAIT).await;
        let (net, followers) = (cluster.world.net(), cluster.others(leader));
        followers.iter().for_each(|id| net.limit(Bottleneck::Uplink(*id), 20_000));
        net.partition(&[leader], &followers);
        assert!(cluster.propose(followers[0], put(0)).await);
    });
}
