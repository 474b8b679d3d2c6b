//! The fault injector (a nemesis, in Jepsen's terms). Each fault of the [`schedule`](crate::schedule) is a task
//! that injects it, waits, and removes it again.

mod damage;
mod links;

use std::time::Duration;

use checker::{Fault, Finding};
use futures::future::join_all;
use store_api::MemberId;

use crate::cluster::Cluster;
use crate::coverage::Event;
use crate::env::{Crash, DiskConfig, NetConfig, SimRng, World, record};
use crate::operator::SharedOperator;
use crate::schedule::{FaultKind, ScheduledFault};
use crate::workload;

/// The interval and maximum number of polls with which a crash waits for a disk operation.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
const POLLS_MAX: u64 = 5_000;

/// Injects the faults of `schedule`, and returns once all have been removed. Fails if the operator could not
/// complete a change.
pub(crate) async fn run(
    cluster: &Cluster,
    operator: &SharedOperator,
    schedule: Vec<ScheduledFault>,
) -> Result<(), Finding> {
    let world = cluster.world();
    let (normal_net, normal_disk) = (world.net().config(), world.disk(MemberId(1)).config());
    let tasks = schedule.into_iter().map(|fault| {
        let injector = Injector {
            cluster: cluster.clone(),
            world: world.clone(),
            operator: operator.clone(),
            rng: fault.rng.clone(),
            normal_net: normal_net.clone(),
            normal_disk: normal_disk.clone(),
            victims: Vec::new(),
        };
        world.spawn(injector.run(fault))
    });
    join_all(tasks).await.into_iter().flatten().collect()
}

/// The state of one fault.
struct Injector {
    cluster: Cluster,
    world: World,
    operator: SharedOperator,
    rng: SimRng,
    normal_net: NetConfig,
    normal_disk: DiskConfig,
    /// The members chosen so far, for the history.
    victims: Vec<MemberId>,
}

impl Injector {
    async fn run(mut self, fault: ScheduledFault) -> Result<(), Finding> {
        self.world.sleep_until(fault.at).await;
        record(format_args!("{fault}"));
        let from = self.cluster.recorder.now();
        let result = self.inject(fault.kind).await;
        let (what, why) = fault.kind.explain();
        let victims: Vec<String> = self.victims.iter().map(|id| format!(", member {}", id.0)).collect();
        let injected = Fault {
            nemesis: format!("{:?}", fault.kind),
            description: format!("{what} (no. {}{})", fault.number, victims.concat()),
            from,
            members: self.victims.iter().map(|id| id.0).collect(),
            ..Fault::default()
        };
        self.cluster.recorder.fault(injected, why);
        result
    }

    async fn inject(&mut self, kind: FaultKind) -> Result<(), Finding> {
        match kind {
            FaultKind::CrashAll => self.crash_all().await,
            FaultKind::CrashMost => self.crash_most().await,
            FaultKind::CrashOne => {
                // Sometimes stay down long enough to need a snapshot.
                let (victim, down_max) = (self.choose(), self.rng.one_of(&[800, 800, 5000]));
                self.crash(Event::Crash, vec![victim], down_max).await;
            }
            FaultKind::CrashTwice => self.crash_twice().await,
            FaultKind::Restart => self.restart().await,
            FaultKind::Transfer => {
                Event::Transfer.hit();
                let from = self.victim();
                self.cluster.transfer(from, self.rng.one_of(&self.cluster.members()));
            }
            FaultKind::Pause => self.pause().await,
            FaultKind::Partition => self.partition().await,
            FaultKind::LossyLinks => self.degrade_links().await,
            FaultKind::LongDelays => self.delay_messages().await,
            FaultKind::HeldLinks => self.hold_links().await,
            FaultKind::ThinLinks => self.limit_bandwidth().await,
            FaultKind::ClockJump => {
                Event::ClockJump.hit();
                let victim = self.victim();
                self.world.jump_wall_clock(victim, self.rng.below(2 * 86_400).cast_signed() - 86_400);
            }
            FaultKind::StalledDisk => self.stall_disk().await,
            FaultKind::SlowDisks => self.slow_disks().await,
            FaultKind::FullDisk => self.fill_disk().await,
            FaultKind::IoErrors => self.fail_disk().await,
            FaultKind::DamagedHistory => {
                let victim = self.victim();
                if self.world.history(victim).damage() {
                    Event::HistoryFault.hit();
                }
            }
            FaultKind::FullHistory => self.fill_history().await,
            FaultKind::BitFlip | FaultKind::MisdirectedWrite | FaultKind::DamageWhileStopped => {
                return self.damage(kind).await;
            }
            FaultKind::WriteBurst => workload::burst(&self.cluster).await,
            FaultKind::MembershipChange => return self.change_membership().await,
        }
        Ok(())
    }

    /// Picks a random member, with a bias toward the leader.
    fn choose(&mut self) -> MemberId {
        let any = self.rng.one_of(&self.cluster.members());
        if self.rng.chance(1, 2) { self.cluster.leader().unwrap_or(any) } else { any }
    }

    /// Picks a member and records it as affected.
    fn victim(&mut self) -> MemberId {
        let victim = self.choose();
        self.victims.push(victim);
        victim
    }

    /// Draws a duration in milliseconds that ends with the fault injection phase at the latest.
    fn duration(&mut self, min: u64, max: u64) -> Duration {
        self.rng.millis(min, max).min(self.cluster.parameters.faults_end.saturating_sub(self.world.now()))
    }

    /// Keeps the fault in place for a random number of milliseconds.
    async fn hold(&mut self, min: u64, max: u64) {
        let duration = self.duration(min, max);
        self.world.sleep(duration).await;
    }

    /// Crashes `victims` at once, as a shared power supply would, and restarts each within `down_max` ms.
    async fn crash(&mut self, event: Event, victims: Vec<MemberId>, down_max: u64) {
        event.hit();
        let crash_kind = if self.rng.chance(4, 5) { Crash::Power } else { Crash::Process };
        let downtimes: Vec<_> = victims.iter().map(|id| (*id, self.duration(20, down_max))).collect();
        self.victims = victims;
        let cluster = &self.cluster;
        join_all(downtimes.into_iter().map(|(id, downtime)| async move {
            cluster.kill(id, crash_kind);
            cluster.sleep(downtime).await;
            cluster.start(id);
        }))
        .await;
    }

    /// Crashes all members, often after a time of slow fsyncs, which leave more data unsynced.
    async fn crash_all(&mut self) {
        if self.rng.chance(1, 2) {
            let disks: Vec<_> = self.cluster.members().into_iter().map(|id| self.world.disk(id)).collect();
            let slow = DiskConfig {
                stall_one_in: 1,
                stall_max: Duration::from_millis(100),
                ..self.normal_disk.clone()
            };
            disks.iter().for_each(|disk| disk.set_config(slow.clone()));
            self.hold(20, 200).await;
            disks.iter().for_each(|disk| disk.set_config(self.normal_disk.clone()));
        }
        self.crash(Event::MassCrash, self.cluster.members(), 300).await;
    }

    /// Crashes all members but one. Often that one crashes as they return, so that they continue without its log.
    async fn crash_most(&mut self) {
        let spared = self.choose();
        let others = self.cluster.others(&[spared]);
        if self.rng.chance(1, 2) {
            return self.crash(Event::MassCrash, others, 1000).await;
        }
        Event::MassCrash.hit();
        self.victims = self.cluster.members();
        others.iter().for_each(|id| self.cluster.kill(*id, Crash::Process));
        self.hold(50, 400).await;
        self.cluster.kill(spared, Crash::Process);
        others.iter().for_each(|id| self.cluster.start(*id));
        self.hold(500, 2000).await;
        self.cluster.start(spared);
    }

    /// Kills every process while it has an unsynced write or directory operation, and cuts the power during or
    /// soon after its recovery. This checks that recovery syncs whatever it relies on.
    async fn crash_twice(&mut self) {
        Event::CrashInRecovery.hit();
        self.victims = self.cluster.members();
        let (targets_writes, second_run) = (self.rng.chance(1, 2), self.duration(1, 700));
        let cluster = &self.cluster;
        join_all(self.victims.iter().copied().map(|id| async move {
            let disk = cluster.world().disk(id);
            let writes = disk.writes();
            poll(cluster, || if targets_writes { disk.writes() > writes } else { disk.unsynced_names() > 0 })
                .await;
            cluster.kill(id, Crash::Process);
            cluster.start(id);
            if targets_writes {
                let writes = disk.writes();
                poll(cluster, || disk.writes() > writes).await;
            } else {
                cluster.sleep(second_run).await;
            }
            cluster.kill(id, Crash::Power);
            cluster.start(id);
        }))
        .await;
    }

    /// Restarts a member gracefully, as in an upgrade.
    async fn restart(&mut self) {
        Event::Restart.hit();
        let victim = self.victim();
        self.cluster.shut_down(victim).await;
        self.hold(1, 500).await;
        self.cluster.start(victim);
    }

    async fn pause(&mut self) {
        Event::Pause.hit();
        let victim = self.victim();
        self.world.pause(victim);
        // A frozen machine drops what it receives, so after the pause it does not know what it has missed.
        let is_frozen = self.rng.chance(1, 2);
        let others = self.cluster.others(&[victim]);
        if is_frozen {
            self.hold(0, 10).await;
            self.world.net().partition(&[victim], &others);
        }
        let max = self.rng.one_of(&[400, 2000, 5000]);
        self.hold(20, max).await;
        self.world.resume(victim);
        if is_frozen {
            self.hold(0, 300).await;
            others.into_iter().for_each(|other| self.world.net().reconnect(victim, other));
        }
    }

    async fn partition(&mut self) {
        Event::Partition.hit();
        let members = self.cluster.members();
        let mut minority = vec![self.victim()];
        if members.len() >= 5 && self.rng.chance(2, 3) {
            minority.push(self.rng.one_of(&self.cluster.others(&minority)));
            self.victims.clone_from(&minority);
        }
        let (net, majority) = (self.world.net().clone(), self.cluster.others(&minority));
        let links: Vec<_> =
            minority.iter().flat_map(|inside| majority.iter().map(|outside| (*inside, *outside))).collect();
        match self.rng.below(6) {
            0 => links.into_iter().for_each(|(inside, outside)| net.cut_one_way(inside, outside)),
            1 => links.into_iter().for_each(|(inside, outside)| net.cut_one_way(outside, inside)),
            // One member still reaches both sides.
            2 => net.partition(&minority, majority.get(1..).unwrap_or_default()),
            // A ring: each member reaches only its neighbors, and so a different majority.
            3 if members.len() >= 5 => {
                members.iter().zip(members.iter().cycle().skip(2)).for_each(|(a, b)| net.cut(*a, *b));
            }
            _ => net.partition(&minority, &majority),
        }
        self.hold(50, 2500).await;
        net.heal();
    }

    async fn degrade_links(&mut self) {
        Event::LossyLinks.hit();
        self.world.net().set_config(NetConfig {
            delay: (Duration::from_micros(500), Duration::from_millis(30)),
            late_one_in: 5,
            late_max: Duration::from_millis(400),
            doubling_percent: 0,
            lost_one_in: self.rng.one_of(&[4, 10, 25, 200]),
            duplicated_one_in: self.rng.one_of(&[3, 10, 200]),
        });
        self.hold(50, 2500).await;
        self.world.net().set_config(self.normal_net.clone());
    }

    async fn stall_disk(&mut self) {
        Event::StalledDisk.hit();
        let victim = self.victim();
        let (disk, stall_max) = (self.world.disk(victim), Duration::from_millis(700));
        disk.set_config(DiskConfig { stall_one_in: 3, stall_max, ..self.normal_disk.clone() });
        // Sometimes stall long enough to trigger a leadership transfer.
        let (min, max) = if self.rng.chance(1, 4) { (7000, 12_000) } else { (200, 2000) };
        self.hold(min, max).await;
        disk.set_config(self.normal_disk.clone());
    }

    /// Fills the disk of a running member. Others are skipped, because failing to start on a full disk is
    /// correct.
    async fn fill_disk(&mut self) {
        let victim = self.victim();
        if self.cluster.handle(victim).is_some() {
            Event::FullDisk.hit();
            self.world.disk(victim).set_full(true);
            if self.rng.chance(1, 2) {
                // Lose responses, so that writes are accepted before the alarm and retried after it.
                let other = self.rng.one_of(&self.cluster.others(&[victim]));
                self.world.net().cut_one_way(victim, other);
                self.hold(500, 1000).await;
                self.world.net().reconnect(victim, other);
            }
            self.hold(500, 4000).await;
            self.world.disk(victim).set_full(false);
        }
    }

    /// Makes a disk return I/O errors. The member may stop, but must recover once they end.
    async fn fail_disk(&mut self) {
        let victim = self.victim();
        self.world.disk(victim).set_error_rate(self.rng.one_of(&[3, 20, 100]));
        self.hold(20, 2000).await;
        self.world.disk(victim).set_error_rate(0);
        if self.rng.chance(1, 2) {
            // Reveal whether it relied on data that never left the page cache.
            self.hold(100, 500).await;
            self.cluster.kill(victim, Crash::Power);
            self.cluster.start(victim);
        }
    }

    /// Makes every fsync of every member slow.
    async fn slow_disks(&mut self) {
        Event::SlowDisks.hit();
        self.victims = self.cluster.members();
        let sync = Duration::from_millis(self.rng.one_of(&[50, 100, 300, 1000]));
        let slow = DiskConfig { sync: (sync / 2, sync), ..self.normal_disk.clone() };
        self.victims.iter().for_each(|id| self.world.disk(*id).set_config(slow.clone()));
        self.hold(500, 8000).await;
        self.victims.iter().for_each(|id| self.world.disk(*id).set_config(self.normal_disk.clone()));
    }

    async fn fill_history(&mut self) {
        Event::HistoryFault.hit();
        let victim = self.victim();
        self.world.history(victim).set_full(true);
        self.hold(200, 4000).await;
        self.world.history(victim).set_full(false);
    }

    async fn change_membership(&mut self) -> Result<(), Finding> {
        let Ok(mut operator) = self.operator.clone().try_lock_owned() else { return Ok(()) };
        if self.rng.chance(2, 3) {
            operator.replace(self.victim()).await
        } else {
            operator.add_temporary_learner().await
        }
    }
}

/// Waits for a moment at which `condition` holds, for up to a second.
async fn poll(cluster: &Cluster, condition: impl Fn() -> bool) {
    for _ in 0..POLLS_MAX {
        if condition() {
            return;
        }
        cluster.sleep(POLL_INTERVAL).await;
    }
}
