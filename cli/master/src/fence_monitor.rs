//! Marks the Lease of a silent node as fenced (ADR 26); `controllers::fenced_pods` then deletes its pods.
//!
//! Every master times the renewals as its own replica applies them, so a new leader neither shortens the wait nor
//! starts it again. That is why this is not a controller, whose caches stand still on the other masters.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use apimachinery::GroupResource;
use cluster::clients::admin::Admin;
use component_base::{BlockingQueue, Impact, Job, Task, Tasks};
use fencing::{
    ANNOTATION, Answer, HOLDER_ANNOTATION, Holder, LEASE_NAMESPACE, Phase, Poll, Question, Record, Timing,
};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{Method, StatusCode};
use jiff::Timestamp;
use registry::{Followed, codec, follow, keys};
use store::{Key, KeyValue, Revision, StoreHandle};
use tokio::time::{Instant, sleep_until};

use crate::fencing_endpoint::FencingHandler;
use crate::loopback::Loopback;

const TIMING: Timing = Timing::STANDARD;
/// The pause between checks, which adds to the time of a failover.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a failed attempt, each of which costs a TLS handshake with every master.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time for the masters to answer, which allows for a handshake over a slow link.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// After this long without a leader, workers get as long to renew, so that healthy ones keep their pods. It exceeds an
/// election, and a worker's timeout and backoff.
const RECONNECT_GRACE: Duration = Duration::from_secs(8);
/// Promises that were given before the quorum returned delay fencing by up to one wait.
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
    let monitor = Arc::new(Monitor { files: cluster::pki::access_queue(&pki), pki, store, api, endpoint });
    let health = tasks.health().clone();
    tasks.spawn(JOB, move |task| monitor.clone().run(task, health.register(FOLLOWER)));
}

/// The last renewal of a node with armed pods.
struct Renewal {
    node: String,
    record: Record,
    holder: Option<Holder>,
    revision: Revision,
    /// When this master saw it committed.
    seen: Duration,
}

impl Renewal {
    fn of(kv: &KeyValue) -> Option<Renewal> {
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
        Some(Renewal { node, record, holder, revision: kv.mod_revision, seen: fencing::now() })
    }
}

struct Monitor {
    pki: PathBuf,
    files: BlockingQueue,
    store: StoreHandle,
    api: Loopback,
    endpoint: Arc<FencingHandler>,
}

impl Monitor {
    async fn run(self: Arc<Monitor>, task: Task, following: Task) {
        let prefix =
            keys::collection_prefix(&GroupResource::new("coordination.k8s.io", "leases"), LEASE_NAMESPACE);
        let mut leases = follow(&self.store, vec![prefix], following);
        let mut armed = BTreeMap::new();
        let mut check_at = Instant::now();
        let mut had_leader_at = Instant::now();
        loop {
            tokio::select! {
                followed = leases.next() => match followed {
                    Followed::Page { kvs, .. } => kvs.iter().for_each(|kv| self.observe(&mut armed, kv)),
                    Followed::Changes { events, .. } => events.iter().for_each(|event| self.observe(&mut armed, &event.kv)),
                    Followed::Interrupted => armed.clear(),
                },
                () = sleep_until(check_at), if !armed.is_empty() => {
                    if self.store.status().no_leader.is_some() {
                        check_at = Instant::now() + INTERVAL;
                        continue;
                    }
                    if had_leader_at.elapsed() > RECONNECT_GRACE {
                        check_at = Instant::now() + RECONNECT_GRACE;
                        had_leader_at = check_at;
                        continue;
                    }
                    had_leader_at = Instant::now();
                    let outcome = task.report(Box::pin(self.fence_overdue(&armed)).await);
                    check_at = Instant::now() + if outcome.is_some() { INTERVAL } else { RETRY_INTERVAL };
                }
            }
            if armed.is_empty() {
                task.succeed();
            }
        }
    }

    fn observe(&self, armed: &mut BTreeMap<Key, Renewal>, kv: &KeyValue) {
        if let Some(renewal) = Renewal::of(kv) {
            self.endpoint.observe(&renewal.node, renewal.holder.clone());
            armed.insert(kv.key.clone(), renewal);
        } else if let Some(last) = armed.remove(&kv.key) {
            self.endpoint.observe(&last.node, None);
        }
    }

    async fn fence_overdue(&self, armed: &BTreeMap<Key, Renewal>) -> Result<()> {
        let now = fencing::now();
        let overdue: Vec<&Renewal> =
            armed.values().filter(|renewal| TIMING.is_overdue(renewal.seen, now)).collect();
        if overdue.is_empty() || !self.store.leader_lease().is_some_and(|lease| lease.is_self) {
            return Ok(());
        }
        let poll = self.poll(&overdue).await?;
        let mut outcome = Ok(());
        for renewal in overdue {
            outcome = outcome.and(self.fence(renewal, &poll).await);
        }
        outcome
    }

    /// Asks the masters for their promises, until all have answered or the answers suffice.
    async fn poll(&self, overdue: &[&Renewal]) -> Result<Poll> {
        let pki = self.pki.clone();
        let admin = self.files.run(move || Admin::new(&pki, std::iter::empty())).await??;
        let members = self.store.status().members;
        let mut poll = Poll::start(fencing::now());
        let mut answers = FuturesUnordered::new();
        for (member, _) in &members {
            answers.push(admin.post_json::<Answer>(&member.client_url, fencing::PATH, &Question::Status));
        }
        let deadline = Instant::now() + POLL_TIMEOUT;
        while let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.next()).await {
            match answer {
                Ok(answer) => poll.record(TIMING, answer.member, answer.quiet_for, fencing::now()),
                Err(error) => {
                    tracing::debug!(error = format!("{error:#}"), "failed to read a master's promises")
                }
            }
            if overdue
                .iter()
                .all(|renewal| poll.allows_fencing(TIMING, renewal.seen, &renewal.record.witnesses))
            {
                break;
            }
        }
        Ok(poll)
    }

    async fn fence(&self, renewal: &Renewal, poll: &Poll) -> Result<()> {
        let Renewal { node, record, revision, seen, .. } = renewal;
        ensure!(
            poll.allows_fencing(TIMING, *seen, &record.witnesses),
            "cannot fence node {node}: no majority of the masters that it knows confirms that its deadline has passed"
        );
        let path = format!("/apis/coordination.k8s.io/v1/namespaces/{LEASE_NAMESPACE}/leases/{node}");
        let status = self
            .api
            .send(Method::PATCH, &path, &record.advance(Phase::Fenced, &revision.0.to_string()))
            .await;
        // A conflict means that the node has renewed after all.
        if status != StatusCode::CONFLICT {
            ensure!(status.is_success(), "PATCH {path} failed with {status}");
            tracing::warn!(node, pods = record.pods.len(), "fenced node");
        }
        Ok(())
    }
}
