//! Runs the checks of a worker in rounds, and keeps their conditions for the kubelet to publish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use client::k8s_openapi::api::coordination::v1::Lease;
use client::k8s_openapi::api::core::v1::{Node, NodeStatus, ObjectReference};
use client::{EventQueue, Informer, ObjectKey};
use component_base::{BlockingQueue, Health, Impact};
use futures::future::BoxFuture;
use network::Links;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::cni::{self, Bridge, Configuration};
use crate::config::Config;
use crate::finding::{Check, Finding, Outcome, PATIENCE};
use crate::pod_network::{self, Peer, choose_peers};
use crate::probe_pod::{ProbePod, Role, ensure_bridge};
use crate::tracker::{Condition, Tracker};
use crate::{clock, disk, firewall};

/// The pause between rounds in a cluster of up to [`NODES_PER_INTERVAL`] nodes.
const INTERVAL: Duration = Duration::from_secs(10);
/// Each round opens one connection to a master. The pause grows so that all nodes together open 50 per second.
const NODES_PER_INTERVAL: u32 = 500;
/// The pause while a finding awaits confirmation.
const DOUBT_INTERVAL: Duration = Duration::from_secs(5);
/// The pause while the masters or the first CNI configuration are awaited.
const WAIT_INTERVAL: Duration = Duration::from_secs(1);
/// The time that the proxy and DNS get to load their objects, in which nothing is reported.
const STARTUP_TIME: Duration = Duration::from_secs(30);
/// The age of the last lease renewal beyond which the masters count as unavailable. Renewals are 10 s apart. It is below
/// [`PATIENCE`], so that what fails only with the masters is never confirmed.
const RENEWAL_AGE_MAX: Duration = PATIENCE.saturating_sub(Duration::from_secs(2));
/// The other nodes that one round probes.
const PEERS_PER_ROUND: usize = 3;
/// The pause between test writes, which would otherwise keep an idle disk or SD card busy.
const WRITE_INTERVAL: Duration = Duration::from_secs(60);
const FILE_TIMEOUT: Duration = Duration::from_secs(10);
/// A disk that unpacks large images can stall for tens of seconds.
const HUNG_DISK_PATIENCE: Duration = Duration::from_secs(60);

/// The continuous checks of one node.
#[derive(Debug)]
pub struct Detector {
    config: Config,
    /// When the node Lease was last renewed, and what that showed of the clock.
    renewal: Mutex<Option<(Instant, Outcome)>>,
    /// The conditions of the checks that have come to a result.
    conditions: Mutex<BTreeMap<Check, Condition>>,
}

/// The checks that a [`Detector`] runs. The conditions of the others say that they have no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Only the worker's clock and background jobs, which need no privileges.
    Worker,
    /// Also the host's disk, CNI plugins and pod network.
    Host,
}

/// What the kubelet provides to a running [`Detector`].
pub struct Environment {
    /// All Nodes.
    pub nodes: Informer<Node>,
    /// The worker's background jobs.
    pub health: Health,
    /// Which checks run.
    pub scope: Scope,
    /// Where Events go.
    pub events: EventQueue,
    /// The object that they are about.
    pub node: ObjectReference,
    /// Called when [`Detector::conditions`] has changed.
    pub on_change: Box<dyn Fn() + Send + Sync>,
}

impl Detector {
    /// Creates a detector whose checks have not run yet.
    pub fn new(config: Config) -> Detector {
        Detector { config, renewal: Mutex::default(), conditions: Mutex::default() }
    }

    /// Records the response to a renewal of the node Lease. The checks pause while there are no renewals.
    pub fn record_renewal(&self, lease: &Lease) {
        *self.renewal.lock() = Some((Instant::now(), clock::check(lease)));
    }

    /// Returns the conditions to publish. A problem in `published` stays until its check has come to a result, so a
    /// restart does not hide it.
    pub fn conditions(&self, published: &NodeStatus) -> Vec<Condition> {
        let known = self.conditions.lock();
        let condition = |check: Check| {
            if let Some(condition) = known.get(&check) {
                return condition.clone();
            }
            match published
                .conditions
                .iter()
                .flatten()
                .find(|old| old.type_ == check.condition() && old.status == "True")
            {
                Some(old) => Condition {
                    kind: check.condition(),
                    is_problem: true,
                    reason: old.reason.clone().unwrap_or_default(),
                    message: old.message.clone().unwrap_or_default(),
                },
                None => Condition::not_checked(check, "the check has no result yet"),
            }
        };
        Check::ALL.map(condition).into()
    }

    /// Runs the checks until the future is dropped, which also removes the probe pods.
    pub fn run(self: Arc<Detector>, environment: Environment) -> BoxFuture<'static, ()> {
        let rounds = Rounds {
            files: BlockingQueue::new(&self.config.dir.display().to_string(), FILE_TIMEOUT),
            last_peer: self.config.node_name.clone(),
            detector: self,
            environment,
            trackers: BTreeMap::new(),
            probes: None,
            written_at: None,
        };
        Box::pin(rounds.run())
    }
}

/// The worker's probe pods.
struct Probes {
    bridge: Bridge,
    client: ProbePod,
    _server: ProbePod,
}

/// The state that one round leaves for the next.
struct Rounds {
    detector: Arc<Detector>,
    environment: Environment,
    trackers: BTreeMap<Check, Tracker>,
    files: BlockingQueue,
    probes: Option<Probes>,
    /// The name after which the next round's peers begin.
    last_peer: String,
    /// When the last test write was made.
    written_at: Option<Instant>,
}

impl Rounds {
    async fn run(mut self) {
        let detector = self.detector.clone();
        let saved = self.files.run(move || detector.config.save()).await;
        if let Err(error) = saved.map_err(anyhow::Error::from).flatten() {
            tracing::warn!(%error, "failed to save the settings for `xebec doctor`");
        }
        self.environment.nodes.wait_for_version(1).await;
        let started = Instant::now();
        loop {
            if self.clock().is_none() {
                self.trackers.values_mut().for_each(Tracker::drop_doubts);
                sleep(WAIT_INTERVAL).await;
                continue;
            }
            let nodes = self.environment.nodes.list();
            let mut outcomes = match self.environment.scope {
                Scope::Host => self.check_host_and_network(&nodes).await,
                Scope::Worker => Vec::new(),
            };
            // The masters may have failed during the round.
            let Some(clock) = self.clock() else { continue };
            outcomes.extend([(Check::Clock, clock), (Check::Tasks, check_tasks(&self.environment.health))]);
            let is_starting = started.elapsed() < STARTUP_TIME;
            for (check, outcome) in outcomes {
                self.record(check, outcome, is_starting).await;
            }
            let pause = if is_starting && self.probes.is_none() {
                WAIT_INTERVAL
            } else if self.trackers.values().any(Tracker::has_doubts) {
                DOUBT_INTERVAL
            } else {
                interval(nodes.len())
            };
            drop(nodes);
            sleep(pause).await;
        }
    }

    /// Returns what the last renewal showed of the clock, or `None` if the masters are unavailable.
    fn clock(&self) -> Option<Outcome> {
        let (at, outcome) = self.detector.renewal.lock().clone()?;
        (at.elapsed() <= RENEWAL_AGE_MAX).then_some(outcome)
    }

    async fn check_host_and_network(&mut self, nodes: &[Arc<Node>]) -> Vec<(Check, Outcome)> {
        let is_write_due = self.written_at.is_none_or(|at| at.elapsed() >= WRITE_INTERVAL)
            || self.trackers.get(&Check::Disk).is_some_and(|tracker| !tracker.is_clean());
        if is_write_due {
            self.written_at = Some(Instant::now());
        }
        let detector = self.detector.clone();
        let read = self.files.run(move || {
            let config = &detector.config;
            let disk =
                if is_write_due { disk::check_writes(&config.dir) } else { disk::check_space(&config.dir) };
            let configuration = Configuration::read(&config.cni_conf_dir);
            let plugins = cni::check(configuration.as_ref(), config.cni_bin_dir.as_deref());
            (disk, plugins, cni::find_bridge(configuration.as_ref()))
        });
        match read.await {
            Ok((disk, plugins, bridge)) => {
                let network = match bridge {
                    Ok(bridge) => self.check_network(bridge, nodes).await,
                    Err(why) => self.skip_network(why),
                };
                vec![(Check::Disk, disk.into()), (Check::Cni, plugins), (Check::Network, network)]
            }
            Err(error) => {
                let hung =
                    Finding::failure("DiskUnresponsive", error.to_string(), "look for I/O errors in `dmesg`");
                vec![(Check::Disk, Some(hung.after(HUNG_DISK_PATIENCE)).into())]
            }
        }
    }

    fn skip_network(&mut self, why: String) -> Outcome {
        self.probes = None;
        Outcome::Skipped(why)
    }

    async fn check_network(&mut self, bridge: Bridge, nodes: &[Arc<Node>]) -> Outcome {
        let name = self.detector.config.node_name.clone();
        let own = self.environment.nodes.get(&ObjectKey::new("", &name));
        if own.and_then(|node| pod_network::pod_cidr(&node)) != Some(bridge.pod_cidr) {
            return self
                .skip_network("the CNI configuration does not have the Node's pod CIDR yet".to_owned());
        }
        let peers = choose_peers(nodes, &name, &self.last_peer, PEERS_PER_ROUND);
        let findings = self.probe(bridge, &peers).await.unwrap_or_else(|error| {
            vec![Finding::failure(
                "PodAttachFailed",
                format!("cannot attach a pod to the network: {error:#}"),
                "run `xebec doctor`, which checks the kernel's features",
            )]
        });
        // A peer that fails must be probed again, to confirm that or to see it recover.
        if findings.is_empty()
            && let Some(last) = peers.last()
        {
            self.last_peer.clone_from(&last.name);
        }
        Outcome::Checked(findings)
    }

    async fn probe(&mut self, bridge: Bridge, peers: &[Peer]) -> Result<Vec<Finding>> {
        let links = Links::open(None)?;
        let has_links = links.find(&Role::Server.link()).await?.is_some()
            && links.find(&Role::Client.link()).await?.is_some();
        let probes = match self.probes.take() {
            Some(probes) if has_links && probes.bridge == bridge => probes,
            _ => {
                ensure_bridge(&links, &bridge).await?;
                let server = ProbePod::attach(&links, &bridge, Role::Server).await?;
                let client = ProbePod::attach(&links, &bridge, Role::Client).await?;
                Probes { bridge, client, _server: server }
            }
        };
        let probes = self.probes.insert(probes);
        Ok(pod_network::check(&probes.client, &links, &probes.bridge, &self.detector.config, peers).await)
    }

    /// Updates the condition of `check`, and reports a change.
    async fn record(&mut self, check: Check, outcome: Outcome, is_starting: bool) {
        let (tracker, now) = (self.trackers.entry(check).or_default(), Instant::now());
        tracker.observe(outcome, now);
        if !is_starting {
            firewall::explain(tracker.confirm(now), self.detector.config.pod_cidr).await;
        }
        let Some(new) = tracker.condition(check) else { return };
        let has_doubts = tracker.has_doubts();
        // One finding has replaced another, and is not confirmed yet.
        if !new.is_problem && has_doubts && self.is_reported(check) {
            return;
        }
        let old = self.detector.conditions.lock().insert(check, new.clone());
        if old.as_ref() == Some(&new) {
            return;
        }
        let Environment { events, node, on_change, .. } = &self.environment;
        if new.is_problem {
            tracing::warn!(
                condition = new.kind,
                reason = new.reason,
                problem = new.message,
                "node check failed"
            );
            events.warning(node.clone(), new.reason, new.message);
        } else if old.is_some_and(|old| old.is_problem) {
            tracing::info!(condition = new.kind, "node check recovered");
            events.normal(node.clone(), format!("{}Resolved", new.kind), new.message);
        }
        on_change();
    }

    fn is_reported(&self, check: Check) -> bool {
        self.detector.conditions.lock().get(&check).is_some_and(|condition| condition.is_problem)
    }
}

/// Returns the pause between rounds in a cluster of `nodes`.
fn interval(nodes: usize) -> Duration {
    let nodes = u32::try_from(nodes).unwrap_or(u32::MAX);
    INTERVAL * nodes.max(NODES_PER_INTERVAL) / NODES_PER_INTERVAL
}

fn check_tasks(health: &Health) -> Outcome {
    let mut findings = Vec::new();
    for report in health.reports() {
        let Some(problem) = report.problem else { continue };
        let message = format!("task {} is {}: {}", report.name, problem.state, problem.reason);
        let finding = match report.impact {
            Impact::Warning => Finding::warning("TaskFailing", message, problem.remedy),
            Impact::Degraded | Impact::Unready => Finding::failure("TaskFailing", message, problem.remedy),
        };
        findings.push(finding.about(&report.name));
    }
    Outcome::Checked(findings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_cluster_sends_the_masters_no_more_than_a_medium_one() {
        assert_eq!([0, 500, 5000].map(|nodes| interval(nodes).as_secs()), [10, 10, 100]);
    }
}
