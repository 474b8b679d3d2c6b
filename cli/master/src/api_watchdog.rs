//! Moves leadership away from a master that cannot do a lease holder's work: its API server does not respond, so
//! workers would become `Unknown`, or its controllers do not run. Upstream restarts the component instead, whose
//! lease then expires. [`decision`] has the rules.
//!
//! The master is not restarted, because its store member still counts toward the quorum. Overload does not count
//! as a failure: `/livez` is exempt from flow control, and any response within [`UNRESPONSIVE_TIME`] will do.

mod decision;

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::pki::cluster_cas::api_bundle;
use component_base::{Backoff, Health, Impact, Job, Task, Tasks};
use futures::future::join_all;
use http::StatusCode;
use store::{Client, Member, MemberKind, MemberRole};
use tokio::time::{Instant, sleep, timeout};

use self::decision::{Cause, Condition, Peer, Tenure, UNRESPONSIVE_TIME, successor};
use crate::agents;
use crate::readiness::Prober;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which another master must report that it is ready.
const TARGET_TIMEOUT: Duration = Duration::from_secs(3);
/// The time for which a master that gave up the lease over a failing job refuses to be handed it for that reason.
const HOLD_OFF: Backoff = Backoff::new(Duration::from_secs(600), Duration::from_secs(2 * 3600));

const JOB: Job = Job::new("watchdog", Impact::Degraded, "restart this master if the problem persists");
/// The check that fails during the hold-off, which tells the other masters of it.
const HANDOVER_NAME: &str = "lease-handover";
const HANDOVER: Job = Job::new(
    HANDOVER_NAME,
    Impact::Warning,
    "this master gave up the leader lease recently; see its log for why, and this warning expires by itself",
);

/// Starts the watchdog on the current runtime, which must not be the API server's.
pub(crate) fn start(config: &MasterConfig, store: Client, tasks: &Tasks) -> Result<()> {
    let prober = Prober::new(api_bundle(&config.pki)?);
    // A response at any address will do, so that a routing problem is not mistaken for a frozen server.
    let listeners = config.api_addresses.iter().map(|address| format!("https://{address}"));
    let urls = listeners.chain([config.member.client_url.clone()]).collect();
    let master = LocalMaster { store, prober, urls, health: tasks.health().clone() };
    tasks.spawn(JOB, move |_| watch(master.clone(), master.health.register(HANDOVER)));
    Ok(())
}

/// What the watchdog observes and does.
trait Master {
    fn leads(&self) -> bool;
    /// Returns whether the local API server responds. May never complete.
    fn responds(&self) -> impl Future<Output = bool> + Send;
    /// Returns whether the controllers and the jobs that readiness requires are healthy.
    fn jobs_run(&self) -> bool;
    /// Returns the other voters that are ready.
    fn peers(&self) -> impl Future<Output = Vec<Peer>> + Send;
    /// Returns whether the transfer succeeded.
    fn transfer_leadership(&self, to: &Member) -> impl Future<Output = bool> + Send;
}

async fn watch(master: impl Master, handover: Task) {
    let mut tenure = Tenure::default();
    let mut hold_off = HOLD_OFF;
    let mut held_off_until: Option<Instant> = None;
    loop {
        sleep(PROBE_INTERVAL).await;
        let started = Instant::now();
        if held_off_until.is_some_and(|until| until <= started) {
            held_off_until = None;
            handover.succeed();
        }
        if !master.leads() {
            tenure = Tenure::default();
            continue;
        }
        let condition = match timeout(UNRESPONSIVE_TIME, master.responds()).await {
            Ok(true) if master.jobs_run() => Condition::Working,
            Ok(true) => Condition::JobFailing,
            _ => Condition::Unresponsive,
        };
        let cause = tenure.observe(condition, started, Instant::now());
        if tenure.has_worked() && held_off_until.is_none() {
            hold_off.reset();
        }
        let Some(cause) = cause else { continue };
        let peers = master.peers().await;
        if !master.leads() {
            continue;
        }
        let Some(to) = successor(cause, &peers) else {
            tracing::error!("{cause}; keeping leadership because no other master is likely to do better");
            continue;
        };
        tracing::error!(to = to.name, "transferring leadership: {cause}");
        if master.transfer_leadership(to).await && cause != Cause::Unresponsive {
            held_off_until = Some(Instant::now() + hold_off.next_delay());
            handover.fail(&format!("handed the leader lease to {}: {cause}", to.name));
        }
    }
}

#[derive(Clone)]
struct LocalMaster {
    store: Client,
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
}

impl Master for LocalMaster {
    fn leads(&self) -> bool {
        self.store.status().role == MemberRole::Leader
    }

    async fn responds(&self) -> bool {
        for url in &self.urls {
            if self.prober.get(url, "/livez").await.is_some() {
                return true;
            }
        }
        false
    }

    fn jobs_run(&self) -> bool {
        let reports = self.health.reports();
        let mut needed =
            reports.iter().filter(|job| job.impact == Impact::Unready || job.name == agents::JOB_NAME);
        needed.all(|job| job.problem.is_none())
    }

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

    async fn transfer_leadership(&self, to: &Member) -> bool {
        let transferred = self.store.transfer_leadership(to.id).await;
        if let Err(error) = &transferred {
            tracing::warn!(to = to.name, %error, "failed to transfer leadership");
        }
        transferred.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use store::MemberId;

    use super::*;

    const HOUR: u64 = 3600;

    /// What goes wrong in a cluster of three masters, of which the first leads at the start.
    #[derive(Clone, Copy, Debug, Default)]
    struct Faults {
        /// The time that each master's API server takes to respond, in seconds.
        latency: [u64; 3],
        refuses_connections: [bool; 3],
        /// The masters whose controllers never run.
        broken: [bool; 3],
        /// Whether an object crashes the controllers of whichever master leads.
        bad_object: bool,
    }

    struct Cluster {
        faults: Faults,
        health: [Health; 3],
        /// The time and the target of each transfer.
        transfers: Mutex<Vec<(Instant, usize)>>,
    }

    struct Simulated<'a>(&'a Cluster, usize);

    impl Master for Simulated<'_> {
        fn leads(&self) -> bool {
            self.0.transfers.lock().expect("no panic").last().map_or(0, |(_, to)| *to) == self.1
        }

        async fn responds(&self) -> bool {
            sleep(Duration::from_secs(self.0.faults.latency[self.1])).await;
            !self.0.faults.refuses_connections[self.1]
        }

        fn jobs_run(&self) -> bool {
            let is_poisoned = self.0.faults.bad_object && self.leads();
            !self.0.faults.broken[self.1] && !is_poisoned
        }

        async fn peers(&self) -> Vec<Peer> {
            let ready = (0..3).filter(|index| *index != self.1 && self.0.faults.latency[*index] == 0);
            let peer = |index: usize| {
                let (name, peer_address, client_url) = Default::default();
                Peer {
                    member: Member { id: MemberId(index as u64), name, peer_address, client_url },
                    controllers_run: Simulated(self.0, index).jobs_run(),
                    has_handed_over: self.0.health[index].reports()[0].problem.is_some(),
                }
            };
            ready.map(peer).collect()
        }

        async fn transfer_leadership(&self, to: &Member) -> bool {
            self.0.transfers.lock().expect("no panic").push((Instant::now(), to.id.0 as usize));
            true
        }
    }

    /// Runs three watchdogs, and returns the second and the target of each transfer.
    async fn transfers(faults: Faults, seconds: u64) -> Vec<(u64, usize)> {
        let start = Instant::now();
        let cluster = Cluster { faults, health: Default::default(), transfers: Mutex::default() };
        let watchdogs =
            (0..3).map(|index| watch(Simulated(&cluster, index), cluster.health[index].register(HANDOVER)));
        timeout(Duration::from_secs(seconds), join_all(watchdogs))
            .await
            .expect_err("the watchdogs keep running");
        let transfers = cluster.transfers.into_inner().expect("no panic");
        transfers.into_iter().map(|(at, to)| ((at - start).as_secs(), to)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_failing_leader_transfers_and_only_to_a_healthier_master() {
        let none = Faults::default();
        for (case, faults, expected) in [
            ("frozen", Faults { latency: [HOUR, 0, 0], ..none }, &[(11, 1)][..]),
            ("refuses connections", Faults { refuses_connections: [true, false, false], ..none }, &[(11, 1)]),
            ("overloaded", Faults { latency: [9, 0, 0], ..none }, &[]),
            ("all are frozen", Faults { latency: [HOUR; 3], ..none }, &[]),
            ("frozen follower", Faults { latency: [0, HOUR, 0], ..none }, &[]),
            (
                "frozen, one good peer",
                Faults { latency: [HOUR, 0, 0], broken: [false, true, false], ..none },
                &[(11, 2)],
            ),
            ("frozen, no good peer", Faults { latency: [HOUR, 0, 0], broken: [true; 3], ..none }, &[(11, 1)]),
            ("no controllers", Faults { broken: [true, false, false], ..none }, &[(21, 1)]),
            ("controllers on one master", Faults { broken: [true, true, false], ..none }, &[(21, 2)]),
            ("controllers on none", Faults { broken: [true; 3], ..none }, &[]),
        ] {
            assert_eq!(transfers(faults, HOUR / 2).await, expected, "{case}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn object_that_crashes_every_leader_moves_the_lease_ever_more_rarely() {
        let transfers = transfers(Faults { bad_object: true, ..Faults::default() }, 8 * HOUR).await;
        let gaps: Vec<u64> = transfers.windows(2).map(|pair| pair[1].0 - pair[0].0).collect();
        assert!(gaps.iter().all(|gap| *gap >= 450), "{gaps:?}");
        assert!(gaps.last().is_some_and(|gap| *gap > HOUR), "{gaps:?}");
    }
}
