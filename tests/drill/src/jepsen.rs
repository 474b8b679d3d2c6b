//! `xebec jepsen`: the workloads and nemeses of jepsen-io/etcd, for any server of the etcd API.
//!
//! Besides the workload's clients, each member has a watch on all of the run's keys, and clients that write and read at a
//! steady rate. Every workload is therefore also checked for linearizability, the watch rules and the fault rules.

mod client;
mod members;
pub mod outages;
mod watchers;
mod workloads;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::{Outcome, Span, WatchItem};
use etcd_client::{Client as Etcd, DeleteOptions};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, Interval, sleep};
use tokio_util::sync::CancellationToken;

use self::client::{Client, REQUEST_TIMEOUT, Shared, attempt, connect, put, revision};
use self::members::{Members, Setup};
pub use self::workloads::Workload;
use crate::nemesis::{self, Combination, Nemesis, RESTART_WAIT, Target};
use crate::readers;
use crate::recorder::{Printer, Recorder, interrupted, wait_until};
use crate::report::Run;

const CLIENTS_PER_MEMBER: usize = 2;
/// How long the end of a run waits for a cluster that is already known not to have recovered.
const BROKEN_WAIT: Duration = Duration::from_secs(3);

/// The servers under test.
#[derive(Clone, Debug)]
pub enum System {
    /// Members started from this `xebec` binary.
    Xebec(PathBuf),
    /// Members started from this etcd binary.
    Etcd(PathBuf),
    /// Running servers, which get no faults and no compaction.
    Endpoints(Vec<String>),
}

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Options {
    /// The servers.
    pub system: System,
    /// The number of members to start.
    pub members: u8,
    /// The workload.
    pub workload: Workload,
    /// The faults, each of which is injected at least once.
    pub nemeses: Vec<Combination>,
    /// The least duration of the workload.
    pub duration: Duration,
    /// The seed for faults and traffic.
    pub seed: u64,
}

/// Runs one workload on a new cluster and narrates it to `print`.
pub fn run(options: &Options, print: &Printer) -> Result<Run> {
    let Options { members, workload, nemeses, duration, seed, .. } = options;
    let (system, flag) = match &options.system {
        System::Xebec(_) => ("xebec", String::new()),
        System::Etcd(binary) => ("etcd", format!(" --etcd {}", binary.display())),
        System::Endpoints(all) => ("endpoints", format!(" --endpoints {}", all.join(","))),
    };
    let recorder = Recorder::new(print.clone());
    recorder.phase(format!("Workload {} on {system}, seed {seed}", workload.name()));
    if *workload == Workload::Lock {
        let why = "A lock cannot stop a holder that stalls: its lease expires, a second client takes the lock, and the \
                   first then overwrites that client's update. This happens with any store. The workload \
                   lock-etcd-set shows the remedy, a fence that is checked with each write.";
        recorder.history().expected_violations.insert(checker::sets::RULE.to_owned(), why.to_owned());
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = Box::pin(run_on_system(options, &recorder)) => Some(outcome),
            () = interrupted() => None,
        }
    });
    drop(runtime);
    let nemeses: Vec<String> = nemeses.iter().map(Combination::to_string).collect();
    let replay = format!(
        "xebec jepsen --workload {} --nemesis {} --time {}s --members {members} --seed {seed}{flag}",
        workload.name(),
        if nemeses.is_empty() { "none".to_owned() } else { nemeses.join(",") },
        duration.as_secs(),
    );
    Run::conclude(workload.name(), system, *seed, replay, &recorder, outcome)
}

async fn run_on_system(options: &Options, recorder: &Arc<Recorder>) -> Result<()> {
    let (binary, is_etcd) = match &options.system {
        System::Xebec(binary) => (binary, false),
        System::Etcd(binary) => (binary, true),
        System::Endpoints(endpoints) => {
            let mut clients = Vec::new();
            for endpoint in endpoints {
                clients
                    .push(connect(endpoint).await.with_context(|| format!("invalid endpoint {endpoint}"))?);
            }
            recorder.history().members = (1..).zip(endpoints.iter().cloned()).collect();
            return Box::pin(run_workload(options, recorder, &clients, None)).await;
        }
    };
    let mut setup = Setup::new(binary, is_etcd, options.members.into());
    setup.program.add_flags(&["--snapshot-count", "100"]);
    setup.skews_clocks = options.nemeses.iter().any(|fault| fault.nemeses().contains(&Nemesis::Clock));
    let members = Box::pin(Members::up(setup)).await?;
    recorder.history().members = (1..).zip(members.names()).collect();
    let outcome = Box::pin(run_workload(options, recorder, &members.clients, Some(&members))).await;
    let exits = members.finding();
    recorder.history().findings.push(exits);
    outcome
}

async fn run_workload(
    options: &Options,
    recorder: &Arc<Recorder>,
    etcds: &[Etcd],
    members: Option<&Members>,
) -> Result<()> {
    let (mut random, workload) = (StdRng::seed_from_u64(options.seed), options.workload);
    let mut etcd = etcds.first().context("no endpoint was given")?.clone();
    let mut since = None;
    wait_until(Duration::from_secs(10), async || {
        since = attempt(etcd.get("health", None)).await.map(|response| revision(response.header()));
        since.is_some()
    })
    .await;
    let since = since.context(
        "the first endpoint does not serve reads; only plain HTTP without authentication is supported",
    )?;
    let shared = Arc::new(Shared {
        recorder: recorder.clone(),
        // Not derived from the seed, so that a replay does not meet the keys of an interrupted run.
        root: format!("/xebec-jepsen/{:08x}/", rand::random::<u32>()),
        since,
        watched: since.into(),
        compacted: 0.into(),
        counter: 0.into(),
        acquisitions: 0.into(),
        resource: Default::default(),
    });
    recorder.history().shared_since = Some(since);
    if let Some(members) = members {
        members.run.get_or_init(|| shared.clone());
    }

    let (stop, mut clients, mut observers, mut delivered) =
        (CancellationToken::new(), JoinSet::new(), JoinSet::new(), Vec::new());
    let (stop_probes, mut probes) = (CancellationToken::new(), JoinSet::new());
    let has_spot_checks = matches!(workload, Workload::Watch | Workload::Kubernetes);
    for (member, etcd) in etcds.iter().enumerate() {
        let mut new_client = || Client::new(&shared, member, etcd, &mut random);
        let (sender, receiver) = tokio::sync::watch::channel(0);
        delivered.push(receiver);
        observers.spawn(watchers::follow(new_client(), sender));
        let (observed, observer) = (recorder.clone(), etcd.clone());
        observers.spawn(async move { watchers::leaderships(&observed, member, observer).await });
        let compacts = has_spot_checks && member == 0 && members.is_some();
        probes.spawn(Box::pin(work(new_client(), Role::Probe, stop_probes.clone())));
        for turns in readers::turns(REQUEST_TIMEOUT) {
            clients.spawn(Box::pin(keep_reading(new_client(), turns, stop.clone())));
        }
        let roles = [Role::Workload(workload); CLIENTS_PER_MEMBER].into_iter();
        for role in roles
            .chain(has_spot_checks.then_some(Role::SpotChecks))
            .chain(compacts.then_some(Role::Compactor))
        {
            clients.spawn(Box::pin(work(new_client(), role, stop.clone())));
        }
    }
    let faults = match members.filter(|_| !options.nemeses.is_empty()) {
        Some(members) => Box::pin(inject_faults(members, recorder, options, &mut random)).await,
        None => {
            sleep(options.duration).await;
            members.map_or(Ok(()), Members::check_exits)
        }
    };
    let limit = if faults.is_ok() { RESTART_WAIT } else { BROKEN_WAIT };
    // On a slow host, the first stalled lock holder may not have been overtaken yet.
    if matches!(workload, Workload::Lock | Workload::LockEtcdSet) {
        wait_until(limit, async || recorder.history().sets.len() > 3).await;
    }
    stop.cancel();
    clients.join_all().await;
    // The probes stop last, so that availability is also measured during the wait for a slow client.
    stop_probes.cancel();
    probes.join_all().await;

    // A last write marks the end: a watch that delivers it must have delivered everything else.
    let (mut last, mut end) = (Client::new(&shared, 0, &etcd, &mut random), None);
    wait_until(limit, async || {
        if workload.final_read(&mut last).await.is_some()
            && let Outcome::Txn { revision, .. } =
                last.txn(Vec::new(), vec![put("end", shared.unique().to_string())]).await
        {
            end = Some(revision);
        }
        end.is_some()
    })
    .await;
    let has_caught_up =
        async || delivered.iter().all(|delivered| end.is_none_or(|end| *delivered.borrow() >= end));
    let has_caught_up = wait_until(limit, has_caught_up).await;
    observers.shutdown().await;
    attempt(etcd.delete(shared.root.as_str(), Some(DeleteOptions::new().with_prefix()))).await;
    faults?;
    let end = end.context("the cluster accepted no final write")?;
    let mut history = recorder.history();
    history.final_revision = Some(end);
    for watch in &mut history.watches {
        // Indeterminate writes and other clients may have gone on.
        let is_later = |item: &WatchItem| matches!(item, WatchItem::Events { revision, .. } | WatchItem::Progress(revision) if *revision > end);
        watch.items.truncate(watch.items.iter().position(is_later).unwrap_or(usize::MAX));
    }
    ensure!(has_caught_up, "a watch did not reach the final revision {end}");
    Ok(())
}

/// What a client does.
#[derive(Clone, Copy)]
enum Role {
    Workload(Workload),
    /// Writes one key steadily, which measures availability.
    Probe,
    SpotChecks,
    Compactor,
}

async fn work(mut client: Client, role: Role, stop: CancellationToken) {
    while !stop.is_cancelled() {
        client.shared.recorder.await_end_of_lull().await;
        let millis = match role {
            Role::Workload(workload) => {
                Box::pin(workload.step(&mut client, &stop)).await;
                client.random.random_range(10..70)
            }
            Role::Probe => {
                let write = put(&format!("probe-{}", client.id), client.shared.unique().to_string());
                client.txn(Vec::new(), vec![write]).await;
                100
            }
            Role::SpotChecks => {
                watchers::spot_checks(&mut client).await;
                50
            }
            Role::Compactor => {
                client.shared.compact(&mut client.etcd).await;
                200
            }
        };
        sleep(Duration::from_millis(millis)).await;
    }
}

/// Reads the keys of all [`Role::Probe`] clients, which change as soon as any member accepts writes.
async fn keep_reading(mut client: Client, mut turns: Interval, stop: CancellationToken) {
    let probes = Span { start: "probe-".to_owned(), end: Some("probe.".to_owned()) };
    while stop.run_until_cancelled(turns.tick()).await.is_some() {
        client.read(probes.clone(), None, true).await;
    }
}

/// Injects the faults one after the other in random order, until each has had a turn and the time is up.
async fn inject_faults(
    members: &Members,
    recorder: &Recorder,
    options: &Options,
    random: &mut StdRng,
) -> Result<()> {
    let (end, mut nemeses) = (Instant::now() + options.duration, options.nemeses.clone());
    nemeses.shuffle(random);
    for (turn, combination) in nemeses.iter().cycle().enumerate() {
        sleep(Duration::from_millis(random.random_range(500..1500))).await;
        if turn >= nemeses.len() && Instant::now() >= end {
            break;
        }
        for duration in durations(combination, random) {
            members.check_exits()?;
            let mut faults = Vec::new();
            for nemesis in combination.nemeses() {
                faults.push((*nemesis, nemesis::victim(members, random).await?));
            }
            let has_recovered =
                nemesis::inject(members, recorder, &faults, duration, RESTART_WAIT, random).await?;
            ensure!(has_recovered, "the cluster did not recover from {combination}");
        }
    }
    Ok(())
}

/// Returns the duration of each fault in one turn of `combination`.
fn durations(combination: &Combination, random: &mut StdRng) -> Vec<Duration> {
    let mut pick = |least, most| Duration::from_millis(random.random_range(least..most));
    if combination.nemeses().contains(&Nemesis::Hold) {
        // A hold looks for races with an election, so it gets several tries, most of them a little longer than one.
        vec![pick(100, 1500), pick(800, 1600), pick(800, 1600), pick(800, 1600), pick(1500, 5000)]
    } else if combination.nemeses().contains(&Nemesis::HeavyTail) {
        // The longest delays must fit into the fault.
        vec![pick(8000, 16_000)]
    } else {
        vec![pick(1500, 4000)]
    }
}
