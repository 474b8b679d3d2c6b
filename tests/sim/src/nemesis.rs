//! The fault injector (a nemesis, in Jepsen's terms): crashes of one or all members, partitions, lossy links,
//! stalled and full disks, and wall clock jumps.

use std::time::Duration;

use store_api::{MemberId, MemberRole};

use crate::cluster::Cluster;
use crate::env::{Crash, DiskConfig, NetConfig, SimRng, record};

/// Counts of the faults injected in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Faults {
    /// Crashes of a single member.
    pub crashes: u64,
    /// Simultaneous crashes of several or all members.
    pub mass_crashes: u64,
    /// Leadership transfers and graceful restarts.
    pub handovers: u64,
    /// Network partitions.
    pub partitions: u64,
    /// Periods of lossy links or stalled or full disks, and wall clock jumps.
    pub degradations: u64,
    /// Corrupted or full history databases.
    pub history_faults: u64,
    /// Member replacements and temporary learners.
    pub changes: u64,
    /// Members quarantined after diverging from the majority.
    pub quarantines: u64,
}

/// Number of 200 µs polls for which a crash waits for an unsynced directory operation.
const UNSYNCED_POLLS_MAX: u64 = 5_000;

/// Injects faults until `until`, then heals the network.
pub(crate) async fn run(cluster: Cluster, until: Duration) -> Faults {
    let rng = cluster.world().rng("nemesis");
    let normal_net = cluster.world().net().config();
    let normal_disk = cluster.world().disk(MemberId(1)).config();
    let mut nemesis = Nemesis { cluster, rng, normal_net, normal_disk, faults: Faults::default() };
    while nemesis.cluster.world().now() < until {
        // Alternate between bursts of faults and time to recover.
        let (min, max) = if nemesis.rng.chance(1, 3) { (20, 400) } else { (500, 4000) };
        let quiet = nemesis.rng.duration(Duration::from_millis(min), Duration::from_millis(max));
        nemesis.cluster.sleep(quiet).await;
        nemesis.inject_fault();
    }
    nemesis.heal();
    nemesis.faults
}

struct Nemesis {
    cluster: Cluster,
    rng: SimRng,
    normal_net: NetConfig,
    normal_disk: DiskConfig,
    faults: Faults,
}

impl Nemesis {
    fn inject_fault(&mut self) {
        match self.rng.below(100) {
            // Only a full-cluster crash exposes data that no disk had synced.
            0..25 => self.crash_all(),
            25..42 => self.crash_one(),
            42..46 => self.crash_most(),
            46..50 => self.crash_twice(),
            50..54 => self.restart(),
            54..62 => self.transfer(),
            62..77 => self.cut(),
            77..84 => self.degrade_links(),
            84..89 => self.stall_disks(),
            89..96 => self.damage_history(),
            96..97 => self.jump_clock(),
            97..98 => self.fill_history(),
            _ => self.fill_disk(),
        }
    }

    fn members(&self) -> Vec<MemberId> {
        self.cluster.members()
    }

    /// Picks a random member, with a bias toward the leader.
    fn victim(&mut self) -> MemberId {
        let leads = |id: &MemberId| {
            self.cluster.handle(*id).is_some_and(|store| store.status().role == MemberRole::Leader)
        };
        let leaders: Vec<MemberId> = self.members().into_iter().filter(leads).collect();
        let from = if self.rng.chance(1, 2) && !leaders.is_empty() { leaders } else { self.members() };
        from[self.rng.below(from.len() as u64) as usize]
    }

    fn crash_kind(&mut self) -> Crash {
        if self.rng.chance(4, 5) { Crash::Power } else { Crash::Process }
    }

    fn crash(&mut self, id: MemberId, crash_kind: Crash, down_max: Duration) {
        self.cluster.kill(id, crash_kind);
        let down = self.rng.duration(Duration::from_millis(20), down_max);
        let cluster = self.cluster.clone();
        self.cluster.world().spawn(async move {
            cluster.sleep(down).await;
            cluster.start(id);
        });
    }

    fn crash_one(&mut self) {
        self.faults.crashes += 1;
        let victim = self.victim();
        // Sometimes stay down long enough to need a snapshot.
        let down_max = if self.rng.chance(1, 3) { 5000 } else { 800 };
        let crash_kind = self.crash_kind();
        self.crash(victim, crash_kind, Duration::from_millis(down_max));
    }

    /// Kills every process while it has an unsynced directory operation, and cuts the power soon after the
    /// restart. This checks that recovery syncs whatever it relies on.
    fn crash_twice(&mut self) {
        self.faults.mass_crashes += 1;
        let second_run = self.rng.duration(Duration::from_millis(1), Duration::from_millis(700));
        for id in self.members() {
            let cluster = self.cluster.clone();
            self.cluster.world().spawn(async move {
                let disk = cluster.world().disk(id);
                for _ in 0..UNSYNCED_POLLS_MAX {
                    if disk.unsynced_names() > 0 {
                        break;
                    }
                    cluster.sleep(Duration::from_micros(200)).await;
                }
                cluster.kill(id, Crash::Process);
                cluster.start(id);
                cluster.sleep(second_run).await;
                cluster.kill(id, Crash::Power);
                cluster.start(id);
            });
        }
    }

    /// Restarts a member gracefully, as in an upgrade.
    fn restart(&mut self) {
        self.faults.handovers += 1;
        let victim = self.victim();
        let down = self.rng.duration(Duration::from_millis(1), Duration::from_millis(500));
        let cluster = self.cluster.clone();
        self.cluster.world().spawn(async move {
            cluster.shut_down(victim).await;
            cluster.sleep(down).await;
            cluster.start(victim);
        });
    }

    fn transfer(&mut self) {
        self.faults.handovers += 1;
        let from = self.victim();
        let to = self.members()[self.rng.below(self.members().len() as u64) as usize];
        self.cluster.transfer(from, to);
    }

    fn crash_all(&mut self) {
        self.faults.mass_crashes += 1;
        // Simulate a shared power supply.
        let crash_kind = self.crash_kind();
        for id in self.members() {
            self.crash(id, crash_kind, Duration::from_millis(300));
        }
    }

    fn crash_most(&mut self) {
        self.faults.mass_crashes += 1;
        let spared = self.victim();
        let crash_kind = self.crash_kind();
        for id in self.members() {
            if id != spared {
                self.crash(id, crash_kind, Duration::from_millis(1000));
            }
        }
    }

    fn cut(&mut self) {
        self.faults.partitions += 1;
        let victim = self.victim();
        let others: Vec<MemberId> = self.members().into_iter().filter(|id| *id != victim).collect();
        let net = self.cluster.world().net().clone();
        match self.rng.below(4) {
            0 => others.iter().for_each(|other| net.cut_one_way(victim, *other)),
            1 => others.iter().for_each(|other| net.cut_one_way(*other, victim)),
            2 => net.cut(victim, others[0]),
            _ => net.partition(&[victim], &others),
        }
        self.heal_later();
    }

    /// Heals the network after a delay, so that the run keeps making progress.
    fn heal_later(&mut self) {
        let fault_length = self.rng.duration(Duration::from_millis(50), Duration::from_millis(2500));
        let (cluster, normal_net) = (self.cluster.clone(), self.normal_net.clone());
        self.cluster.world().spawn(async move {
            cluster.sleep(fault_length).await;
            cluster.world().net().heal();
            cluster.world().net().set_config(normal_net);
        });
    }

    fn degrade_links(&mut self) {
        self.faults.degradations += 1;
        record(format_args!("links are degraded"));
        let bad = NetConfig {
            delay: (Duration::from_micros(500), Duration::from_millis(30)),
            late_one_in: 5,
            late_max: Duration::from_millis(400),
            lost_one_in: 4 + self.rng.below(20),
        };
        self.cluster.world().net().set_config(bad);
        self.heal_later();
    }

    fn stall_disks(&mut self) {
        self.faults.degradations += 1;
        let victim = self.victim();
        record(format_args!("disk {victim} stalls"));
        let disk = self.cluster.world().disk(victim);
        let normal = self.normal_disk.clone();
        let mut stalling = normal.clone();
        stalling.stall_one_in = 3;
        stalling.stall_max = Duration::from_millis(700);
        disk.set_config(stalling);
        // Sometimes stall long enough to trigger a leadership transfer.
        let (min, max) = if self.rng.chance(1, 4) { (7000, 12_000) } else { (200, 2000) };
        let fault_length = self.rng.duration(Duration::from_millis(min), Duration::from_millis(max));
        let cluster = self.cluster.clone();
        self.cluster.world().spawn(async move {
            cluster.sleep(fault_length).await;
            disk.set_config(normal);
        });
    }

    /// Steps a member's wall clock by up to one day.
    fn jump_clock(&mut self) {
        self.faults.degradations += 1;
        let victim = self.victim();
        let seconds = self.rng.below(2 * 86_400).cast_signed() - 86_400;
        self.cluster.world().jump_wall_clock(victim, seconds);
    }

    fn damage_history(&mut self) {
        let victim = self.victim();
        self.faults.history_faults += u64::from(self.cluster.world().history(victim).damage());
    }

    fn fill_history(&mut self) {
        self.faults.history_faults += 1;
        let victim = self.victim();
        let history = self.cluster.world().history(victim);
        history.set_full(true);
        let fault_length = self.rng.duration(Duration::from_millis(200), Duration::from_millis(4000));
        let cluster = self.cluster.clone();
        self.cluster.world().spawn(async move {
            cluster.sleep(fault_length).await;
            history.set_full(false);
        });
    }

    /// Fills the disk of a running member. Others are skipped, because failing to start on a full disk is
    /// correct.
    fn fill_disk(&mut self) {
        let victim = self.victim();
        if self.cluster.handle(victim).is_none() {
            return;
        }
        self.faults.degradations += 1;
        let disk = self.cluster.world().disk(victim);
        disk.set_full(true);
        let fault_length = self.rng.duration(Duration::from_millis(500), Duration::from_millis(4000));
        let cluster = self.cluster.clone();
        self.cluster.world().spawn(async move {
            cluster.sleep(fault_length).await;
            disk.set_full(false);
        });
    }

    fn heal(&mut self) {
        let net = self.cluster.world().net();
        net.heal();
        net.set_config(self.normal_net.clone());
    }
}
