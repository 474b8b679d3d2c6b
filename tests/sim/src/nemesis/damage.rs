//! Silent damage to one member's files. The member must never act on damaged data. It either starts and catches
//! up, or reports the damage, after which the operator replaces it.

use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use checker::Finding;
use store_api::MemberId;

use super::Injector;
use crate::cluster::FailureKind;
use crate::coverage::Event;
use crate::env::Crash;
use crate::rules;
use crate::schedule::FaultKind;
use crate::workload::Client;

/// The time for which damage waits for evidence that the cluster is founded.
const FOUNDING_WAIT: Duration = Duration::from_secs(1);
/// The size of the part of a write in which a bit flip hits the first WAL frame.
const FRAME_HEAD_BYTES: u64 = 24;
/// The offset of the first frame in a WAL segment.
const SEGMENT_HEAD_BYTES: usize = 4096;

/// What happens to the files of a stopped member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Damage {
    FlipAnywhere,
    /// A bit flip in the last write to the WAL, which must not pass for a torn tail.
    FlipInLastWrite,
    TruncateFile,
    DeleteFile,
    DeleteNewestSegment,
    DeleteLog,
    Wipe,
}

const DAMAGES: [Damage; 10] = [
    Damage::FlipAnywhere,
    Damage::FlipInLastWrite,
    Damage::FlipInLastWrite,
    Damage::FlipInLastWrite,
    Damage::TruncateFile,
    Damage::DeleteFile,
    Damage::DeleteNewestSegment,
    Damage::DeleteLog,
    Damage::Wipe,
    Damage::Wipe,
];

impl Injector {
    /// Damages a member, restarts it, and replaces it if necessary.
    pub(super) async fn damage(&mut self, kind: FaultKind) -> Result<(), Finding> {
        let cluster = self.cluster.clone();
        let Ok(mut operator) = self.operator.clone().try_lock_owned() else { return Ok(()) };
        let mut retry = cluster.retry(FOUNDING_WAIT);
        while retry.attempt().await && !cluster.is_founded() {}
        if !cluster.is_founded() {
            return Ok(());
        }
        let victim = self.rng.one_of(&cluster.members());
        self.victims.push(victim);
        let (mut damage, mut absent) = (None, Vec::new());
        let mut was_rotating = false;
        match kind {
            FaultKind::BitFlip => {
                self.apply(victim, Damage::FlipAnywhere);
                self.hold(0, 3000).await;
            }
            FaultKind::MisdirectedWrite => {
                self.world.disk(victim).set_misdirecting(true);
                self.hold(100, 3000).await;
                self.world.disk(victim).set_misdirecting(false);
                cluster.shut_down(victim).await;
            }
            _ => {
                Event::DamageWhileStopped.hit();
                absent = self.stop_after_write(victim).await;
                let chosen = *damage.insert(self.rng.one_of(&DAMAGES));
                was_rotating = self.is_rotating(victim);
                self.apply(victim, chosen);
            }
        }
        // It may have stopped because it read the damage.
        while cluster.take_failure(victim).is_some() {}
        let has_started = self.try_start(victim, damage).await;
        if !absent.is_empty() {
            self.hold(1000, 2500).await;
            absent.into_iter().for_each(|id| cluster.start(id));
        }
        // A wiped member starts, and stops once a leader tells it that it is another incarnation.
        if !has_started? || damage == Some(Damage::Wipe) {
            Event::DamageRejected.hit();
            self.hold(0, 2000).await;
            let replaced = operator.replace(victim).await;
            // Other faults may have restarted it.
            while cluster.take_failure(victim).is_some() {}
            return replaced;
        }
        Event::DamageTolerated.hit();
        if was_rotating && damage == Some(Damage::DeleteNewestSegment) {
            return Ok(());
        }
        if let Some(lost @ (Damage::DeleteNewestSegment | Damage::DeleteLog)) = damage {
            let what = format!("member {victim} started after {lost:?}");
            cluster.recorder.report(rules::violation(rules::DETECTS_LOST_LOG, what, ""));
        }
        Ok(())
    }

    /// Kills `victim` just after it has acknowledged a write. In the worst case, only a bare quorum has that write,
    /// and its other members are killed too, so that the rest can elect a leader only with the victim's vote.
    /// Returns those members.
    async fn stop_after_write(&mut self, victim: MemberId) -> Vec<MemberId> {
        let cluster = self.cluster.clone();
        let leader = cluster.leader().unwrap_or(victim);
        let mut quorum = vec![victim];
        let is_worst_case = self.rng.chance(2, 3);
        if is_worst_case {
            quorum.extend(Some(leader).filter(|leader| *leader != victim));
            while quorum.len() <= cluster.members().len() / 2 {
                quorum.push(self.rng.one_of(&cluster.others(&quorum)));
            }
            self.world.net().partition(&quorum, &cluster.others(&quorum));
        }
        Client::new(&cluster).put_on(if is_worst_case { leader } else { victim }).await;
        quorum.iter().for_each(|id| cluster.kill(*id, Crash::Process));
        if is_worst_case {
            self.world.net().heal();
        }
        quorum.split_off(1)
    }

    /// Restarts the damaged member and returns whether it runs, as opposed to reporting the damage.
    async fn try_start(&self, victim: MemberId, damage: Option<Damage>) -> Result<bool, Finding> {
        let cluster = &self.cluster;
        cluster.restart(victim);
        let mut retry = cluster.recovery();
        while retry.attempt().await {
            match cluster.take_failure(victim) {
                Some(failure) if failure.kind == FailureKind::ReportedDamage => return Ok(false),
                // A leader can reach a wiped member before this loop has seen it run.
                Some(failure) if damage == Some(Damage::Wipe) && failure.reason.contains("lost its data") => {
                    return Ok(false);
                }
                Some(failure) => return Err(cluster.violation(rules::KEEPS_RUNNING, failure.reason)),
                None if cluster.handle(victim).is_some() => return Ok(true),
                None => {}
            }
        }
        Err(cluster.violation(rules::CONVERGES, format!("damaged member {victim} neither starts nor fails")))
    }

    /// Returns whether the newest WAL segment of `victim` has only its header, so that nothing is lost with it.
    fn is_rotating(&self, victim: MemberId) -> bool {
        let files = self.world.disk(victim).files();
        let newest = files.iter().rfind(is_segment);
        newest.is_some_and(|(_, content)| content.iter().skip(SEGMENT_HEAD_BYTES).all(|byte| *byte == 0))
    }

    fn apply(&mut self, victim: MemberId, damage: Damage) {
        let disk = self.world.disk(victim);
        let files = disk.files();
        let (Some((path, content)), Some((newest, _))) =
            (self.rng.pick(&files), files.iter().rfind(is_segment))
        else {
            // Only a disk mutant leaves a member without a WAL.
            return;
        };
        let mask = 1 << self.rng.below(8);
        let damaged = match damage {
            Damage::FlipAnywhere => {
                Event::BitFlip.hit();
                let used = content.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
                disk.damage(path, self.rng.below(used as u64), mask)
            }
            Damage::FlipInLastWrite => {
                Event::BitFlip.hit();
                let start = disk.last_write_offset(newest).unwrap_or(0);
                disk.damage(newest, start + self.rng.below(FRAME_HEAD_BYTES), mask)
            }
            Damage::TruncateFile => {
                disk.replace(path, content.slice(..self.rng.below(content.len() as u64) as usize))
            }
            Damage::DeleteFile => disk.delete(path),
            Damage::DeleteNewestSegment => disk.delete(newest),
            Damage::DeleteLog => files
                .iter()
                .filter(|(path, _)| path.starts_with("log"))
                .try_for_each(|(path, _)| disk.delete(path)),
            Damage::Wipe => {
                disk.wipe();
                self.world.history(victim).wipe();
                Ok(())
            }
        };
        damaged.expect("invariant: the files were just listed");
    }
}

fn is_segment((path, _): &&(PathBuf, Bytes)) -> bool {
    path.extension().is_some_and(|end| end == "seg")
}
