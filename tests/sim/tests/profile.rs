//! The election time is changed, up and back, while members crash and are cut off: no two hold the leader lease
//! at a time, nothing acknowledged is lost, and all come to run what is wanted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use sim::env::{self, Death, SimEnv, World, WorldConfig};
use store_api::{
    Command, Consistency, KeyRange, MemberId, Op, Range, StoreHandle, StoreLeaseId, Txn, WriteContext,
    election_timeout,
};
use store_raft::{Replica, ReplicaConfig};
use tokio::sync::oneshot;

const LOOK: Duration = Duration::from_millis(5);
const TROUBLE: Duration = Duration::from_secs(15);
const WAIT: Duration = Duration::from_secs(1);
/// A message that was under way to a member when it died is sent again to its successor after two seconds.
const LAST_READ: Duration = Duration::from_secs(3);

/// One run of a member, from its start on.
struct Run {
    starting: oneshot::Receiver<StoreHandle>,
    store: Option<StoreHandle>,
    /// It has shut down, to be started again.
    over: oneshot::Receiver<()>,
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
        let (shut_down, over) = oneshot::channel();
        drop(self.world.start(id, move |env| async move {
            let replica = Replica::start(env, config).await.expect("the replica starts");
            started.send(replica.handle()).ok();
            replica.restart_requested().await;
            replica.shutdown().await;
            shut_down.send(()).ok();
        }));
        self.runs.insert(id, Run { starting, store: None, over });
    }

    fn restart(&mut self, id: MemberId, death: Death) {
        // What a dead member says does not count.
        drop(self.runs.remove(&id));
        self.world.kill(id, death);
        self.start(id);
    }

    fn stores(&self) -> impl Iterator<Item = &StoreHandle> {
        self.runs.values().filter_map(|run| run.store.as_ref())
    }

    /// Starts again who wants that, and sees who holds the leader lease.
    fn look(&mut self) {
        for id in self.world.members() {
            let run = self.runs.get_mut(&id).expect("every member was started");
            if let Ok(store) = run.starting.try_recv() {
                run.store = Some(store);
            }
            if run.over.try_recv().is_ok() {
                self.restart(id, Death::Process);
            }
        }
        let leases = self.stores().filter_map(|store| store.leader_lease());
        let holders: Vec<MemberId> =
            leases.filter(|lease| lease.is_self).map(|lease| lease.holder.id).collect();
        assert!(holders.len() < 2, "{holders:?} hold the leader lease at {:?}", self.world.now());
    }

    /// Proposes a command through a member; whether it was acknowledged.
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
    for (expected, wanted) in [(0, 700), (1, election_timeout::DEFAULT_MILLIS)] {
        let calm = world.now() + TROUBLE;
        let mut strike = world.now() + WAIT;
        for look in 0_u64.. {
            cluster.look();
            let any = MemberId(1 + rng.below(3));
            if look.is_multiple_of(20) {
                let key = Bytes::from(writes.len().to_string());
                let put = Op::Put { key, value: Bytes::new(), lease: StoreLeaseId(0) };
                let txn = Txn { success: vec![put], ..Txn::default() };
                writes.push(cluster.propose(any, Command::Txn(txn)));
            }
            if look.is_multiple_of(200) {
                // Refused once it is set.
                let (name, value) = (election_timeout::DESIRED_SETTING.to_owned(), election_timeout::encode(wanted));
                drop(cluster.propose(any, Command::Set { name, expected, value }));
            }
            if world.now() >= strike {
                world.net().heal();
                strike = world.now() + rng.duration(WAIT, 4 * WAIT);
                let others: Vec<MemberId> = world.members().into_iter().filter(|id| *id != any).collect();
                match rng.below(3) {
                    _ if strike > calm => {}
                    0 => cluster.restart(any, Death::Power),
                    1 => world.net().partition(&[any], &others),
                    _ => {}
                }
            }
            let runs_it = |store: &StoreHandle| store.status().election_millis == wanted;
            if world.now() > calm && cluster.stores().filter(|store| runs_it(store)).count() == 3 {
                break;
            }
            world.sleep(LOOK).await;
        }
    }
    let mut acknowledged = Vec::new();
    for write in writes {
        acknowledged.push(write.await);
    }
    let store = cluster.stores().next().cloned().expect("all run");
    let read = world.start(MemberId(1), move |_: SimEnv| async move {
        store.range(&Range::now(KeyRange::all()), Consistency::Linearizable, LAST_READ).await
    });
    let read = read.await.expect("it runs").expect("a read");
    let kept: BTreeSet<Bytes> = read.kvs.iter().map(|kv| kv.key.clone()).collect();
    for (number, _) in acknowledged.iter().enumerate().filter(|(_, acknowledged)| **acknowledged) {
        assert!(kept.contains(number.to_string().as_bytes()), "write {number} was lost");
    }
}

#[test]
fn the_election_time_changes_and_the_leader_lease_stays_with_one() {
    for seed in 1..=2 {
        assert!(env::passes(WorldConfig::new(seed), change), "seed {seed}");
    }
}
