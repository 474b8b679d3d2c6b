//! `xebec sim --crash-states`: exhaustive crash testing of short workloads, in the style of ALICE and CrashMonkey.
//!
//! A single member runs every sequence of a few operations, from its first start on. Every disk operation is a
//! crash point, and each has several crash states, depending on which unsynced sectors and directory operations
//! survive. A new member is started on each distinct state. It must hold the result of a prefix of the workload
//! that includes every acknowledged operation, and must accept a write.

use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Write};
use std::ops::RangeInclusive;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use checker::Verdict;
use store_api::{
    Command, Consistency, KeyRange, MemberId, Op, Range, Revision, StoreHandle, StoreLeaseId, Txn,
    WriteContext, WriteError,
};
use store_log::LogConfig;
use store_raft::{Replica, ReplicaConfig, SnapshotConfig};

use crate::env::{self, Crash, Durability, Image, SimDisk, World, WorldConfig};
use crate::runner::on_new_thread;

const MEMBER: MemberId = MemberId(1);
const TIMEOUT: Duration = Duration::from_secs(10);
/// The smallest segment that the WAL allows.
const SEGMENT_BYTES: u64 = 2 * store_log::SEGMENT_OVERHEAD_BYTES;
/// The time within which the maintenance loop takes a snapshot that is due.
const SNAPSHOT_TIME: Duration = Duration::from_millis(2100);
/// The number of writes after which a snapshot lets openraft purge the log.
const WRITES_BEFORE_PURGE: usize = 70;

/// One operation of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Put,
    /// A transaction on two keys that spans several sectors.
    LargeTxn,
    Delete,
    Compact,
    /// Idles until the WAL has written its watermark and a snapshot has been taken.
    Snapshot,
    /// Kills the process and starts it again, which makes recovery part of the workload.
    Restart,
}

const STEPS: [Step; 6] =
    [Step::Put, Step::LargeTxn, Step::Delete, Step::Compact, Step::Snapshot, Step::Restart];

/// What clients can observe of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Model {
    /// The number of revisions created.
    writes: u64,
    compacted: Revision,
    values: BTreeMap<Bytes, Bytes>,
}

impl Model {
    /// Applies a step, and returns its command if it has one.
    fn apply(&mut self, step: Step) -> Option<Command> {
        let value = |bytes| Some(Bytes::from(vec![self.writes as u8 + 1; bytes]));
        let changes = match step {
            Step::Put => vec![("a", value(8))],
            Step::LargeTxn => vec![("a", value(600)), ("b", value(600))],
            Step::Delete if self.values.contains_key("a".as_bytes()) => vec![("a", None)],
            Step::Compact if self.writes > 0 && self.compacted.0 <= self.writes => {
                self.compacted = Revision(self.writes + 1);
                return Some(Command::Compact { revision: self.compacted });
            }
            Step::Delete | Step::Compact | Step::Snapshot | Step::Restart => return None,
        };
        self.writes += 1;
        let ops = changes.into_iter().map(|(key, value)| match (Bytes::from(key), value) {
            (key, Some(value)) => {
                self.values.insert(key.clone(), value.clone());
                Op::Put { key, value, lease: StoreLeaseId(0) }
            }
            (key, None) => {
                self.values.remove(&key);
                Op::Delete { range: KeyRange::key(key) }
            }
        });
        Some(Command::Txn(Txn { success: ops.collect(), ..Txn::default() }))
    }
}

/// A completed workload.
struct Recording {
    disk: SimDisk,
    /// The model before the first command and after each.
    models: Vec<Model>,
    /// For each command, the number of crash points before its invocation and before its acknowledgment.
    commands: Vec<(usize, usize)>,
}

impl Recording {
    /// Returns how many commands may have survived a crash between `point` and the next one.
    fn survivors(&self, point: usize) -> RangeInclusive<usize> {
        let invoked = self.commands.iter().filter(|(invoked, _)| *invoked <= point).count();
        let acknowledged =
            self.commands.iter().filter(|(_, acknowledged)| *acknowledged <= point + 1).count();
        acknowledged..=invoked.max(acknowledged)
    }
}

/// Returns every sequence of `length` steps, and a longer one that rotates, purges and removes WAL segments.
fn workloads(length: usize) -> Vec<Vec<Step>> {
    let extend = |shorter: Vec<Vec<Step>>, _| {
        shorter.iter().flat_map(|steps| STEPS.map(|step| [steps.as_slice(), &[step]].concat())).collect()
    };
    let mut workloads: Vec<Vec<Step>> = (0..length).fold(vec![Vec::new()], extend);
    if length > 1 {
        let (fill, rest) = ([Step::LargeTxn; 12], [Step::Compact, Step::Snapshot, Step::Restart, Step::Put]);
        workloads.push([&fill[..], &[Step::Put; WRITES_BEFORE_PURGE], &rest, &fill].concat());
    }
    workloads
}

/// Checks the crash states of all workloads of `length` operations, and stops at the first violation.
pub(crate) fn run(length: usize, durability: Durability, out: &mut dyn Write) -> io::Result<Verdict> {
    let (workloads, mut points, mut seen) = (workloads(length), 0, HashSet::new());
    let checked = on_new_thread("crash-states".to_owned(), || -> Result<(), Verdict> {
        for steps in &workloads {
            let failed = |what: anyhow::Error, detail| {
                Verdict::violation(format!("{what:#}"), format!("workload {steps:?}\n{detail}"))
            };
            let recording = simulate(durability, |world| record(world, steps))
                .map_err(|what| failed(what, String::new()))?;
            points += recording.disk.crash_points();
            for point in 0..recording.disk.crash_points() {
                let survivors = recording.survivors(point);
                let allowed = &recording.models[survivors.clone()];
                for image in recording.disk.crash_states(point) {
                    if seen.insert(BuildHasherDefault::<DefaultHasher>::new().hash_one((&image, allowed))) {
                        simulate(Durability::Durable, |world| recover(world, &image, allowed)).map_err(
                            |what| {
                                let files: Vec<_> =
                                    image.0.iter().map(|(path, content)| (path, content.len())).collect();
                                failed(
                                    what,
                                    format!(
                                        "crash point {point}, after {survivors:?} commands, leaves {files:?}"
                                    ),
                                )
                            },
                        )?;
                    }
                }
            }
        }
        Ok(())
    });
    writeln!(
        out,
        "{} workloads, {points} crash points, {} distinct crash states checked",
        workloads.len(),
        seen.len()
    )?;
    Ok(match checked {
        Ok(Ok(())) => Verdict::Pass,
        Ok(Err(violation)) => violation,
        Err(panic) => Verdict::violation("the run panicked", panic.to_string()),
    })
}

/// Runs `scenario` in a world of one member.
fn simulate<T, F>(durability: Durability, scenario: impl FnOnce(World) -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let mut config = WorldConfig { members: 1, ..WorldConfig::new(1) };
    (config.disk.durability, config.disk.stall_one_in) = (durability, 0);
    let run = env::run(config, |world| async move {
        let result = scenario(world.clone()).await;
        world.panics().into_iter().next().map_or(result, |panic| Err(anyhow!(panic)))
    });
    run.outcome.map_err(|stalled| anyhow!("{stalled}"))?
}

async fn start(world: &World) -> Result<StoreHandle> {
    let config = ReplicaConfig::new("simulated", world.member(MEMBER), vec![world.member(MEMBER)]);
    let config = ReplicaConfig {
        log: LogConfig { segment_bytes: SEGMENT_BYTES, first_segment_bytes: SEGMENT_BYTES, ..config.log },
        snapshots: SnapshotConfig { log_writes: 0, entries_kept: 0, ..config.snapshots },
        retention: None,
        ..config
    };
    let started =
        world.start(MEMBER, |env| Replica::start(env, config)).await.map_err(|killed| anyhow!("{killed}"))?;
    let store = started.context("the member failed to start")?.handle();
    let reader = store.clone();
    let barrier =
        world.start(MEMBER, |_| async move { reader.barrier(Consistency::Linearizable, TIMEOUT).await });
    barrier.await.map_err(|killed| anyhow!("{killed}"))?.context("the member does not serve")?;
    Ok(store)
}

async fn propose(world: &World, store: &StoreHandle, command: Command) -> Result<()> {
    let store = store.clone();
    let reply = world
        .start(MEMBER, |_| async move { store.propose(command, WriteContext::default(), TIMEOUT).await });
    let reply = reply.await.unwrap_or_else(|killed| Err(WriteError::Stopped(killed.to_string())));
    reply.map(drop).context("a write failed")
}

async fn record(world: World, steps: &[Step]) -> Result<Recording> {
    let disk = world.disk(MEMBER);
    disk.start_journal();
    let mut store = start(&world).await?;
    let mut model = Model { compacted: store.status().compacted, ..Model::default() };
    let (mut models, mut commands) = (vec![model.clone()], Vec::new());
    for step in steps {
        if let Some(command) = model.apply(*step) {
            let invoked = disk.crash_points();
            propose(&world, &store, command).await?;
            commands.push((invoked, disk.crash_points()));
            models.push(model.clone());
        } else if *step == Step::Snapshot {
            world.sleep(SNAPSHOT_TIME).await;
        } else if *step == Step::Restart {
            world.kill(MEMBER, Crash::Process);
            store = start(&world).await?;
        }
    }
    Ok(Recording { disk, models, commands })
}

/// Starts a member on `image`, and checks that its state is one of `allowed`.
async fn recover(world: World, image: &Image, allowed: &[Model]) -> Result<()> {
    world.disk(MEMBER).load(image);
    let store = start(&world).await?;
    let all = Range::now(KeyRange { start: Bytes::new(), end: None });
    let read = store.range(&all, Consistency::Local, TIMEOUT).await?;
    let values = read.kvs.iter().map(|kv| (kv.key.clone(), kv.value.clone())).collect();
    let mut found = Model { writes: read.revision.0 - 1, compacted: store.status().compacted, values };
    let (revision, compacted) = (read.revision, found.compacted);
    ensure!(
        allowed.contains(&found),
        "a write was lost or invented: the store is at revision {revision}, compacted to {compacted}"
    );
    propose(&world, &store, found.apply(Step::Put).expect("invariant: a put has a command")).await
}
