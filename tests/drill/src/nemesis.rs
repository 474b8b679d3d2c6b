//! Injects, holds and heals faults, like Jepsen's nemesis. Drills and `xebec jepsen` differ only in their
//! [`Target`].
//!
//! A fault is held until the history has evidence about it, however slow the host is: a request to each member
//! of the minority, and a write acknowledged by the majority.

mod plan;
pub(crate) mod process;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use checker::{Fault, Verdict};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use rand::Rng;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep};

pub(crate) use self::plan::Plan;
pub use self::plan::{Link, Nemesis, separate};
use self::process::{Clocks, DiskFault};
use crate::recorder::{Recorder, member_id, wait_until};

/// How long a fault is prolonged while evidence is missing.
const EVIDENCE_WAIT: Duration = Duration::from_secs(30);
/// The least time that a restarted member gets to serve again.
pub(crate) const RESTART_WAIT: Duration = Duration::from_secs(60);

/// A cluster that faults can be applied to. Members are indexes.
pub(crate) trait Target {
    /// Whether blocking one direction of a link also stalls the other, as dropping TCP's packets does.
    const STALLS_BOTH_WAYS: bool;

    fn names(&self) -> Vec<String>;
    fn pid(&self, member: usize) -> Result<Pid>;
    fn wal_dir(&self, member: usize) -> Result<PathBuf>;
    fn clocks(&self) -> Option<&Clocks>;
    /// Blocks exactly these links.
    async fn partition(&self, links: &[Link]) -> Result<()>;
    /// Makes the leader `from` hand over to `to`.
    async fn transfer(&self, from: usize, to: usize) -> Result<()>;
    /// Delays all traffic between members.
    fn delay(&self, _: Duration) -> Result<()> {
        bail!("this cluster's traffic cannot be delayed")
    }
    async fn compact(&self) -> Result<()> {
        bail!("this cluster cannot be compacted")
    }
    async fn leader(&self) -> Result<usize>;
    /// Kills a member and deletes its data. It returns as a new member during [`Target::recover`].
    async fn wipe(&self, member: usize) -> Result<()>;
    /// Starts members that are down, and returns whether all served within `limit`.
    async fn recover(&self, limit: Duration) -> Result<bool>;
}

/// A fault that is in effect.
pub(crate) struct Active<'a, T> {
    target: &'a T,
    recorder: &'a Recorder,
    plan: Plan,
    minority: Vec<usize>,
    /// The fault's index in the history.
    index: usize,
    pub(crate) from: u64,
    disk: Option<DiskFault>,
}

/// Applies `nemesis` to `victim` for about `duration`, heals it, and returns whether the cluster recovered.
pub(crate) async fn inject<T: Target>(
    target: &T,
    recorder: &Recorder,
    (nemesis, victim): (Nemesis, usize),
    duration: Duration,
    converge: Duration,
    random: &mut StdRng,
) -> Result<bool> {
    let victim = if nemesis == Nemesis::Transfer { target.leader().await? } else { victim };
    let plan = Plan::new(nemesis, &target.names(), victim, random);
    let active = Active::begin(target, recorder, plan, random).await?;
    active.hold(duration, random).await?;
    active.heal(converge).await
}

/// Picks the leader two times out of three, since faults there matter most.
pub(crate) async fn victim(target: &impl Target, random: &mut StdRng) -> Result<usize> {
    let members = target.names().len();
    let offset = if random.random_ratio(2, 3) { 0 } else { random.random_range(1..members) };
    Ok((target.leader().await? + offset) % members)
}

impl<'a, T: Target> Active<'a, T> {
    pub(crate) async fn begin(
        target: &'a T,
        recorder: &'a Recorder,
        plan: Plan,
        random: &mut StdRng,
    ) -> Result<Active<'a, T>> {
        let (victim, members) = (plan.victims[0], target.names().len());
        let (mut disk, mut minority) = (None, Vec::new());
        recorder.note(format!("fault: {}", plan.description));
        match plan.nemesis {
            Nemesis::Kill => process::end(target.pid(victim)?, Signal::SIGKILL).await?,
            Nemesis::Restart => process::end(target.pid(victim)?, Signal::SIGTERM).await?,
            Nemesis::Pause => process::pause(target.pid(victim)?).await?,
            Nemesis::Transfer => {
                target.transfer(victim, (victim + random.random_range(1..members)) % members).await?
            }
            Nemesis::Member => target.wipe(victim).await?,
            Nemesis::Delay => target.delay(Duration::from_millis(75))?,
            Nemesis::SlowDisk => {
                disk = Some(DiskFault::start(target.pid(victim)?, "delay_exit=200000").await?)
            }
            Nemesis::FullDisk => disk = Some(DiskFault::start(target.pid(victim)?, "error=ENOSPC").await?),
            Nemesis::DiskError => disk = Some(DiskFault::start(target.pid(victim)?, "error=EIO").await?),
            Nemesis::Corrupt => {
                let pid = target.pid(victim)?;
                process::pause(pid).await?;
                recorder.note(process::flip_bit(&target.wal_dir(victim)?, random)?);
                process::end(pid, Signal::SIGKILL).await?;
            }
            Nemesis::Clock | Nemesis::Compact | Nemesis::Flapping => {}
            Nemesis::Isolate | Nemesis::Partition | Nemesis::Majority | Nemesis::OneWay | Nemesis::Ring => {
                target.partition(&plan.links).await?;
                minority = plan::minorities(members, &plan.links);
            }
        }
        // Raft promises no progress while a leader can send but not receive.
        let is_symmetric =
            T::STALLS_BOTH_WAYS || plan.links.iter().all(|(from, to)| plan.links.contains(&(*to, *from)));
        let from = recorder.now();
        let mut history = recorder.history();
        history.faults.push(Fault {
            nemesis: plan.nemesis.name().to_owned(),
            description: plan.description.clone(),
            from,
            // A run that is aborted during the fault must claim nothing about it.
            until: from,
            recovered: None,
            members: plan.victims.iter().copied().map(member_id).collect(),
            minority: minority.iter().copied().map(member_id).collect(),
            must_serve: is_symmetric && minority.len() < members,
        });
        Ok(Active { target, recorder, plan, minority, index: history.faults.len() - 1, from, disk })
    }

    /// Keeps the fault up for `duration`, and then until there is evidence about it.
    pub(crate) async fn hold(&self, duration: Duration, random: &mut StdRng) -> Result<()> {
        let Active { target, recorder, plan, from, .. } = self;
        // The number of ticks depends on timing, and must not shift the run's later choices.
        let mut random: StdRng = rand::SeedableRng::from_rng(random);
        let (end, mut is_on) = (Instant::now() + duration, true);
        while Instant::now() < end {
            match plan.nemesis {
                Nemesis::Flapping => target.partition(if is_on { &plan.links } else { &[] }).await?,
                // Certificates are backdated by five minutes, so the clock goes back by less.
                Nemesis::Clock => self.shift_clock(if is_on {
                    random.random_range(1..=600)
                } else {
                    -random.random_range(1..=240_i64)
                })?,
                Nemesis::Compact => target.compact().await?,
                _ => {}
            }
            let millis = if plan.nemesis == Nemesis::Flapping { random.random_range(200..900) } else { 200 };
            sleep(Duration::from_millis(millis)).await;
            is_on = !is_on;
        }
        let must_serve = recorder.history().faults[self.index].must_serve;
        let members = target.names().len();
        wait_until(EVIDENCE_WAIT, async || {
            let served = (0..members).any(|member| recorder.progress(member).acknowledged_write > *from);
            (served || !must_serve)
                && self.minority.iter().all(|member| recorder.progress(*member).any > *from)
        })
        .await;
        Ok(())
    }

    fn shift_clock(&self, seconds: i64) -> Result<()> {
        let clocks = self.target.clocks().context("this cluster's clocks cannot be shifted")?;
        clocks.shift(self.target.pid(self.plan.victims[0])?, seconds)
    }

    /// Removes the fault and returns whether every member served again within `converge`.
    pub(crate) async fn heal(mut self, converge: Duration) -> Result<bool> {
        let (target, recorder, until) = (self.target, self.recorder, self.recorder.now());
        recorder.history().faults[self.index].until = until;
        let mut limit = converge;
        match self.plan.nemesis {
            Nemesis::Pause => process::signal(target.pid(self.plan.victims[0])?, Signal::SIGCONT)?,
            Nemesis::Delay => target.delay(Duration::ZERO)?,
            Nemesis::Clock => self.shift_clock(0)?,
            _ if !self.plan.links.is_empty() => target.partition(&[]).await?,
            _ => limit = limit.max(RESTART_WAIT),
        }
        if let Some(disk) = self.disk.take() {
            disk.stop().await;
        }
        let has_recovered = target.recover(limit).await?;
        if has_recovered {
            let now = recorder.now();
            recorder.history().faults[self.index].recovered = Some(now);
            recorder
                .note(format!("healed: every member serves again after {} ms", (now - until) / 1_000_000));
        } else {
            let verdict =
                Verdict::violation(format!("not converged {limit:?} after healing"), self.plan.description);
            recorder.finding("every member recovers", format!("{limit:?} without recovery"), verdict);
        }
        Ok(has_recovered)
    }
}
