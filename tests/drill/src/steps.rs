//! Runs the steps of a drill file. Faults are injected here; the other steps are the [`Workload`]'s.

mod victims;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use checker::Verdict;
use client::json::{items, text};
use rand::RngExt;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::file::scalars::{FaultKind, KindRef, NodeRef};
use crate::file::spec::{FaultStep, Step};
use crate::harness::Harness;
use crate::nemesis::{Active, Nemesis, Plan, RESTART_WAIT, Target, separate};
use crate::recorder::wait_until;
use crate::workload::Workload;

/// Whether the drill can go on. Before it stops, a finding says why.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    Continue,
    Stop,
}

struct Runner<'a, 'h, 'w> {
    harness: &'a mut Harness<'h>,
    /// `None` on a live cluster.
    workload: Option<&'a Workload<'w>>,
    active: Option<Active<'h, Cluster>>,
    /// Whether the file has begun a phase for the next fault or healing, which otherwise gets one of its own.
    has_phase: bool,
}

pub(crate) async fn run(harness: &mut Harness<'_>, workload: Option<&Workload<'_>>) -> Result<()> {
    let options = harness.options;
    let spec = &options.drill.spec;
    let turns = if spec.by.is_empty() { vec![None] } else { spec.by.iter().copied().map(Some).collect() };
    let mut runner = Runner { harness, workload, active: None, has_phase: false };
    let started = Instant::now();
    let mut rounds = 0;
    while rounds < options.runs || started.elapsed() < options.duration {
        rounds += 1;
        for by in &turns {
            let played = Box::pin(runner.play(&spec.steps, *by)).await;
            // The history can be collected only from a whole cluster, so this follows an error too.
            let healed = runner.heal().await;
            if [played?, healed?].contains(&Flow::Stop) {
                return Ok(());
            }
        }
    }
    Ok(())
}

impl Runner<'_, '_, '_> {
    async fn play(&mut self, steps: &[Step], by: Option<FaultKind>) -> Result<Flow> {
        for (index, step) in steps.iter().enumerate() {
            if self.step(step, by).await.with_context(|| format!("steps[{index}]"))? == Flow::Stop {
                return Ok(Flow::Stop);
            }
        }
        Ok(Flow::Continue)
    }

    async fn step(&mut self, step: &Step, by: Option<FaultKind>) -> Result<Flow> {
        let workload = self.workload;
        let workload = || workload.context("a live drill has no application");
        if matches!(step, Step::Apply(_) | Step::Xebec(_)) {
            workload()?.await_api().await;
        }
        match step {
            Step::Phase(title) => {
                self.harness.phase(title).await;
                self.has_phase = true;
            }
            Step::Sleep(time) => sleep(time.pick(&mut self.harness.random)).await,
            Step::Apply(path) => workload()?.apply(&self.harness.options.drill.files[path]).await?,
            Step::Xebec(args) => workload()?.command(args).await?,
            Step::Wait(wait) => {
                return Ok(if workload()?.wait(wait).await { Flow::Continue } else { Flow::Stop });
            }
            Step::Fault(fault) => return Box::pin(self.fault(fault, by)).await,
            Step::Heal => return self.heal().await,
        }
        Ok(Flow::Continue)
    }

    async fn default_phase(&mut self, title: &str) {
        if !self.has_phase {
            self.harness.phase(title).await;
        }
        self.has_phase = false;
    }

    fn impaired(&self) -> Vec<usize> {
        self.active.as_ref().map(Active::victims).unwrap_or_default()
    }

    async fn fault(&mut self, fault: &FaultStep, by: Option<FaultKind>) -> Result<Flow> {
        if fault.chance.is_some_and(|chance| !self.harness.random.random_bool(chance)) {
            return Ok(Flow::Continue);
        }
        let kind = match fault.kind {
            KindRef::Fixed(kind) => kind,
            KindRef::By => by.expect("invariant: a valid drill with $by has a list"),
        };
        let [NodeRef::Each(role)] = fault.nodes[..] else { return self.inject(kind, fault).await };
        for (number, _) in (1..).zip(victims::with_role(self.harness.cluster, role)) {
            let turn = FaultStep { nodes: vec![NodeRef::Numbered(role, number)], ..fault.clone() };
            if self.inject(kind, &turn).await? == Flow::Stop {
                return Ok(Flow::Stop);
            }
        }
        Ok(Flow::Continue)
    }

    async fn plan(&mut self, kind: FaultKind, fault: &FaultStep) -> Result<Plan> {
        let impaired = self.impaired();
        let Harness { cluster, random, .. } = &mut *self.harness;
        let references = [&fault.nodes[..], &fault.from].concat();
        let mut nodes = victims::resolve(cluster, &references, &impaired, random).await?;
        let others = nodes.split_off(fault.nodes.len());
        nodes.sort_unstable();
        nodes.dedup();
        let names = cluster.node_names();
        let (nemesis, links) = match kind {
            FaultKind::Store(Nemesis::Hold) => {
                let plan = Plan::hold(&cluster.names(), nodes[0], &others, fault.one_way.into());
                ensure!(!plan.links.is_empty(), "{}: no master is on the other side", plan.description);
                return Ok(plan);
            }
            FaultKind::Store(nemesis) => {
                return Ok(match fault.mbit {
                    Some(mbit) => Plan::thin(nemesis, &cluster.names(), nodes[0], mbit),
                    None => Plan::new(nemesis, &cluster.names(), nodes[0], random),
                });
            }
            FaultKind::Cut => {
                let plan = Plan::cut(&names, nodes, &others, fault.one_way.into());
                ensure!(!plan.links.is_empty(), "{}: no node is on the other side", plan.description);
                return Ok(plan);
            }
            FaultKind::Kill => (Nemesis::Kill, Vec::new()),
            FaultKind::Freeze => (Nemesis::Pause, Vec::new()),
            FaultKind::Restart => (Nemesis::Restart, Vec::new()),
            FaultKind::Crash => (Nemesis::Kill, separate(names.len(), &nodes)),
        };
        let listed: Vec<&str> = nodes.iter().map(|node| names[*node].as_str()).collect();
        Ok(Plan {
            nemesis,
            victims: nodes,
            links,
            bandwidth: None,
            description: format!("{} {}", kind.name(), listed.join(" and ")),
        })
    }

    async fn inject(&mut self, kind: FaultKind, fault: &FaultStep) -> Result<Flow> {
        let Harness { cluster, recorder, .. } = *self.harness;
        let listed: Vec<String> = fault.nodes.iter().map(NodeRef::to_string).collect();
        self.default_phase(&format!("Fault: {} ({})", kind.name(), listed.join(" and "))).await;
        let plan = self.plan(kind, fault).await?;
        let nodes = plan.victims.clone();
        let earlier = self.impaired();
        cluster.set_impaired([&earlier[..], &nodes].concat());

        let random = &mut self.harness.random;
        let active = match &mut self.active {
            Some(active) => {
                active.add(plan, random).await?;
                active
            }
            none => none.insert(Active::begin(cluster, recorder, vec![plan], random).await?),
        };
        if kind == FaultKind::Crash {
            for node in nodes {
                cluster.nodes()?.kill_host(node)?;
            }
        }
        let Some(duration) = fault.duration else { return Ok(Flow::Continue) };
        active.hold(duration.pick(random), random).await?;
        if earlier.is_empty() {
            if self.harness.options.step {
                self.harness.phase("Heal").await;
            }
            return self.recover().await;
        }
        active.lift_last().await?;
        cluster.set_impaired(earlier);
        Ok(Flow::Continue)
    }

    async fn heal(&mut self) -> Result<Flow> {
        if self.active.is_some() {
            self.default_phase("Heal").await;
        }
        self.recover().await
    }

    /// Removes all faults, and waits for the masters and the workers.
    async fn recover(&mut self) -> Result<Flow> {
        let impaired = self.impaired();
        let Some(active) = self.active.take() else { return Ok(Flow::Continue) };
        let Harness { cluster, recorder, options, .. } = *self.harness;
        active.drop_untested_claims();
        if !active.heal(options.converge).await? {
            return Ok(Flow::Stop);
        }
        for worker in impaired.into_iter().filter(|node| *node >= cluster.apis.len()) {
            let from = recorder.now();
            let name = &cluster.node_names()[worker];
            if !await_worker(cluster, name).await? {
                let violation =
                    Verdict::violation(format!("{name} is not back {RESTART_WAIT:?} after healing"), "");
                recorder.finding(
                    "every worker recovers",
                    name,
                    recorder.missed_deadline(from, RESTART_WAIT, violation).await,
                );
                return Ok(Flow::Stop);
            }
            recorder.step(format!("{name} is back"), "It renews its lease again, so it may run pods again.");
        }
        cluster.set_impaired(Vec::new());
        Ok(Flow::Continue)
    }
}

/// Returns whether a worker came back. Its Node may have been Ready all along, so it must also renew its lease.
async fn await_worker(cluster: &Cluster, name: &str) -> Result<bool> {
    let lease = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{name}");
    let before = cluster.get(&lease).await?;
    let is_renewed = |now: Value| now["spec"]["renewTime"] != before["spec"]["renewTime"];
    let is_ready = |node: Value| {
        let mut conditions = items(&node["status"]["conditions"]).iter();
        conditions.any(|condition| condition["type"] == "Ready" && text(&condition["status"]) == "True")
    };
    let is_back = async || {
        sleep(Duration::from_millis(200)).await;
        cluster.get(&lease).await.is_ok_and(is_renewed)
            && cluster.get(&format!("/api/v1/nodes/{name}")).await.is_ok_and(is_ready)
    };
    Ok(wait_until(RESTART_WAIT, is_back).await)
}
