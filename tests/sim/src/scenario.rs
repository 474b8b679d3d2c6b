//! The main scenario: runs a cluster under load and injected faults, lets it recover, and checks the recorded
//! history.

use std::time::Duration;

use store_api::{Consistency, MemberId, Revision};
use store_log::LogConfig;
use store_mvcc::ArchiveConfig;
use store_raft::{ReplicaConfig, Retention, SnapshotConfig, Timings};

use crate::cluster::{CONVERGENCE_TIMEOUT, Cluster};
use crate::env::{self, Durability, SimRng, World, WorldConfig, record};
use crate::nemesis::{self, Faults};
use crate::operator::Operator;
use crate::options::{Mutant, SeedOptions};
use crate::recorder::Recorder;
use crate::verdict::{Observations, SeedReport, evaluate};
use crate::watchers::Watcher;
use crate::workload::{self, Client};
use crate::{divergence, leases, observer};

/// The number of read-write clients.
const CLIENTS: u64 = 6;

/// Runs one seed on this thread. Use [`crate::run_seed`] for a fresh thread, which determinism requires.
pub(crate) fn run(seed: u64, options: &SeedOptions) -> SeedReport {
    let mut config = WorldConfig::new(seed);
    config.trace_lines_max = options.trace_lines_max;
    config.time_max = options.fault_duration + CONVERGENCE_TIMEOUT * 6;
    config.disk.durability = match options.mutant {
        None => Durability::Durable,
        Some(Mutant::AcknowledgeBeforeSync) => Durability::AcknowledgesEarly(Duration::from_millis(50)),
        Some(Mutant::WipeOnPowerLoss) => Durability::WipedOnPowerLoss,
    };
    let fault_duration = options.fault_duration;
    evaluate(seed, env::run(config, |world| simulate(world, fault_duration)))
}

async fn simulate(world: World, fault_duration: Duration) -> Observations {
    let mut parameters_rng = world.rng("shape");
    let parameters = Parameters::draw(&mut parameters_rng);
    let recorder = Recorder::new(world.clone());
    let operator = Operator::draw(&world, fault_duration);
    let (clock, releases) = (world.clone(), operator.clone());
    let cluster = Cluster::new(world.clone(), move |config| match &releases {
        Some(operator) => operator.release(parameters.apply(config), clock.now()),
        None => parameters.apply(config),
    });
    for id in cluster.members() {
        cluster.start(id);
    }
    world.spawn(observer::observe(cluster.clone(), recorder.clone()));
    let watchers = Watcher::all(parameters.auto_compacts);
    for watcher in &watchers {
        world.spawn(watcher.clone().run(cluster.clone()));
    }
    let seen = {
        let watchers = watchers.clone();
        // Compact only revisions that a full watcher has recorded.
        move || {
            watchers.iter().filter(|w| w.records_everything()).map(Watcher::cursor).max().unwrap_or_default()
        }
    };
    world.spawn(workload::compact(cluster.clone(), seen, fault_duration));
    let leases = world.spawn(leases::run(cluster.clone(), recorder.clone(), fault_duration));
    let clients: Vec<_> = (1..=CLIENTS)
        .map(|id| world.spawn(Client::new(id, cluster.clone(), recorder.clone()).run(fault_duration)))
        .collect();
    let operator = operator.map(|operator| world.spawn(operator.run(cluster.clone())));
    let mut faults = nemesis::run(cluster.clone(), fault_duration).await;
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
            recover(&cluster, &recorder, &watchers, parameters, &mut faults).await
        }
        Err(reason) => Err(format!("{reason}\n{}", state(&cluster))),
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
    Observations { history, faults, convergence_error: end.err(), failures: cluster.failures() }
}

/// Runs the recovery phase: waits for convergence, then runs the slow checks that faults would disturb, if
/// the seed enables them.
async fn recover(
    cluster: &Cluster,
    recorder: &Recorder,
    watchers: &[Watcher],
    parameters: Parameters,
    faults: &mut Faults,
) -> Result<Revision, String> {
    if parameters.diverges {
        // The nemesis's last restarts may still be pending, and the divergence scenario counts every start.
        cluster.sleep(Duration::from_secs(3)).await;
    }
    let revision = converge(cluster, recorder, watchers, 900).await?;
    if !parameters.auto_compacts && !parameters.diverges {
        return Ok(revision);
    }
    if parameters.diverges {
        faults.quarantines += u64::from(divergence::run(cluster).await?);
    }
    if parameters.auto_compacts {
        wait_for_compaction(cluster, revision).await?;
    }
    converge(cluster, recorder, watchers, 10_000).await
}

/// Waits until every member has auto-compacted `revision`.
async fn wait_for_compaction(cluster: &Cluster, revision: Revision) -> Result<(), String> {
    let until = cluster.world().now() + CONVERGENCE_TIMEOUT;
    let has_compacted =
        |id: MemberId| cluster.handle(id).is_some_and(|store| store.status().compacted >= revision);
    while !cluster.members().into_iter().all(has_compacted) {
        if cluster.world().now() > until {
            return Err(format!(
                "revision {revision} was not compacted within {CONVERGENCE_TIMEOUT:?}\n{}",
                state(cluster)
            ));
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
    record(format_args!("revision {revision} was auto-compacted"));
    Ok(())
}

/// Starts every member, writes through each, and waits until all converge. The writers' client IDs start
/// after `clients`.
async fn converge(
    cluster: &Cluster,
    recorder: &Recorder,
    watchers: &[Watcher],
    clients: u64,
) -> Result<Revision, String> {
    let world = cluster.world().clone();
    let until = world.now() + CONVERGENCE_TIMEOUT;
    for id in cluster.members() {
        cluster.start(id);
        let mut client = Client::new(clients + id.0, cluster.clone(), recorder.clone());
        while !client.put_on(id).await {
            if world.now() > until {
                return Err(format!(
                    "member {id} accepts no writes {CONVERGENCE_TIMEOUT:?} after the last fault\n{}",
                    state(cluster)
                ));
            }
            cluster.sleep(Duration::from_millis(100)).await;
        }
    }
    loop {
        if let Some(revision) = converged_revision(cluster, watchers).await {
            return Ok(revision);
        }
        if world.now() > until {
            let cursors: Vec<u64> = watchers.iter().map(|watcher| watcher.cursor().0).collect();
            return Err(format!(
                "members have not converged {CONVERGENCE_TIMEOUT:?} after the last fault; \
                 watches are at {cursors:?}\n{}",
                state(cluster)
            ));
        }
        cluster.sleep(Duration::from_millis(100)).await;
    }
}

async fn converged_revision(cluster: &Cluster, watchers: &[Watcher]) -> Option<Revision> {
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

/// Formats the status of all members for a failure report.
fn state(cluster: &Cluster) -> String {
    let of = |id: MemberId| match cluster.handle(id) {
        Some(store) => format!("{:?}", store.status()),
        None => format!("member {id} is down"),
    };
    cluster.members().into_iter().map(of).chain(cluster.failures()).collect::<Vec<_>>().join("\n")
}

/// The auto-compaction policy for seeds that enable it. It retains enough for a fast watcher even under
/// faults.
const RETENTION: Retention = Retention {
    min_age: Duration::from_millis(1500),
    max_age: Duration::from_secs(3),
    bytes: 500,
    bytes_hard: 1 << 30,
    revisions: 100,
};

/// The randomized parameters of a run. Sizes are small, so that segments are recycled and snapshots are
/// needed within seconds.
#[derive(Clone, Copy, Debug)]
struct Parameters {
    segment_bytes: u64,
    log_entries: u64,
    entries_kept: u64,
    frame_bytes: usize,
    chunk_bytes: usize,
    resident_bytes: u64,
    block_bytes: u64,
    /// Whether auto-compaction is enabled.
    auto_compacts: bool,
    /// Whether the run ends with the divergence scenario.
    diverges: bool,
}

impl Parameters {
    fn draw(rng: &mut SimRng) -> Parameters {
        let mut pick = |choices: &[u64]| choices[rng.below(choices.len() as u64) as usize];
        Parameters {
            segment_bytes: pick(&[32 << 10, 64 << 10, 256 << 10]),
            log_entries: pick(&[15, 40, 150]),
            entries_kept: pick(&[0, 3, 20]),
            frame_bytes: pick(&[100, 1000, 10_000]) as usize,
            chunk_bytes: pick(&[300, 2000, 100_000]) as usize,
            resident_bytes: pick(&[0, 30, 300]),
            block_bytes: pick(&[10, 50, 300]),
            auto_compacts: pick(&[0, 0, 1]) == 1,
            diverges: pick(&[0, 0, 0, 1]) == 1,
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
            retention: self.auto_compacts.then_some(RETENTION),
            archive: ArchiveConfig { resident_bytes: self.resident_bytes, block_bytes: self.block_bytes },
            archive_interval: Duration::from_millis(30),
            // Keep this short, so that a lost snapshot transfer is retried within the run.
            timings: Timings { install_timeout: Duration::from_secs(3), ..config.timings },
            ..config
        }
    }
}
