//! One run: a cluster under load and trouble, then peace, then a look at everything that was said.

use std::fmt::{self, Display, Formatter};
use std::str::FromStr;
use std::time::Duration;

use checker::History;
use store_api::{Consistency, MemberId, Revision};
use store_log::LogConfig;
use store_mvcc::ArchiveConfig;
use store_raft::{ReplicaConfig, Retention, SnapshotConfig, Timings};

use crate::cluster::Cluster;
use crate::env::{self, Honesty, SimRng, World, WorldConfig, record};
use crate::nemesis::{self, Faults};
use crate::operator::Operator;
use crate::recorder::Recorder;
use crate::verdict::{SeedReport, judge};
use crate::watchers::Watcher;
use crate::workload::{self, Client};
use crate::{SeedOptions, astray, leases, observer};

/// How many clients write and read.
const CLIENTS: u64 = 6;
/// How long after the trouble everybody has to agree.
pub(crate) const PEACE_MAX: Duration = Duration::from_secs(30);

/// A fault built into the world, which the verdict must not overlook.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// Disks report a sync as done before it is: writes are acknowledged that no disk has.
    AcknowledgeBeforeSync,
    /// A power cut empties a disk, and its member votes on under its old id: it has forgotten whom it voted
    /// for and what it acknowledged.
    ForgetInPowerCuts,
}

impl Display for Mutant {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Mutant::AcknowledgeBeforeSync => "early-sync",
            Mutant::ForgetInPowerCuts => "empty-disk",
        })
    }
}

impl FromStr for Mutant {
    type Err = String;

    fn from_str(name: &str) -> Result<Mutant, String> {
        let mut all = [Mutant::AcknowledgeBeforeSync, Mutant::ForgetInPowerCuts].into_iter();
        let found = all.find(|mutant| mutant.to_string() == name);
        found.ok_or_else(|| "the faults are early-sync and empty-disk".to_owned())
    }
}

/// What a run leaves behind for the verdict.
pub(crate) struct Remains {
    pub(crate) history: History,
    pub(crate) faults: Faults,
    /// Why the members did not agree in the end.
    pub(crate) discord: Option<String>,
    /// Why members stopped or did not start though nobody killed them.
    pub(crate) failures: Vec<String>,
}

/// Runs one seed on this thread. A run on a thread of its own depends on nothing but the seed and the
/// options; see [`crate::run_seed`].
pub(crate) fn run(seed: u64, options: &SeedOptions) -> SeedReport {
    let mut config = WorldConfig::new(seed);
    config.trace_lines_max = options.trace_lines_max;
    config.time_max = options.trouble + PEACE_MAX * 6;
    config.disk.honesty = match options.mutant {
        None => Honesty::Honest,
        Some(Mutant::AcknowledgeBeforeSync) => Honesty::AcknowledgesBefore(Duration::from_millis(50)),
        Some(Mutant::ForgetInPowerCuts) => Honesty::ForgetsInPowerCuts,
    };
    let trouble = options.trouble;
    judge(seed, env::run(config, |world| live(world, trouble)))
}

async fn live(world: World, trouble: Duration) -> Remains {
    let mut shape_rng = world.rng("shape");
    let shape = Shape::draw(&mut shape_rng);
    let recorder = Recorder::new(world.clone());
    let operator = Operator::draw(&world, trouble);
    let (clock, releases) = (world.clone(), operator.clone());
    let cluster = Cluster::new(world.clone(), move |config| match &releases {
        Some(operator) => operator.release(shape.apply(config), clock.now()),
        None => shape.apply(config),
    });
    for id in cluster.members() {
        cluster.start(id);
    }
    world.spawn(observer::observe(cluster.clone(), recorder.clone()));
    let watchers = Watcher::crowd(shape.forgets);
    for watcher in &watchers {
        world.spawn(watcher.clone().run(cluster.clone()));
    }
    let seen = {
        let watchers = watchers.clone();
        // What the record has; only that may be compacted.
        move || {
            watchers.iter().filter(|w| w.is_of_everything()).map(Watcher::cursor).max().unwrap_or_default()
        }
    };
    world.spawn(workload::compact(cluster.clone(), seen, trouble));
    let leases = world.spawn(leases::run(cluster.clone(), recorder.clone(), trouble));
    let clients: Vec<_> = (1..=CLIENTS)
        .map(|id| world.spawn(Client::new(id, cluster.clone(), recorder.clone()).run(trouble)))
        .collect();
    let operator = operator.map(|operator| world.spawn(operator.run(cluster.clone())));
    let mut faults = nemesis::run(cluster.clone(), trouble).await;
    for client in clients {
        client.await.ok();
    }
    leases.await.ok();
    let changes = match operator {
        Some(operator) => operator.await.unwrap_or_else(|killed| Err(killed.to_string())),
        None => Ok(0),
    };
    let end = match changes {
        Ok(changes) => {
            faults.changes = changes;
            peace(&cluster, &recorder, &watchers, shape, &mut faults).await
        }
        Err(why) => Err(format!("{why}\n{}", state(&cluster))),
    };
    let mut history = recorder.history().clone();
    history.final_revision = end.as_ref().ok().map(|revision| revision.0);
    for watcher in &watchers {
        let mut logs = watcher.logs();
        if end.is_err() {
            logs.iter_mut().for_each(|log| log.complete = false);
        }
        history.watches.extend(logs);
    }
    Remains { history, faults, discord: end.err(), failures: cluster.failures() }
}

/// When the trouble is over, all agree. What takes its time and is easily disturbed comes then, if the seed has it.
async fn peace(
    cluster: &Cluster,
    recorder: &Recorder,
    watchers: &[Watcher],
    shape: Shape,
    faults: &mut Faults,
) -> Result<Revision, String> {
    let revision = agree(cluster, recorder, watchers, 900).await?;
    if !shape.forgets && !shape.strays {
        return Ok(revision);
    }
    if shape.strays {
        faults.quarantines += u64::from(astray::run(cluster).await?);
    }
    if shape.forgets {
        forget(cluster, revision).await?;
    }
    agree(cluster, recorder, watchers, 10_000).await
}

/// Waits until nobody has a revision any more that nobody asked to forget.
async fn forget(cluster: &Cluster, revision: Revision) -> Result<(), String> {
    let until = cluster.world().now() + PEACE_MAX;
    let has_forgotten =
        |id: MemberId| cluster.handle(id).is_some_and(|store| store.status().compacted >= revision);
    while !cluster.members().into_iter().all(has_forgotten) {
        if cluster.world().now() > until {
            return Err(format!("revision {revision} is there after {PEACE_MAX:?}\n{}", state(cluster)));
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
    record(format_args!("revision {revision} is forgotten"));
    Ok(())
}

/// Every member comes up, takes a write from a client of its own, whose number is beyond `clients`, and arrives where
/// the others are.
async fn agree(
    cluster: &Cluster,
    recorder: &Recorder,
    watchers: &[Watcher],
    clients: u64,
) -> Result<Revision, String> {
    let world = cluster.world().clone();
    let until = world.now() + PEACE_MAX;
    for id in cluster.members() {
        cluster.start(id);
        let mut client = Client::new(clients + id.0, cluster.clone(), recorder.clone());
        while !client.put_on(id).await {
            if world.now() > until {
                return Err(format!(
                    "member {id} takes no writes {PEACE_MAX:?} after the trouble\n{}",
                    state(cluster)
                ));
            }
            cluster.sleep(Duration::from_millis(100)).await;
        }
    }
    loop {
        if let Some(revision) = agreed(cluster, watchers).await {
            return Ok(revision);
        }
        if world.now() > until {
            let cursors: Vec<u64> = watchers.iter().map(|watcher| watcher.cursor().0).collect();
            return Err(format!(
                "the members do not agree {PEACE_MAX:?} after the trouble; watches are at {cursors:?}\n{}",
                state(cluster)
            ));
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
}

async fn agreed(cluster: &Cluster, watchers: &[Watcher]) -> Option<Revision> {
    let barrier = |store: store_api::StoreHandle| async move {
        store.barrier(Consistency::Linearizable, Duration::from_secs(2)).await
    };
    let members = cluster.members();
    let revision = cluster.on(*members.first()?, barrier).await?.ok()?;
    let states: Option<Vec<_>> = members
        .into_iter()
        .map(|id| cluster.handle(id).map(|store| store.status()))
        .map(|status| status.map(|status| (status.revision, status.applied)))
        .collect();
    let states = states?;
    let equal = states.iter().all(|state| *state == states[0]) && states[0].0 == revision;
    let delivered = watchers.iter().all(|watcher| watcher.cursor() >= revision);
    (equal && delivered).then_some(revision)
}

/// What the members say about themselves, for people.
fn state(cluster: &Cluster) -> String {
    let of = |id: MemberId| match cluster.handle(id) {
        Some(store) => format!("{:?}", store.status()),
        None => format!("member {id} is not up"),
    };
    cluster.members().into_iter().map(of).chain(cluster.failures()).collect::<Vec<_>>().join("\n")
}

/// What is kept where the store forgets by itself: long enough for a watcher that is quick, at however bad a time.
const RETENTION: Retention = Retention {
    min_age: Duration::from_millis(1500),
    max_age: Duration::from_secs(3),
    bytes: 500,
    bytes_hard: 1 << 30,
    revisions: 100,
};

/// The sizes of a run: small, so that segments are recycled and snapshots needed within seconds.
#[derive(Clone, Copy, Debug)]
struct Shape {
    segment_bytes: u64,
    log_entries: u64,
    entries_kept: u64,
    frame_bytes: usize,
    chunk_bytes: usize,
    resident_bytes: u64,
    block_bytes: u64,
    /// Old revisions are compacted without being asked to.
    forgets: bool,
    /// A member goes astray in the end.
    strays: bool,
}

impl Shape {
    fn draw(rng: &mut SimRng) -> Shape {
        let mut pick = |choices: &[u64]| choices[rng.below(choices.len() as u64) as usize];
        Shape {
            segment_bytes: pick(&[32 << 10, 64 << 10, 256 << 10]),
            log_entries: pick(&[15, 40, 150]),
            entries_kept: pick(&[0, 3, 20]),
            frame_bytes: pick(&[100, 1000, 10_000]) as usize,
            chunk_bytes: pick(&[300, 2000, 100_000]) as usize,
            resident_bytes: pick(&[0, 30, 300]),
            block_bytes: pick(&[10, 50, 300]),
            forgets: pick(&[0, 0, 1]) == 1,
            strays: pick(&[0, 0, 0, 1]) == 1,
        }
    }

    fn apply(self, config: ReplicaConfig) -> ReplicaConfig {
        ReplicaConfig {
            log: LogConfig {
                segment_bytes: self.segment_bytes,
                first_segment_bytes: self.segment_bytes,
                cache_bytes_max: 16 << 10,
                ..config.log
            },
            snapshots: SnapshotConfig {
                log_bytes: 64 << 10,
                log_entries: self.log_entries,
                entries_kept: self.entries_kept,
                frame_bytes: self.frame_bytes,
                chunk_bytes: self.chunk_bytes,
            },
            retention: self.forgets.then_some(RETENTION),
            archive: ArchiveConfig { resident_bytes: self.resident_bytes, block_bytes: self.block_bytes },
            archive_interval: Duration::from_millis(30),
            // What is lost on the way must be tried again within the run.
            timings: Timings { install_timeout: Duration::from_secs(3), ..config.timings },
            ..config
        }
    }
}
