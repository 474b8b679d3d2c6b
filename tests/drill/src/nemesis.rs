//! Injects, holds and heals faults, like Jepsen's nemesis. Drills and `xebec jepsen` differ only in their
//! [`Target`].
//!
//! A fault is held until the history has evidence about it, however slow the host is: a request to each member
//! of the minority, and two seconds in which the majority acknowledges writes steadily.

mod held_links;
pub(crate) mod large_values;
mod plan;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use checker::{Fault, Verdict};
use futures::future::try_join_all;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
pub use testbed::Link;
use testbed::peer_links::PeerLinks;
use tokio::time::{Instant, sleep};

use self::plan::Expectation;
pub(crate) use self::plan::Plan;
pub use self::plan::{Combination, InvalidCombination, Nemesis, separate};
use crate::coverage::State;
use crate::processes::{DiskFailure, Processes, Repair};
use crate::recorder::{Recorder, member_id, wait_until};
use crate::report::why;

/// How long a fault is prolonged while evidence is missing.
const EVIDENCE_WAIT: Duration = Duration::from_secs(30);
/// The least time that a restarted member gets to serve again.
pub(crate) const RESTART_WAIT: Duration = Duration::from_secs(60);

/// What a fault entitles a member to, until the cluster has recovered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Excuse {
    /// Its disk returns errors, so it may exit. It must start again.
    DiskErrors,
    /// Its data is damaged, so it may also refuse to start.
    Damage,
}

/// A cluster that faults can be applied to. Members are indexes.
pub(crate) trait Target {
    /// Whether blocking one direction of a link also stalls the other, as dropping TCP's packets does.
    const STALLS_BOTH_WAYS: bool;
    /// The size of the largest value that [`Target::write_large`] can store.
    const VALUE_BYTES_MAX: usize;

    fn names(&self) -> Vec<String>;
    /// Returns the names of the members, followed by those of any workers.
    fn node_names(&self) -> Vec<String> {
        self.names()
    }
    fn processes(&self) -> Result<&dyn Processes>;
    /// Sends a member a signal, and waits until it has exited.
    async fn stop(&self, member: usize, signal: Signal) -> Result<()>;
    /// Starts a member that was stopped.
    fn start(&self, _: usize) -> Result<()> {
        bail!("this cluster starts its members by itself")
    }
    /// Lets a supervisor start a stopped member again.
    fn release(&self, _: usize) {}
    /// Announces a fault after which a member may exit by itself.
    fn excuse(&self, _: usize, _: Excuse) {}
    /// Kills all members, loses some of what they have not synced, and describes the losses.
    async fn cut_power(&self, _: &mut StdRng) -> Result<String> {
        bail!("this cluster's power cannot be cut")
    }
    /// Blocks exactly these links.
    async fn partition(&self, links: &[Link]) -> Result<()>;
    /// Makes the leader `from` hand over to `to`.
    async fn transfer(&self, from: usize, to: usize) -> Result<()>;
    /// Returns the proxy that carries the traffic between the members.
    fn links(&self) -> Result<&PeerLinks>;
    /// Writes `value` through `member` to a key outside the history, and returns whether that was acknowledged.
    async fn write_large(&self, member: usize, value: Vec<u8>) -> bool;
    async fn compact(&self) -> Result<()> {
        bail!("this cluster cannot be compacted")
    }
    async fn leader(&self) -> Result<usize>;
    /// Kills a member and deletes its data. It returns as a new member during [`Target::recover`].
    async fn wipe(&self, member: usize) -> Result<()>;
    /// Starts members that are down, and returns whether all served within `limit`.
    async fn recover(&self, limit: Duration) -> Result<bool>;
}

/// One fault, or several overlapping ones, in effect.
pub(crate) struct Active<'a, T> {
    target: &'a T,
    recorder: &'a Recorder,
    plans: Vec<Plan>,
    minority: Vec<usize>,
    /// The fault's index in the history.
    index: usize,
    pub(crate) from: u64,
    /// Whether a fault has ended before the others, so that its member may still be starting.
    has_lifted: bool,
    /// What ends the disk faults of each plan.
    disks: Vec<Vec<Repair>>,
}

/// Applies each nemesis to its victim, holds them together for about `duration`, heals them, and returns whether the
/// cluster recovered.
pub(crate) async fn inject<T: Target>(
    target: &T,
    recorder: &Recorder,
    faults: &[(Nemesis, usize)],
    duration: Duration,
    converge: Duration,
    random: &mut StdRng,
) -> Result<bool> {
    let mut plans = Vec::new();
    for (nemesis, victim) in faults.iter().copied() {
        let victim = if nemesis == Nemesis::Transfer { target.leader().await? } else { victim };
        plans.push(Plan::new(nemesis, &target.names(), victim, random));
    }
    let active = Active::begin(target, recorder, plans, random).await?;
    active.hold(duration, random).await?;
    active.heal(converge).await
}

/// Picks the leader two times out of three, since faults there matter most.
pub(crate) async fn victim(target: &impl Target, random: &mut StdRng) -> Result<usize> {
    let members = target.names().len();
    let offset = if random.random_ratio(2, 3) { 0 } else { random.random_range(1..members) };
    Ok((target.leader().await? + offset) % members)
}

/// Puts one fault into effect, and returns what ends the disk faults that it started.
async fn apply(
    target: &impl Target,
    recorder: &Recorder,
    plan: &Plan,
    random: &mut StdRng,
) -> Result<Vec<Repair>> {
    let (victim, members) = (plan.victims[0], target.names().len());
    let stop = |signal| try_join_all(plan.victims.iter().map(move |victim| target.stop(*victim, signal)));
    let disk_faults = async |failure| {
        let processes = target.processes()?;
        try_join_all(plan.victims.iter().map(|victim| processes.break_disk(*victim, failure))).await
    };
    match plan.nemesis {
        Nemesis::Kill | Nemesis::KillMajority | Nemesis::KillAll => drop(stop(Signal::SIGKILL).await?),
        Nemesis::Restart => drop(stop(Signal::SIGTERM).await?),
        // The number of unsynced sectors depends on timing, and must not shift the run's later choices.
        Nemesis::PowerCut => recorder.note(Box::pin(target.cut_power(&mut StdRng::from_rng(random))).await?),
        Nemesis::Pause => {
            for victim in &plan.victims {
                target.processes()?.pause(*victim).await?;
            }
        }
        Nemesis::Transfer => {
            target.transfer(victim, (victim + random.random_range(1..members)) % members).await?
        }
        Nemesis::Member => target.wipe(victim).await?,
        Nemesis::Delay => target.links()?.change(|links| links.delay = Duration::from_millis(75)),
        Nemesis::HeavyTail => {
            target.links()?.change(|links| links.heavy_tail = Some(StdRng::from_rng(random)))
        }
        Nemesis::ThinLink | Nemesis::ThinLinks => {
            target.links()?.change(|links| links.bandwidth.clone_from(&plan.bandwidth))
        }
        Nemesis::SlowDisk | Nemesis::SlowDisks => return disk_faults(DiskFailure::Slow).await,
        Nemesis::FullDisk | Nemesis::DiskError => {
            target.excuse(victim, Excuse::DiskErrors);
            let failure =
                if plan.nemesis == Nemesis::FullDisk { DiskFailure::Full } else { DiskFailure::Error };
            return disk_faults(failure).await;
        }
        Nemesis::Corrupt => {
            target.excuse(victim, Excuse::Damage);
            target.processes()?.pause(victim).await?;
            recorder.note(target.processes()?.corrupt_log(victim, random)?);
            stop(Signal::SIGKILL).await?;
        }
        Nemesis::Clock | Nemesis::Compact | Nemesis::Flapping | Nemesis::Hold => {}
        // Links are blocked for all overlapping faults together.
        Nemesis::Isolate | Nemesis::Partition | Nemesis::Majority | Nemesis::OneWay | Nemesis::Ring => {}
    }
    if matches!(plan.nemesis, Nemesis::KillAll | Nemesis::PowerCut) {
        for member in plan.victims.iter().filter(|member| !plan.failed(members).contains(member)) {
            target.start(*member)?;
        }
    }
    Ok(Vec::new())
}

impl<'a, T: Target> Active<'a, T> {
    pub(crate) async fn begin(
        target: &'a T,
        recorder: &'a Recorder,
        plans: Vec<Plan>,
        random: &mut StdRng,
    ) -> Result<Active<'a, T>> {
        let mut active = Active {
            target,
            recorder,
            plans: Vec::new(),
            minority: Vec::new(),
            index: 0,
            from: 0,
            has_lifted: false,
            disks: Vec::new(),
        };
        for plan in plans {
            active.push(plan, random).await?;
        }
        active.open_record();
        Ok(active)
    }

    /// Adds a fault. The history gets a new entry whenever the faults change, since what must hold changes too.
    pub(crate) async fn add(&mut self, plan: Plan, random: &mut StdRng) -> Result<()> {
        self.close_record();
        self.push(plan, random).await?;
        self.open_record();
        Ok(())
    }

    /// Puts a cut in the place of the faults, which must all be cuts.
    pub(crate) async fn replace_cuts(&mut self, plan: Plan, random: &mut StdRng) -> Result<()> {
        self.plans.clear();
        self.disks.clear();
        self.add(plan, random).await
    }

    /// Removes the newest of several faults.
    pub(crate) async fn lift_last(&mut self) -> Result<()> {
        self.close_record();
        self.pop().await?;
        self.has_lifted = true;
        self.open_record();
        Ok(())
    }

    /// Returns the nodes that the faults are applied to, in order.
    pub(crate) fn victims(&self) -> Vec<usize> {
        let victims: BTreeSet<usize> = self.plans.iter().flat_map(|plan| &plan.victims).copied().collect();
        victims.into_iter().collect()
    }

    async fn push(&mut self, plan: Plan, random: &mut StdRng) -> Result<()> {
        self.disks.push(Box::pin(apply(self.target, self.recorder, &plan, random)).await?);
        for state in plan.nemesis.link_states() {
            state.add(&mut self.recorder.history(), 0);
        }
        let has_links = !plan.links.is_empty();
        self.plans.push(plan);
        if has_links {
            self.block_links(&[]).await?;
        }
        Ok(())
    }

    async fn pop(&mut self) -> Result<()> {
        let Some(plan) = self.plans.pop() else { return Ok(()) };
        for repair in self.disks.pop().into_iter().flatten() {
            repair.await;
        }
        match plan.nemesis {
            Nemesis::Pause => {
                for victim in &plan.victims {
                    self.target.processes()?.resume(*victim)?;
                }
            }
            Nemesis::Delay | Nemesis::Hold => {
                self.target.links()?.change(|links| links.delay = Duration::ZERO)
            }
            Nemesis::HeavyTail => self.target.links()?.change(|links| links.heavy_tail = None),
            Nemesis::ThinLink | Nemesis::ThinLinks => {
                self.target.links()?.change(|links| links.bandwidth = None)
            }
            Nemesis::Clock => self.shift_clock(&plan, 0)?,
            _ if !plan.links.is_empty() => self.block_links(&[]).await?,
            _ => {}
        }
        for node in plan.failed(self.target.names().len()) {
            self.target.release(*node);
        }
        Ok(())
    }

    /// Blocks the links that the faults cut all the time, and `flapping`.
    async fn block_links(&self, flapping: &[Link]) -> Result<()> {
        let steady =
            self.plans.iter().filter(|plan| !matches!(plan.nemesis, Nemesis::Flapping | Nemesis::Hold));
        let links: BTreeSet<Link> = steady.flat_map(|plan| &plan.links).chain(flapping).copied().collect();
        self.target.partition(&Vec::from_iter(links)).await
    }

    /// Withdraws what the history demands of a fault that ends before there could be evidence, such as an election.
    pub(crate) fn drop_untested_claims(&self) {
        let Active { recorder, minority, from, .. } = self;
        if Duration::from_nanos(recorder.now() - from) >= EVIDENCE_WAIT {
            return;
        }
        let has_served = recorder.has_served_steadily(*from);
        let tested = minority.iter().copied().filter(|member| recorder.progress(*member).any > *from);
        let tested = tested.map(member_id).collect();
        let fault = &mut recorder.history().faults[self.index];
        fault.must_serve &= has_served;
        fault.minority = tested;
    }

    fn close_record(&self) {
        self.drop_untested_claims();
        self.recorder.end_fault(self.index);
    }

    /// Returns whether Raft promises progress under the faults. It does not while a leader can send but not receive,
    /// or while messages may take longer than an election timeout.
    fn can_progress(&self) -> bool {
        let is_symmetric = |plan: &Plan| {
            T::STALLS_BOTH_WAYS || plan.links.iter().all(|(from, to)| plan.links.contains(&(*to, *from)))
        };
        let is_timely = |plan: &Plan| !matches!(plan.nemesis, Nemesis::HeavyTail | Nemesis::Hold);
        Expectation::of(self.target.names().len(), &self.plans).has_quorum
            && self.plans.iter().all(|plan| is_symmetric(plan) && is_timely(plan))
    }

    fn open_record(&mut self) {
        let Active { target, recorder, plans, .. } = &*self;
        let members = target.names().len();
        let Expectation { minority, .. } = Expectation::of(members, plans);
        // On thin links, a large value may hold up all writes for a while, so `large_values` has a rule of its own.
        let must_serve = self.can_progress() && plans.iter().all(|plan| plan.bandwidth.is_none());
        let (victims, workers): (Vec<usize>, Vec<usize>) =
            self.victims().into_iter().partition(|node| *node < members);
        let names = target.node_names();
        let name = |member: &usize| names.get(*member).cloned();
        let links = plans.iter().flat_map(|plan| &plan.links);
        let from = recorder.now();
        let index = recorder.begin_fault(Fault {
            nemesis: plans.iter().map(|plan| plan.nemesis.name()).collect::<Vec<_>>().join("+"),
            description: plans.iter().map(|plan| plan.description.as_str()).collect::<Vec<_>>().join("; "),
            from,
            // A run that is aborted during the fault must claim nothing about it.
            until: from,
            recovered: None,
            members: victims.into_iter().map(member_id).collect(),
            minority: minority.iter().copied().map(member_id).collect(),
            must_serve,
            workers: workers.iter().filter_map(name).collect(),
            cut: links.filter_map(|(from, to)| name(from).zip(name(to))).collect(),
            down: plans.iter().flat_map(|plan| plan.failed(members)).filter_map(name).collect(),
        });
        self.minority = minority;
        self.index = index;
        self.from = self.recorder.history().faults[index].from;
    }

    /// Keeps the fault up for `duration`, and then until there is evidence about it.
    pub(crate) async fn hold(&self, duration: Duration, random: &mut StdRng) -> Result<()> {
        let Active { target, recorder, plans, .. } = self;
        // The number of choices depends on timing, and must not shift the run's later choices.
        let mut for_ticks = StdRng::from_rng(random);
        let mut for_holds = StdRng::from_rng(&mut for_ticks);
        let mut for_values = StdRng::from_rng(&mut for_ticks);
        let end = Instant::now() + duration;
        let holds = async {
            if let Some(plan) = plans.iter().find(|plan| plan.nemesis == Nemesis::Hold) {
                held_links::run(target.links()?, recorder, plan, duration, &mut for_holds).await;
            }
            Ok(())
        };
        let values = async {
            if let Some(bandwidth) = plans.iter().find_map(|plan| plan.bandwidth.as_ref()) {
                large_values::run(*target, recorder, bandwidth, end, self.can_progress(), &mut for_values)
                    .await;
            }
            Ok(())
        };
        tokio::try_join!(Box::pin(self.tick_until(end, &mut for_ticks)), holds, Box::pin(values))?;
        self.await_evidence().await;
        Ok(())
    }

    /// Drives the faults that act periodically.
    async fn tick_until(&self, end: Instant, random: &mut StdRng) -> Result<()> {
        let Active { target, plans, .. } = self;
        let mut is_on = true;
        while Instant::now() < end {
            let mut millis = 200;
            for plan in plans {
                match plan.nemesis {
                    Nemesis::Flapping => {
                        self.block_links(if is_on { &plan.links } else { &[] }).await?;
                        millis = random.random_range(200..900);
                    }
                    Nemesis::Clock if is_on => self.shift_clock(plan, random.random_range(1..=600))?,
                    // Certificates are backdated by five minutes, so the clock goes back by less.
                    Nemesis::Clock => self.shift_clock(plan, -random.random_range(1..=240_i64))?,
                    Nemesis::Compact => target.compact().await?,
                    _ => {}
                }
            }
            sleep(Duration::from_millis(millis)).await;
            is_on = !is_on;
        }
        Ok(())
    }

    async fn await_evidence(&self) {
        let Active { recorder, minority, from, .. } = self;
        let must_serve = recorder.history().faults[self.index].must_serve;
        wait_until(EVIDENCE_WAIT, async || {
            (!must_serve || recorder.has_served_steadily(*from))
                && minority.iter().all(|member| recorder.progress(*member).any > *from)
        })
        .await;
    }

    fn shift_clock(&self, plan: &Plan, seconds: i64) -> Result<()> {
        self.target.processes()?.shift_clock(plan.victims[0], seconds)
    }

    /// Removes the fault and returns whether every member served again within `converge`.
    pub(crate) async fn heal(mut self, converge: Duration) -> Result<bool> {
        let (target, recorder, until) = (self.target, self.recorder, self.recorder.now());
        recorder.history().faults[self.index].until = until;
        let may_restart = |plan: &Plan| match plan.nemesis {
            Nemesis::Pause | Nemesis::Delay | Nemesis::Clock => false,
            Nemesis::Kill => true,
            _ => plan.links.is_empty(),
        };
        let limit = if self.has_lifted || self.plans.iter().any(may_restart) {
            converge.max(RESTART_WAIT)
        } else {
            converge
        };
        while !self.plans.is_empty() {
            self.pop().await?;
        }
        let has_recovered = target.recover(limit).await?;
        // The proxy counts messages when they arrive, so its counters are complete only now.
        if let Ok(links) = target.links() {
            for (state, count) in links.account(|links| std::mem::take(&mut links.reached)) {
                State::Chunk(state).add(&mut recorder.history(), count);
            }
        }
        if has_recovered {
            let now = recorder.now();
            recorder.history().faults[self.index].recovered = Some(now);
            recorder.step(
                format!("healed: every member serves again after {} ms", (now - until) / 1_000_000),
                why::RECOVERED,
            );
        } else {
            let description = recorder.history().faults[self.index].description.clone();
            let verdict = Verdict::violation(format!("not converged {limit:?} after healing"), description);
            let verdict = recorder.missed_deadline(until, limit, verdict).await;
            recorder.finding("every member recovers", format!("{limit:?} without recovery"), verdict);
        }
        Ok(has_recovered)
    }
}
