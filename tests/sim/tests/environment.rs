//! Tests of the simulated environment itself.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use openraft_rt::testing::Suite;
use parking_lot::Mutex;
use sim::env::{
    Crash, DiskConfig, Durability, Killed, NetConfig, Run, SimEnv, SimRuntime, Stalled, World, WorldConfig,
    run,
};
use store_api::MemberId;
use store_env::{Disk, DiskFile, Env, OpenMode, PeerCallError, PeerMethod, PeerNet, PeerService};

const ONE: MemberId = MemberId(1);
const TWO: MemberId = MemberId(2);

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn world<F: Future>(seed: u64, scenario: impl FnOnce(World) -> F) -> F::Output {
    run(WorldConfig::new(seed), scenario).outcome.expect("the scenario ends")
}

#[test]
fn runtime_passes_openraft_conformance_suite() {
    Suite::<SimRuntime>::test_all();
}

/// Records each request and echoes it after a delay.
#[derive(Default)]
struct Echo {
    calls: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl PeerService for Echo {
    async fn handle(&self, _: MemberId, _: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        self.calls.lock().push(body.clone());
        SimRuntime::sleep(millis(1)).await;
        Ok(body)
    }
}

fn quiet_net() -> NetConfig {
    NetConfig { late_one_in: 0, lost_one_in: 0, ..NetConfig::default() }
}

async fn call(
    world: &World,
    from: MemberId,
    to: MemberId,
    body: &'static [u8],
) -> Result<Bytes, PeerCallError> {
    let to = world.member(to);
    let caller = world.start(from, |env: SimEnv| async move {
        env.net().call(&to, PeerMethod::Status, Bytes::from_static(body), millis(100)).await
    });
    caller.await.expect("the task is not killed")
}

#[test]
fn calls_reach_their_member_unless_the_link_is_cut() {
    world(1, |world| async move {
        world.net().set_config(quiet_net());
        let none = call(&world, ONE, TWO, b"early").await;
        assert!(matches!(none, Err(PeerCallError::Unreachable(_))), "{none:?}");

        let echo = Arc::new(Echo::default());
        let service = echo.clone();
        world.start(TWO, |env: SimEnv| async move { env.net().serve(service) });
        assert_eq!(call(&world, ONE, TWO, b"heard").await, Ok(Bytes::from_static(b"heard")));

        world.net().cut_one_way(ONE, TWO);
        assert_eq!(call(&world, ONE, TWO, b"unheard").await, Err(PeerCallError::Timeout));
        world.net().heal();
        world.net().cut_one_way(TWO, ONE);
        assert_eq!(call(&world, ONE, TWO, b"unanswered").await, Err(PeerCallError::Timeout));
        world.net().heal();

        world.kill(TWO, Crash::Process);
        assert!(matches!(call(&world, ONE, TWO, b"late").await, Err(PeerCallError::Unreachable(_))));
        let calls = echo.calls.lock().clone();
        assert_eq!(calls, vec![Bytes::from_static(b"heard"), Bytes::from_static(b"unanswered")]);
    });
}

#[test]
fn kill_drops_only_that_members_tasks() {
    world(2, |world| async move {
        let alive = Arc::new(Mutex::new(0));
        let counted = alive.clone();
        let main = world.start(ONE, |_| async move {
            let child = SimRuntime::spawn(async move {
                loop {
                    SimRuntime::sleep(millis(1)).await;
                    *counted.lock() += 1;
                }
            });
            let ended: Result<(), Killed> = child.await;
            ended
        });
        let other = world.start(TWO, |_| async { SimRuntime::sleep(millis(50)).await });
        world.sleep(millis(10)).await;
        world.kill(ONE, Crash::Power);
        let count = *alive.lock();
        assert!((8..=10).contains(&count), "{count}");
        assert_eq!(main.await, Err(Killed));
        assert_eq!(other.await, Ok(()));
        assert_eq!(*alive.lock(), count);
    });
}

#[test]
fn deadlock_and_time_limit_are_reported() {
    let deadlocked = run(WorldConfig::new(3), |_| std::future::pending::<()>());
    assert_eq!(deadlocked.outcome, Err(Stalled::Deadlock(Duration::ZERO)));
    let config = WorldConfig { time_max: millis(100), ..WorldConfig::new(3) };
    let late = run(config, |world| async move { world.sleep(millis(101)).await });
    assert_eq!(late.outcome, Err(Stalled::TimeLimit(millis(100))));
}

/// Makes calls over lossy links while repeatedly killing members.
fn crash_and_call(seed: u64) -> Run<u64> {
    let config = WorldConfig { trace_lines_max: 10_000, ..WorldConfig::new(seed) };
    run(config, |world| async move {
        let mut rng = world.rng("turmoil");
        let mut replies = 0;
        for _ in 0..20 {
            for id in world.members() {
                world.start(id, |env: SimEnv| async move {
                    env.net().serve(Arc::new(Echo::default()));
                    let file = env.disk().open(Path::new("file"), OpenMode::Write).await?;
                    file.write_at_and_sync(env.random() % 4096, Bytes::from_static(&[7; 700])).await
                });
            }
            world.sleep(rng.duration(millis(1), millis(20))).await;
            replies += u64::from(call(&world, MemberId(3), ONE, b"hello").await.is_ok());
            world.kill(*rng.pick(&world.members()).expect("there are members"), Crash::Power);
        }
        replies
    })
}

#[test]
fn seed_replay_is_deterministic() {
    let (first, second, other) = (crash_and_call(4), crash_and_call(4), crash_and_call(5));
    assert!(first.events > 500, "{}", first.events);
    assert_eq!(first.trace_lines, second.trace_lines);
    assert_eq!((first.trace_hash, first.events, first.time), (second.trace_hash, second.events, second.time));
    assert_ne!(first.trace_hash, other.trace_hash);
}

/// Writes 16 synced and 2,000 unsynced bytes, cuts the power, and returns the file's contents.
fn crashed_file(seed: u64, durability: Durability, wait: Duration) -> Vec<u8> {
    world(seed, |world| async move {
        world.disk(ONE).set_config(DiskConfig { durability, ..DiskConfig::default() });
        let path = Path::new("file");
        let writing = world.start(ONE, |env: SimEnv| async move {
            let file = env.disk().open(path, OpenMode::CreateNew).await?;
            env.disk().sync_dir(Path::new("")).await?;
            file.write_at_and_sync(0, Bytes::from_static(&[1; 16])).await?;
            file.write_at(16, Bytes::from_static(&[2; 2000])).await
        });
        writing.await.expect("the task is not killed").expect("the disk works");
        world.sleep(wait).await;
        world.kill(ONE, Crash::Power);
        let files = world.disk(ONE).files();
        files.first().map(|(_, bytes)| bytes.to_vec()).expect("the directory entry is durable")
    })
}

#[test]
fn crash_keeps_synced_data_and_tears_unsynced_writes() {
    let after: Vec<Vec<u8>> =
        (0..60).map(|seed| crashed_file(seed, Durability::Durable, Duration::ZERO)).collect();
    assert!(after.iter().all(|bytes| bytes[..16] == [1; 16]), "synced bytes survive");
    let survived = |bytes: &Vec<u8>| bytes.iter().filter(|byte| **byte == 2).count();
    assert!(after.iter().any(|bytes| survived(bytes) == 0), "all may be lost");
    assert!(after.iter().any(|bytes| survived(bytes) == 2000), "all may survive");
    assert!(after.iter().any(|bytes| (1..2000).contains(&survived(bytes))), "the write may be torn");
}

#[test]
fn early_acknowledgment_loses_synced_data() {
    let faulty = Durability::AcknowledgesEarly(millis(20));
    let lost = |wait| (0..40).filter(|seed| !crashed_file(*seed, faulty, wait).starts_with(&[1; 16])).count();
    assert!(lost(Duration::ZERO) > 0);
    assert_eq!(lost(millis(30)), 0, "data is durable after the delay");
}

#[test]
fn unsynced_directory_entries_may_be_lost() {
    let survives = |seed, sync| {
        world(seed, |world| async move {
            let work = world.start(ONE, move |env: SimEnv| async move {
                let (disk, dir) = (env.disk(), Path::new("dir"));
                disk.create_dir_all(dir).await?;
                let file = disk.open(&dir.join("new"), OpenMode::CreateNew).await?;
                file.write_at_and_sync(0, Bytes::from_static(b"whole")).await?;
                disk.rename(&dir.join("new"), &dir.join("final")).await?;
                if sync { disk.sync_dir(dir).await } else { Ok(()) }
            });
            work.await.expect("the task is not killed").expect("the disk works");
            world.kill(ONE, Crash::Power);
            let files = world.disk(ONE).files();
            assert!(files.iter().all(|(_, bytes)| bytes == "whole"));
            files.iter().any(|(path, _)| path == Path::new("dir/final"))
        })
    };
    assert!((0..20).all(|seed| survives(seed, true)));
    let survivors = (0..20).filter(|seed| survives(*seed, false)).count();
    assert!((1..20).contains(&survivors), "{survivors}");
}

#[test]
fn paused_member_runs_nothing_until_it_is_resumed() {
    let woken = world(1, |world| async move {
        let clock = world.clone();
        let task = world.start(ONE, |_| async move {
            SimRuntime::sleep(millis(10)).await;
            clock.now()
        });
        world.sleep(millis(1)).await;
        world.pause(ONE);
        world.sleep(millis(99)).await;
        world.resume(ONE);
        task.await
    });
    assert_eq!(woken, Ok(millis(100)));
}

#[test]
fn timers_follow_each_members_own_clock() {
    let scenario = |world: World| async move {
        let mut slept = std::collections::BTreeSet::new();
        for id in world.members() {
            let started = world.now();
            let measured = world.start(id, |env: SimEnv| async move {
                let before = env.now();
                SimRuntime::sleep(millis(990)).await;
                env.now().since(before)
            });
            assert_eq!(measured.await.map(|measured| measured.as_millis()), Ok(990));
            slept.insert((world.now() - started + Duration::from_micros(1)).as_millis());
        }
        slept
    };
    let slept = run(WorldConfig { members: 20, drift_ppm: 100_000, ..WorldConfig::new(1) }, scenario).outcome;
    assert_eq!(slept, Ok([900, 990, 1100].into()));
}

#[test]
fn data_of_a_failed_fsync_may_exist_only_in_the_page_cache() {
    let is_lost = |seed| {
        world(seed, |world| async move {
            let disk = world.disk(ONE);
            let file = disk.open(Path::new("file"), OpenMode::CreateNew).await?;
            file.write_at(0, Bytes::from_static(b"data")).await?;
            disk.set_error_rate(1);
            assert!(file.sync_data().await.is_err());
            disk.set_error_rate(0);
            file.sync_data().await?;
            assert_eq!(file.read_at(0, 4).await?, "data");
            file.drop_page_cache().await;
            file.read_at(0, 4).await.map(|data| data.is_empty())
        })
    };
    assert!((0..20).any(|seed| is_lost(seed).expect("the disk works")));
}
