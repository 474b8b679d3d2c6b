//! The phases of one run: load under injected faults, recovery, the liveness phase, and recovery again.

use std::time::Duration;

use checker::{Finding, History};
use futures::future::join_all;
use store_api::{Consistency, MemberId, Revision, StoreHandle};

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::{self, World, WorldConfig};
use crate::operator::Operator;
use crate::options::SeedOptions;
use crate::parameters::Parameters;
use crate::schedule::{self, ScheduledFault};
use crate::verdict::SeedReport;
use crate::watchers::{self, Watcher};
use crate::workload::{self, Client};
use crate::{divergence, leases, liveness, nemesis, observer, rules};

/// The number of read-write clients outside of bursts.
const CLIENTS: u64 = 6;
/// One in this many requests between members is duplicated, unless a fault makes it more.
const DUPLICATED_ONE_IN: u64 = 300;
/// The one-way latency in seeds with distant members.
const DISTANT_DELAY: (Duration, Duration) = (Duration::from_millis(7), Duration::from_millis(10));
/// The time after fault injection at which a run is aborted. Each phase has a much shorter limit of its own.
const OVERTIME_MAX: Duration = Duration::from_secs(1800);

/// Runs one seed on this thread. Use [`crate::run_seed`] for a fresh thread, which determinism requires.
pub(crate) fn run(seed: u64, options: &SeedOptions) -> SeedReport {
    #[cfg(feature = "mutants")]
    if let Some(mutant) = options.store_mutant {
        mutant.activate();
    }
    let parameters = Parameters::draw(seed, options.fault_duration);
    if parameters.voters == 5 {
        Event::FiveVoters.hit();
    }
    if parameters.drift_ppm > 0 {
        Event::Drift.hit();
    }
    let mut config = WorldConfig {
        members: parameters.voters,
        drift_ppm: parameters.drift_ppm,
        time_max: options.fault_duration + OVERTIME_MAX,
        trace_lines_max: options.trace_lines_max,
        ..WorldConfig::new(seed)
    };
    config.disk.durability = options.durability();
    config.net.duplicated_one_in = DUPLICATED_ONE_IN;
    if parameters.is_distant {
        Event::Distant.hit();
        config.net.delay = DISTANT_DELAY;
    }
    let schedule = schedule::draw(seed, options);
    SeedReport::of(seed, env::run(config, |world| simulate(world, parameters, schedule)))
}

async fn simulate(world: World, parameters: Parameters, schedule: Vec<ScheduledFault>) -> History {
    let cluster = Cluster::new(world.clone(), parameters);
    cluster.recorder.phase("Inject faults while clients read and write");
    cluster.recorder.step(
        0,
        format!("{} members start on an unreliable network", parameters.voters),
        "Even between faults, some messages are lost, late or duplicated, and a client may wait for its timeout.",
    );
    cluster.members().into_iter().for_each(|id| cluster.start(id));
    world.spawn(observer::observe(cluster.clone()));
    let watchers = Watcher::all(parameters.auto_compacts);
    for watcher in &watchers {
        world.spawn(watcher.clone().run(cluster.clone()));
    }
    let end = run_phases(&cluster, &watchers, schedule).await;
    let mut history = cluster.recorder.history().clone();
    history.final_revision = end.as_ref().ok().map(|revision| revision.0);
    for watcher in &watchers {
        let mut logs = watcher.logs();
        if end.is_err() {
            logs.iter_mut().for_each(|log| log.complete = false);
        }
        history.watches.extend(logs);
    }
    history.findings.extend(cluster.failures().into_iter().chain(end.err()));
    history
}

/// Returns the final revision, or the violation that ended the run early.
async fn run_phases(
    cluster: &Cluster,
    watchers: &[Watcher],
    schedule: Vec<ScheduledFault>,
) -> Result<Revision, Finding> {
    let (world, parameters, operator) = (cluster.world(), cluster.parameters, Operator::shared(cluster));
    let mut tasks: Vec<_> = (0..CLIENTS).map(|_| world.spawn(Client::new(cluster).run())).collect();
    tasks.push(world.spawn(workload::read_everywhere(cluster.clone())));
    tasks.push(world.spawn(workload::read_from_deposed_leaders(cluster.clone())));
    tasks.push(world.spawn(leases::run(cluster.clone())));
    let recorders = watchers.to_vec();
    tasks.push(world.spawn(workload::compact(cluster.clone(), move || watchers::recorded(&recorders))));
    if let Some((id, at)) = parameters.upgrade {
        let (clock, operator) = (world.clone(), operator.clone());
        tasks.push(world.spawn(async move {
            clock.sleep_until(at).await;
            operator.lock().await.upgrade(id).await;
        }));
    }
    let injected = nemesis::run(cluster, &operator, schedule).await;
    join_all(tasks).await;
    injected?;

    cluster.recorder.phase("Heal everything, and let the members converge");
    let revision = converge(cluster, watchers).await?;
    cluster.recorder.mark_recovered();
    cluster.recorder.join_clients().await;
    if parameters.auto_compacts {
        wait_for_compaction(cluster, revision).await?;
    }
    if parameters.diverges {
        cluster.recorder.phase("Make one member diverge");
        divergence::run(cluster, &mut *operator.lock().await).await?;
        converge(cluster, watchers).await?;
    }
    cluster.recorder.phase("Keep one adverse condition in place");
    liveness::run(cluster, &mut *operator.lock().await, watchers).await?;
    cluster.recorder.phase("Heal again");
    converge(cluster, watchers).await
}

/// Waits until every member has auto-compacted `revision`.
async fn wait_for_compaction(cluster: &Cluster, revision: Revision) -> Result<(), Finding> {
    let has_compacted =
        |id: MemberId| cluster.handle(id).is_some_and(|store| store.status().compacted >= revision);
    let mut retry = cluster.recovery();
    while retry.attempt().await {
        if cluster.members().into_iter().all(has_compacted) {
            Event::AutoCompaction.hit();
            return Ok(());
        }
    }
    Err(cluster.violation(rules::CONVERGES, format!("revision {revision} was not compacted")))
}

/// Starts every member, writes through each, and waits until all converge.
async fn converge(cluster: &Cluster, watchers: &[Watcher]) -> Result<Revision, Finding> {
    let mut retry = cluster.recovery();
    workload::write_through_all(cluster, &mut retry).await?;
    while retry.attempt().await {
        if let Some(revision) = converged_revision(cluster, watchers).await {
            cluster.recorder.step(
                cluster.recorder.now(),
                format!("all members serve, and agree on revision {revision}"),
                "Each follows the leader of the highest term, and has copied the log entries that it missed.",
            );
            return Ok(revision);
        }
    }
    let cursors: Vec<u64> = watchers.iter().map(|watcher| watcher.cursor().0).collect();
    Err(cluster.violation(
        rules::CONVERGES,
        format!("members or watches lag behind; the watches are at {cursors:?}"),
    ))
}

async fn converged_revision(cluster: &Cluster, watchers: &[Watcher]) -> Option<Revision> {
    let barrier = |store: StoreHandle| async move {
        store.barrier(Consistency::Linearizable, Duration::from_secs(2)).await
    };
    let members = cluster.members();
    let revision = cluster.on(*members.first()?, barrier).await?.ok()?;
    let state = |id: &MemberId| {
        let status = cluster.handle(*id).filter(|_| cluster.is_named(*id))?.status();
        let membership: Vec<_> = status.members.iter().map(|(member, kind)| (member.id, *kind)).collect();
        Some((status.revision, status.applied, membership))
    };
    let states: Vec<_> = members.iter().map(state).collect::<Option<_>>()?;
    let equal = states.iter().all(|state| *state == states[0]) && states[0].0 == revision;
    let delivered = watchers.iter().all(|watcher| watcher.cursor() >= revision);
    (equal && delivered).then_some(revision)
}
