//! Marks the Lease of a silent node as fenced (ADR 26); `controllers::fenced_pods` then deletes its pods.
//!
//! The [`Monitor`] that decides this must see the renewals on every master. That is why this is not a controller, whose
//! caches stand still on the masters that do not lead.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use apimachinery::GroupResource;
use cluster::clients::admin::Admin;
use component_base::{BlockingQueue, Impact, Job, Task, Tasks, env};
use fencing::{
    ANNOTATION, Answer, Check, HOLDER_ANNOTATION, Holder, LEASE_NAMESPACE, Leadership, Monitor, Phase, Poll,
    Question, Record, Renewal, Timing,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Method, StatusCode};
use jiff::Timestamp;
use registry::{Followed, codec, follow, keys};
use store::{KeyValue, StoreHandle};
use tokio::time::{Instant, sleep_until};

use crate::fencing_endpoint::FencingHandler;
use crate::loopback::Loopback;

const TIMING: Timing = Timing::STANDARD;
/// The pause after a failed attempt, each of which costs a TLS handshake with every master.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for the masters to answer, which allows for a handshake over a slow link.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// Promises that a node got before the quorum returned delay its fencing by up to one wait.
const JOB: Job = Job::new(
    "fence-monitor",
    Impact::Degraded,
    "check that the masters reach each other's API port; if the node is off, delete its pods with --force",
)
.tolerating(TIMING.wait);
const FOLLOWER: Job =
    Job::new("node-leases", Impact::Degraded, "restart this master if the problem persists");

/// Starts the job.
pub(crate) fn start(
    pki: PathBuf,
    store: StoreHandle,
    api: Loopback,
    endpoint: Arc<FencingHandler>,
    tasks: &Tasks,
) {
    let fencer = Arc::new(Fencer { files: cluster::pki::access_queue(&pki), pki, store, api, endpoint });
    let health = tasks.health().clone();
    tasks.spawn(JOB, move |task| fencer.clone().run(task, health.register(FOLLOWER)));
}

/// Decodes a Lease with armed pods, and the copy of the worker that has written it.
fn decode(kv: &KeyValue) -> Option<(Renewal, Option<Holder>)> {
    // The Leases of other nodes are not decoded.
    if !str::from_utf8(&kv.value).ok()?.contains(ANNOTATION) {
        return None;
    }
    let lease = codec::decode(&kv.value).ok()?;
    let renewed: Timestamp = lease["spec"]["renewTime"].as_str()?.parse().ok()?;
    let record =
        Record::parse(lease["metadata"]["annotations"][ANNOTATION].as_str()?, renewed.as_microsecond())?;
    if record.phase != Phase::Armed {
        return None;
    }
    let node = lease["metadata"]["name"].as_str()?.to_owned();
    let holder = lease["metadata"]["annotations"][HOLDER_ANNOTATION].as_str();
    let holder = holder.and_then(|holder| Holder::parse(holder, record.renewal));
    Some((Renewal { node, record, revision: kv.mod_revision.0, seen: env::boot_time() }, holder))
}

struct Fencer {
    pki: PathBuf,
    files: BlockingQueue,
    store: StoreHandle,
    api: Loopback,
    endpoint: Arc<FencingHandler>,
}

impl Fencer {
    async fn run(self: Arc<Fencer>, task: Task, following: Task) {
        let prefix =
            keys::collection_prefix(&GroupResource::new("coordination.k8s.io", "leases"), LEASE_NAMESPACE);
        let mut leases = follow(&self.store, vec![prefix], following);
        let mut monitor = Monitor::new(env::boot_time());
        let mut check_at = Instant::now();
        loop {
            tokio::select! {
                followed = leases.next() => match followed {
                    Followed::Page { kvs, is_last, .. } => {
                        kvs.iter().for_each(|kv| self.observe(&mut monitor, kv));
                        if is_last {
                            monitor.finish_list().iter().for_each(|gone| self.endpoint.observe(&gone.node, None));
                        }
                    }
                    Followed::Changes { events, .. } => events.iter().for_each(|event| self.observe(&mut monitor, &event.kv)),
                    Followed::Interrupted => monitor.forget(),
                },
                () = sleep_until(check_at), if !monitor.is_idle() => {
                    let pause = Box::pin(self.check(&mut monitor, &task)).await;
                    check_at = Instant::now() + pause;
                }
            }
            if monitor.is_idle() {
                task.succeed();
            }
        }
    }

    fn observe(&self, monitor: &mut Monitor, kv: &KeyValue) {
        if let Some((renewal, holder)) = decode(kv) {
            self.endpoint.observe(&renewal.node, holder);
            monitor.arm(&kv.key, renewal);
        } else if let Some(last) = monitor.disarm(&kv.key) {
            self.endpoint.observe(&last.node, None);
        }
    }

    /// Fences the nodes that are due, and returns the pause before the next check.
    async fn check(&self, monitor: &mut Monitor, task: &Task) -> Duration {
        let status = self.store.status();
        let leadership = if status.no_leader.is_some() || status.has_nospace_alarm {
            Leadership::Vacant
        } else if self.store.leader_lease().is_some_and(|lease| lease.is_self) {
            Leadership::Here
        } else {
            Leadership::Elsewhere
        };
        match monitor.check(TIMING, leadership, env::boot_time()) {
            Check::Postpone(pause) => pause,
            Check::Fence(overdue) => match task.report(self.fence_overdue(overdue).await) {
                Some(()) => Monitor::INTERVAL,
                None => RETRY_INTERVAL,
            },
        }
    }

    async fn fence_overdue(&self, overdue: Vec<&Renewal>) -> Result<()> {
        if overdue.is_empty() {
            return Ok(());
        }
        let mut outcome = Ok(());
        for (renewal, poll) in self.poll(overdue).await? {
            outcome = outcome.and(self.fence(renewal, &poll).await);
        }
        outcome
    }

    /// Asks the masters for their promises to each node, until all have answered or the answers suffice.
    async fn poll<'a>(&self, overdue: Vec<&'a Renewal>) -> Result<Vec<(&'a Renewal, Poll)>> {
        let pki = self.pki.clone();
        let admin = self.files.run(move || Admin::new(&pki, std::iter::empty())).await??;
        let members = self.store.status().members;
        let mut polls: Vec<_> =
            overdue.into_iter().map(|renewal| (renewal, Poll::start(env::boot_time()))).collect();
        let mut answers = FuturesUnordered::new();
        for (member, _) in &members {
            answers.push(admin.post_json::<Answer>(&member.client_url, fencing::PATH, &Question::Status));
        }
        let deadline = Instant::now() + POLL_TIMEOUT;
        while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(Answer { member, quiet_for, promise_ages, .. }) => {
                    for (renewal, poll) in &mut polls {
                        let quiet_for =
                            promise_ages.as_ref().map_or(quiet_for, |ages| ages.of(&renewal.node));
                        poll.record(TIMING, member, quiet_for, env::boot_time());
                    }
                }
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "failed to read a master's promises")
                }
            }
            if polls.iter().all(|(renewal, poll)| renewal.may_be_fenced(TIMING, poll)) {
                break;
            }
        }
        Ok(polls)
    }

    async fn fence(&self, renewal: &Renewal, poll: &Poll) -> Result<()> {
        let Renewal { node, record, revision, .. } = renewal;
        ensure!(
            renewal.may_be_fenced(TIMING, poll),
            "cannot fence node {node}: no majority of the masters that it knows confirms that its deadline has passed"
        );
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases/{node}");
        let status =
            self.api.send(Method::PATCH, &path, &record.advance(Phase::Fenced, &revision.to_string())).await;
        // A conflict means that the node has renewed after all.
        if status != StatusCode::CONFLICT {
            ensure!(status.is_success(), "PATCH {path} failed with {status}");
            tracing::warn!(node, pods = record.pods.len(), "fenced node");
        }
        Ok(())
    }
}
