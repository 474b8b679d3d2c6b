//! Moves leadership away from a master that cannot do a lease holder's work: its API server does not respond, so
//! workers would become `Unknown`, or its controllers do not run. Upstream restarts the component instead, whose
//! lease then expires. [`lease_duties::watchdog`] has the rules.
//!
//! The master is not restarted, because its store member still counts toward the quorum. Overload does not count
//! as a failure: `/livez` is exempt from flow control, and if the probe is lost in a flood anyway, responses to other
//! clients will do.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::Progress;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::pki::cluster_cas::api_bundle;
use component_base::{Health, Impact, Job, Task, Tasks};
use futures::future::join_all;
use http::StatusCode;
use lease_duties::watchdog::{Condition, PROBE_INTERVAL, Peer, UNRESPONSIVE_TIME, Watchdog, successor};
use store::{Client, Member, MemberKind, MemberRole};
use tokio::time::{Instant, sleep, timeout};

use crate::agents;
use crate::readiness::Prober;

/// The time in which another master must report that it is ready.
const TARGET_TIMEOUT: Duration = Duration::from_secs(3);

const JOB: Job = Job::new("watchdog", Impact::Degraded, "restart this master if the problem persists");
/// The check that fails during the hold-off, which tells the other masters of it.
const HANDOVER_NAME: &str = "lease-handover";
const HANDOVER: Job = Job::new(
    HANDOVER_NAME,
    Impact::Warning,
    "this master gave up the leader lease recently; see its log for why, and this warning expires by itself",
);

/// Starts the watchdog on the current runtime, which must not be the API server's.
pub(crate) fn start(
    config: &MasterConfig,
    store: Client,
    progress: Arc<Progress>,
    tasks: &Tasks,
) -> Result<()> {
    let prober = Prober::new(api_bundle(&config.pki)?);
    // A response at any address will do, so that a routing problem is not mistaken for a frozen server.
    let listeners = config.api_addresses.iter().map(|address| format!("https://{address}"));
    let urls = listeners.chain([config.member.client_url.clone()]).collect();
    let master = LocalMaster { store, progress, prober, urls, health: tasks.health().clone() };
    tasks.spawn(JOB, move |_| watch(master.clone(), master.health.register(HANDOVER)));
    Ok(())
}

async fn watch(master: LocalMaster, handover: Task) {
    let mut watchdog = Watchdog::default();
    let origin = Instant::now();
    loop {
        sleep(PROBE_INTERVAL).await;
        let started = origin.elapsed();
        if !watchdog.holds_off(started) {
            handover.succeed();
        }
        if !master.leads() {
            watchdog.observe_follower();
            continue;
        }
        let condition = match master.is_serving().await {
            true if master.jobs_run() => Condition::Working,
            true => Condition::JobFailing,
            false => Condition::Unresponsive,
        };
        let Some(cause) = watchdog.observe_leader(condition, started, origin.elapsed()) else { continue };
        let peers = master.peers().await;
        if !master.leads() {
            continue;
        }
        let Some(to) = successor(cause, &peers) else {
            tracing::error!("{cause}; keeping leadership because no other master is likely to do better");
            continue;
        };
        tracing::error!(to = to.name, "transferring leadership: {cause}");
        if master.transfer_leadership(to).await
            && watchdog.record_transfer(cause, origin.elapsed(), component_base::env::random())
        {
            handover.fail(&format!("handed the leader lease to {}: {cause}", to.name));
        }
    }
}

#[derive(Clone)]
struct LocalMaster {
    store: Client,
    progress: Arc<Progress>,
    prober: Prober,
    urls: BTreeSet<String>,
    health: Health,
}

impl LocalMaster {
    async fn peer(&self, member: Member) -> Option<Peer> {
        let (status, body) =
            timeout(TARGET_TIMEOUT, self.prober.get(&member.client_url, "/readyz?verbose")).await.ok()??;
        if status != StatusCode::OK {
            return None;
        }
        let checks = String::from_utf8_lossy(&body);
        Some(Peer {
            member,
            controllers_run: checks.contains(&format!("[+]task/{} ok", agents::JOB_NAME)),
            has_handed_over: checks.contains(&format!("[!]task/{HANDOVER_NAME} ")),
        })
    }

    fn leads(&self) -> bool {
        self.store.status().role == MemberRole::Leader
    }

    /// Returns whether the local API server responds to a probe or to other clients, within [`UNRESPONSIVE_TIME`].
    async fn is_serving(&self) -> bool {
        let steps = self.progress.steps();
        match timeout(UNRESPONSIVE_TIME, self.responds()).await {
            Ok(true) => return true,
            // A listener at its limit closes the connection at once, which leaves no time to see progress.
            Ok(false) => sleep(PROBE_INTERVAL).await,
            Err(_) => {}
        }
        self.progress.steps() > steps
    }

    /// Returns whether the local API server responds. May never complete.
    async fn responds(&self) -> bool {
        for url in &self.urls {
            if self.prober.get(url, "/livez").await.is_some() {
                return true;
            }
        }
        false
    }

    /// Returns whether the controllers and the jobs that readiness requires are healthy.
    fn jobs_run(&self) -> bool {
        let reports = self.health.reports();
        let mut needed =
            reports.iter().filter(|job| job.impact == Impact::Unready || job.name == agents::JOB_NAME);
        needed.all(|job| job.problem.is_none())
    }

    /// Returns the other voters that are ready.
    async fn peers(&self) -> Vec<Peer> {
        let status = self.store.status();
        let mut probes = Vec::new();
        for (member, kind) in status.members {
            if kind == MemberKind::Voter && member.id != status.id {
                probes.push(self.peer(member));
            }
        }
        join_all(probes).await.into_iter().flatten().collect()
    }

    /// Returns whether the transfer succeeded.
    async fn transfer_leadership(&self, to: &Member) -> bool {
        let transferred = self.store.transfer_leadership(to.id).await;
        if let Err(error) = &transferred {
            tracing::warn!(to = to.name, %error, "failed to transfer leadership");
        }
        transferred.is_ok()
    }
}
