//! What the scenarios rely on in the simulated environment.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use openraft_rt::testing::Suite;
use sim::env::{
    Death, DiskConfig, Honesty, Killed, NetConfig, Run, SimEnv, SimRuntime, Stalled, World, WorldConfig, run,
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
fn the_runtime_keeps_what_openraft_expects() {
    Suite::<SimRuntime>::test_all();
}

/// Answers with what it was asked, after a while, and counts.
#[derive(Default)]
struct Echo {
    calls: Mutex<Vec<Bytes>>,
}

#[async_trait]
impl PeerService for Echo {
    async fn handle(&self, _: MemberId, _: PeerMethod, body: Bytes) -> Result<Bytes, PeerCallError> {
        self.calls.lock().expect("no panic under it").push(body.clone());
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
    let asking = world.start(from, |env: SimEnv| async move {
        env.net().call(&to, PeerMethod::Status, Bytes::from_static(body), millis(100)).await
    });
    asking.await.expect("nobody kills the caller")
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

        world.kill(TWO, Death::Process);
        assert!(matches!(call(&world, ONE, TWO, b"late").await, Err(PeerCallError::Unreachable(_))));
        let calls = echo.calls.lock().expect("no panic under it").clone();
        assert_eq!(calls, vec![Bytes::from_static(b"heard"), Bytes::from_static(b"unanswered")]);
    });
}

#[test]
fn a_killed_member_ends_with_all_its_tasks_and_nobody_else_does() {
    world(2, |world| async move {
        let alive = Arc::new(Mutex::new(0));
        let counted = alive.clone();
        let main = world.start(ONE, |_| async move {
            let child = SimRuntime::spawn(async move {
                loop {
                    SimRuntime::sleep(millis(1)).await;
                    *counted.lock().expect("no panic under it") += 1;
                }
            });
            let ended: Result<(), Killed> = child.await;
            ended
        });
        let other = world.start(TWO, |_| async { SimRuntime::sleep(millis(50)).await });
        world.sleep(millis(10)).await;
        world.kill(ONE, Death::Power);
        let count = *alive.lock().expect("no panic under it");
        assert!((8..=10).contains(&count), "{count}");
        assert_eq!(main.await, Err(Killed));
        assert_eq!(other.await, Ok(()));
        assert_eq!(*alive.lock().expect("no panic under it"), count);
    });
}

#[test]
fn a_scenario_that_cannot_end_is_told() {
    let deadlocked = run(WorldConfig::new(3), |_| std::future::pending::<()>());
    assert_eq!(deadlocked.outcome, Err(Stalled::Deadlock(Duration::ZERO)));
    let config = WorldConfig { time_max: millis(100), ..WorldConfig::new(3) };
    let late = run(config, |world| async move { world.sleep(millis(101)).await });
    assert_eq!(late.outcome, Err(Stalled::TimeOver(millis(100))));
}

/// Two members that call each other over bad links while one is killed, again and again.
fn turmoil(seed: u64) -> Run<u64> {
    let config = WorldConfig { trace_lines_max: 10_000, ..WorldConfig::new(seed) };
    run(config, |world| async move {
        let mut rng = world.rng("turmoil");
        let mut heard = 0;
        for _ in 0..20 {
            for id in world.members() {
                world.start(id, |env: SimEnv| async move {
                    env.net().serve(Arc::new(Echo::default()));
                    let file = env.disk().open(Path::new("file"), OpenMode::Write).await?;
                    file.write_at_and_sync(env.random() % 4096, Bytes::from_static(&[7; 700])).await
                });
            }
            world.sleep(rng.duration(millis(1), millis(20))).await;
            heard += u64::from(call(&world, MemberId(3), ONE, b"hello").await.is_ok());
            world.kill(*rng.pick(&world.members()).expect("there are members"), Death::Power);
        }
        heard
    })
}

#[test]
fn a_seed_replays_to_the_byte() {
    let (first, second, other) = (turmoil(4), turmoil(4), turmoil(5));
    assert!(first.events > 500, "{}", first.events);
    assert_eq!(first.trace_lines, second.trace_lines);
    assert_eq!((first.trace_hash, first.events, first.time), (second.trace_hash, second.events, second.time));
    assert_ne!(first.trace_hash, other.trace_hash);
}

/// Writes 16 synced bytes, then 2,000 that are not, and crashes; returns what the file holds then.
fn crashed_file(seed: u64, honesty: Honesty, wait: Duration) -> Vec<u8> {
    world(seed, |world| async move {
        world.disk(ONE).set_config(DiskConfig { honesty, ..DiskConfig::default() });
        let path = Path::new("file");
        let writing = world.start(ONE, |env: SimEnv| async move {
            let file = env.disk().open(path, OpenMode::CreateNew).await?;
            env.disk().sync_dir(Path::new("")).await?;
            file.write_at_and_sync(0, Bytes::from_static(&[1; 16])).await?;
            file.write_at(16, Bytes::from_static(&[2; 2000])).await
        });
        writing.await.expect("it lives").expect("the disk works");
        world.sleep(wait).await;
        world.kill(ONE, Death::Power);
        let files = world.disk(ONE).files();
        files.first().map(|(_, bytes)| bytes.to_vec()).expect("its name is durable")
    })
}

#[test]
fn a_crash_keeps_what_was_synced_and_tears_the_rest() {
    let after: Vec<Vec<u8>> =
        (0..60).map(|seed| crashed_file(seed, Honesty::Honest, Duration::ZERO)).collect();
    assert!(after.iter().all(|bytes| bytes[..16] == [1; 16]), "synced bytes survive");
    let survived = |bytes: &Vec<u8>| bytes.iter().filter(|byte| **byte == 2).count();
    assert!(after.iter().any(|bytes| survived(bytes) == 0), "all may be lost");
    assert!(after.iter().any(|bytes| survived(bytes) == 2000), "all may survive");
    assert!(after.iter().any(|bytes| (1..2000).contains(&survived(bytes))), "it may tear");
}

#[test]
fn a_disk_that_acknowledges_too_early_loses_what_it_promised() {
    let lying = Honesty::AcknowledgesBefore(millis(20));
    let lost = |wait| (0..40).filter(|seed| !crashed_file(*seed, lying, wait).starts_with(&[1; 16])).count();
    assert!(lost(Duration::ZERO) > 0);
    assert_eq!(lost(millis(30)), 0, "once the time is over, it is durable");
}

#[test]
fn names_that_are_not_synced_may_be_lost() {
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
            work.await.expect("it lives").expect("the disk works");
            world.kill(ONE, Death::Power);
            let files = world.disk(ONE).files();
            assert!(files.iter().all(|(_, bytes)| bytes == "whole"));
            files.iter().any(|(path, _)| path == Path::new("dir/final"))
        })
    };
    assert!((0..20).all(|seed| survives(seed, true)));
    let survivors = (0..20).filter(|seed| survives(*seed, false)).count();
    assert!((1..20).contains(&survivors), "{survivors}");
}
