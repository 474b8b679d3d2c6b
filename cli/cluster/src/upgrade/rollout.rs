//! Asks the servers what they run, and carries out the steps of a [`Plan`].

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use component_base::env;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Method, StatusCode};
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::clients::admin::Masters;
use crate::clients::ca_rotation::kubelet;
use crate::status::{self, Assessment, Verdict};
use crate::upgrade::plan::{Address, Plan, Server};
use crate::upgrade::protocol::{Action, Installed, PATH, Request, State};

const POLL: Duration = Duration::from_millis(500);
/// The time for which a restarted master must keep running before the next server restarts.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// The further time for which the first master and the first worker must keep running.
const CANARY_TIME: Duration = Duration::from_secs(15);
/// The number of servers that every later step checks again: the masters, and the workers that restarted first.
pub const WATCHED_MAX: usize = 32;
/// The time to wait for a healthy cluster at the start, since an interrupted run may have left a server restarting.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval at which a long wait reports its reason.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);
const CONCURRENT_QUERIES: usize = 16;
/// The Lease that names the last master process which any command has asked to restart.
const TURN_PATH: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases/xebec-upgrade";
/// The time after which a master that has kept serving is assumed never to have received that request.
const TURN_DURATION: Duration = Duration::from_secs(60);

/// An upgrade of one cluster.
pub struct Rollout<'a> {
    /// The cluster.
    pub masters: &'a Masters,
    /// The nodes that are neither restarted nor required to be healthy.
    pub skipped_nodes: &'a [String],
    /// Whether it is enough that all masters are ready, even if the cluster is not healthy.
    pub allow_degraded: bool,
    /// The time allowed for the restarts of one step, and again for the cluster to become healthy.
    pub timeout: Duration,
    /// Receives the reason for a long wait.
    pub report_wait: &'a dyn Fn(&str),
}

impl Rollout<'_> {
    /// Checks the cluster's health, and returns its servers and the name of the master that holds the leader lease.
    pub fn survey(&self) -> LocalBoxFuture<'_, Result<(Vec<Server>, String)>> {
        Box::pin(self.retry(Instant::now() + START_TIMEOUT.min(self.timeout), async || {
            let holder = self.check_health().await?;
            let queries = stream::iter(self.list_servers().await?).map(async |server| {
                let state = self.send(&server, &Action::Describe).await?;
                anyhow::Ok(Server { state, ..server })
            });
            Ok((queries.buffered(CONCURRENT_QUERIES).try_collect().await?, holder))
        }))
    }

    /// Waits until the cluster is healthy. Fails if one of the `watched` servers no longer has the process that its state
    /// describes. Health does not show that: a supervisor restarts a master, and a Node stays Ready without its worker.
    pub async fn wait_until_healthy(&self, watched: &[Server]) -> Result<()> {
        let deadline = Instant::now() + self.timeout;
        self.retry(deadline, async || self.check_health().await).await?;
        for server in watched {
            let now = self.retry(deadline, async || self.send(server, &Action::Describe).await).await?;
            ensure!(
                now.map(|now| now.started) == server.started(),
                "{server} started, but did not keep running"
            );
        }
        Ok(())
    }

    /// Restarts the servers of one step of `plan`, and adds their new processes to `watched`. Waits until they work and the
    /// cluster is healthy.
    pub fn run_step<'a>(
        &'a self,
        plan: &'a Plan,
        step: &'a [Server],
        watched: &'a mut Vec<Server>,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let deadline = Instant::now() + self.timeout;
            // A colocated worker has its final process only once its master has restarted.
            let concurrency = if step[0].is_master() { 1 } else { step.len() };
            let restarts = stream::iter(step).map(|server| self.restart(plan, server, deadline));
            let restarted: Vec<State> = restarts.buffered(concurrency).try_collect().await?;
            if plan.is_canary(&step[0]) {
                (self.report_wait)(&format!("{} must keep running for {CANARY_TIME:?}", step[0]));
                sleep(CANARY_TIME).await;
            }
            for (server, state) in step.iter().zip(restarted) {
                watched.push(Server { state: Some(state), ..server.clone() });
            }
            self.wait_until_healthy(watched).await?;
            watched.sort_by_key(|server| !server.is_master());
            watched.truncate(WATCHED_MAX);
            Ok(())
        })
    }

    /// Restarts one server, and returns the state of its new process once that has had time to fail.
    async fn restart(&self, plan: &Plan, server: &Server, deadline: Instant) -> Result<State> {
        // Any request or response may be lost in the restart, so the action is repeated until a new process responds.
        let attempt = async || {
            let state = self.send(server, &Action::Describe).await?;
            let state = state.with_context(|| format!("{server} has not been restarted by hand"))?;
            let is_blocked = match &state.installed {
                Installed::Running => plan.action != Action::RaiseFeatureLevel,
                Installed::Other(build) => plan.action != Action::RestartInto(build.clone()),
                Installed::Unusable(_) => true,
            };
            // A colocated worker can have a new process of the old binary, until its master restarts.
            let awaits_master = state.is_colocated && state.installed != Installed::Running;
            if is_blocked || (Some(state.started) != server.started() && !awaits_master) {
                return Ok(state);
            }
            if server.is_master() {
                self.take_turn(server, &state).await?;
            }
            self.send(server, &plan.action).await?;
            bail!("{server} is still shutting down")
        };
        let state = self.retry(deadline, attempt).await?;
        if let Installed::Unusable(reason) = &state.installed {
            bail!("{server} cannot start its installed binary, {reason}");
        }
        ensure!(
            state.installed == Installed::Running && state.running == plan.target,
            "{server} runs {}, and its host no longer has the binary of the plan",
            state.running
        );
        ensure!(
            plan.action != Action::RaiseFeatureLevel || !state.has_unused_features(),
            "{server} has restarted at its former feature level"
        );
        if server.is_master() {
            sleep(SETTLE_TIME).await;
            return Ok(state);
        }
        // A Node stays Ready for a while without its worker. Only a new heartbeat shows that the new process works.
        let before = self.retry(deadline, async || self.last_heartbeat(server).await).await?;
        let has_renewed = async || {
            ensure!(self.last_heartbeat(server).await? != before, "{server} has not renewed its Lease");
            Ok(())
        };
        self.retry(deadline, has_renewed).await?;
        Ok(state)
    }

    /// Records that `master` is about to restart. Fails unless all masters are ready, and none was asked to restart by
    /// another command. Each master's health is checked between the read and the conditional write of the record.
    async fn take_turn(&self, master: &Server, state: &State) -> Result<()> {
        let admin = self.masters.admin()?;
        let (status, last) = admin.request_any(Method::GET, TURN_PATH, None).await?;
        ensure!(status.is_success() || status == StatusCode::NOT_FOUND, "{}", last["message"]);
        let field = |name: &str| last["spec"][name].as_str().unwrap_or_default();
        let taken_at: Timestamp = field("renewTime").parse().unwrap_or_default();
        if let Some((name, started)) = field("holderIdentity").split_once(' ')
            && name != master.name
            && env::now().duration_since(taken_at).unsigned_abs() < TURN_DURATION
            && let Some((_, url)) = self.masters.urls.iter().find(|(known, _)| known == name)
        {
            let other = Server { name: name.to_owned(), address: Address::Master(url.clone()), state: None };
            let now = self.send(&other, &Action::Describe).await?;
            ensure!(
                now.is_none_or(|now| now.started.to_string() != started),
                "another `xebec upgrade` is restarting {other}"
            );
        }
        self.check_health().await?;
        let (leases, name) = TURN_PATH.rsplit_once('/').expect("invariant: it is a path");
        let lease = json!({
            "metadata": {"name": name, "resourceVersion": last["metadata"]["resourceVersion"]},
            "spec": {
                "holderIdentity": format!("{} {}", master.name, state.started),
                "renewTime": format!("{:.6}", env::now()),
            },
        });
        let (method, path) =
            if status.is_success() { (Method::PUT, TURN_PATH) } else { (Method::POST, leases) };
        let (status, response) = admin.request_any(method, path, Some(&lease)).await?;
        ensure!(status.is_success(), "failed to write the Lease {name}: {}", response["message"]);
        Ok(())
    }

    /// Fails unless a server may restart. Returns the name of the master that holds the leader lease.
    async fn check_health(&self) -> Result<String> {
        let mut report = status::collect(None, self.masters).await?;
        if let Some(nodes) = &mut report.nodes {
            nodes.retain(|node| !self.skipped_nodes.contains(&node.name));
        }
        let Assessment { report, verdict, reasons, .. } = Assessment::of(report);
        let problem = format!("the cluster's status is `{}`: {}", verdict.name(), reasons.join("; "));
        // No flag overrides this, because the restart of a second master could cost the quorum.
        let are_masters_ready = report.members.iter().all(|master| master.ready);
        ensure!(are_masters_ready && report.disagreements.is_empty(), "{problem}");
        ensure!(
            verdict == Verdict::Healthy || self.allow_degraded,
            "{problem} (--skip-node ignores a node; pass --allow-degraded only if the installed binary is the fix)"
        );
        let holder = report.leader_lease.context(problem)?.holder;
        // The masters were listed when the command started, perhaps from a kubeconfig that names only some of them.
        let known: BTreeSet<&String> = self.masters.urls.iter().map(|(name, _)| name).collect();
        for (_, url) in &self.masters.urls {
            let members = self.masters.admin()?.status(url).await?.members;
            let actual: BTreeSet<&String> = members.iter().map(|member| &member.name).collect();
            ensure!(
                actual == known,
                "the masters are {actual:?}, but this command found {known:?}; run it again"
            );
        }
        Ok(holder)
    }

    async fn list_servers(&self) -> Result<Vec<Server>> {
        let server = |name, address| Server { name, address, state: None };
        let masters = self.masters.urls.iter().cloned();
        let mut servers: Vec<Server> =
            masters.map(|(name, url)| server(name, Address::Master(url))).collect();
        let (_, url) = self.masters.urls.first().context("the cluster has no masters")?;
        let nodes = self.masters.admin()?.nodes(url).await?;
        for name in self.skipped_nodes {
            let exists = nodes.iter().any(|node| node["metadata"]["name"] == name.as_str());
            ensure!(exists, "invalid --skip-node: there is no node {name:?}");
        }
        for node in &nodes {
            let name = &node["metadata"]["name"];
            if !self.skipped_nodes.iter().any(|skipped| name == skipped) {
                let no_address = || format!("node {name} has no address; leave it out with --skip-node");
                let (name, host, port) = kubelet(node).with_context(no_address)?;
                servers.push(server(name, Address::Worker(host, port)));
            }
        }
        Ok(servers)
    }

    async fn last_heartbeat(&self, worker: &Server) -> Result<Value> {
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", worker.name);
        let (status, lease) = self.masters.admin()?.request_any(Method::GET, &path, None).await?;
        ensure!(status.is_success(), "failed to read the Lease of {worker}: {}", lease["message"]);
        Ok(lease["spec"]["renewTime"].clone())
    }

    /// Sends an action to a server. Returns `None` if the server's release predates the endpoint.
    async fn send(&self, server: &Server, action: &Action) -> Result<Option<State>> {
        // Any master can pass the action on to a worker.
        let (urls, kubelet) = match &server.address {
            Address::Master(url) => (vec![url], None),
            Address::Worker(host, port) => {
                let urls = self.masters.urls.iter().map(|(_, url)| url).collect();
                (urls, Some((server.name.clone(), host.clone(), *port)))
            }
        };
        let (admin, request) = (self.masters.admin()?, Request { action: action.clone(), kubelet });
        let mut outcome = Ok(None);
        for url in urls {
            match admin.post(url, PATH, &request).await {
                Ok(reply) if reply.status.is_success() => return Ok(serde_json::from_slice(&reply.body)?),
                Ok(reply) if reply.status == StatusCode::NOT_FOUND => {}
                Ok(reply) => outcome = Err(anyhow!("{server}: {}", reply.message())),
                Err(error) => outcome = Err(error.context(format!("{server} does not respond"))),
            }
        }
        outcome
    }

    /// Repeats `attempt` until it succeeds, or returns its last error at the deadline.
    async fn retry<T>(&self, deadline: Instant, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
        let mut reported = Instant::now();
        loop {
            let error = match attempt().await {
                Err(error) if Instant::now() < deadline => error,
                outcome => return outcome,
            };
            if reported.elapsed() >= REPORT_INTERVAL {
                (self.report_wait)(&format!("{error:#}"));
                reported = Instant::now();
            }
            sleep(POLL).await;
        }
    }
}
