//! Moves leadership away from a master whose API server has stopped responding. Workers connect to the holder of
//! the leader lease, so they would otherwise all become `Unknown`. Upstream relies on a liveness probe instead.
//!
//! The master is not restarted, because its store member still counts toward the quorum. Overload does not count
//! as a failure: `/livez` is exempt from flow control, and any response within [`FAILURE_TIME`] will do.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::Result;
use client::tls::{ClientTls, Trust};
use client::transport::{get, request_once};
use cluster::bootstrap::master_config::MasterConfig;
use cluster::pki::cluster_cas::api_bundle;
use cluster::pki::reloading::Reloading;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::StatusCode;
use store::{Client, Member, MemberKind, MemberRole};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The time without a response after which leadership is transferred. It is also the minimum time between two
/// attempts.
const FAILURE_TIME: Duration = Duration::from_secs(10);
/// The time in which another master must report that it is ready.
const TARGET_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// The running watchdog. Dropping it stops it without waiting.
pub(crate) struct ApiWatchdog(JoinSet<()>);

impl ApiWatchdog {
    /// Starts the watchdog on `runtime`, which must not be the API server's.
    pub(crate) fn start(config: &MasterConfig, store: Client, runtime: &Handle) -> Result<ApiWatchdog> {
        let ca = api_bundle(&config.pki)?;
        // A response at any address will do, so that a routing problem is not mistaken for a frozen server.
        let listeners = config.api_addresses.iter().map(|address| format!("https://{address}"));
        let urls = listeners.chain([config.member.client_url.clone()]).collect();
        let master = LocalMaster { store, ca, urls };
        let mut task = JoinSet::new();
        task.spawn_on(watch(master), runtime);
        Ok(ApiWatchdog(task))
    }

    pub(crate) async fn stop(mut self) {
        self.0.shutdown().await;
    }
}

/// What the watchdog observes and does.
trait Master {
    fn leads(&self) -> bool;
    /// Returns whether the local API server responds. May never complete.
    async fn responds(&self) -> bool;
    /// Returns another voter whose API server is ready. May never complete.
    async fn ready_peer(&self) -> Option<Member>;
    async fn transfer_leadership(&self, to: &Member);
}

async fn watch(master: impl Master) {
    let mut failing_since = None;
    loop {
        sleep(PROBE_INTERVAL).await;
        let started = Instant::now();
        if !master.leads() || timeout(FAILURE_TIME, master.responds()).await == Ok(true) {
            failing_since = None;
            continue;
        }
        if failing_since.get_or_insert(started).elapsed() < FAILURE_TIME {
            continue;
        }
        failing_since = None;
        match timeout(TARGET_TIMEOUT, master.ready_peer()).await.ok().flatten() {
            _ if !master.leads() => {}
            Some(to) => master.transfer_leadership(&to).await,
            None => tracing::error!(
                "API server is not responding; keeping leadership because no other master is ready"
            ),
        }
    }
}

struct LocalMaster {
    store: Client,
    ca: Reloading<String>,
    urls: BTreeSet<String>,
}

impl LocalMaster {
    async fn probe(&self, url: &str, path: &str) -> Option<StatusCode> {
        let request = get(&url.parse().ok()?, path).ok()?;
        let tls = ClientTls { trust: Trust::Ca(self.ca.current()), identity: None };
        request_once(&tls, None, request, RESPONSE_BYTES_MAX).await.ok().map(|(status, _)| status)
    }
}

impl Master for LocalMaster {
    fn leads(&self) -> bool {
        self.store.status().role == MemberRole::Leader
    }

    async fn responds(&self) -> bool {
        for url in &self.urls {
            if self.probe(url, "/livez").await.is_some() {
                return true;
            }
        }
        false
    }

    async fn ready_peer(&self) -> Option<Member> {
        let status = self.store.status();
        let mut probes = FuturesUnordered::new();
        for (member, kind) in status.members {
            if kind == MemberKind::Voter && member.id != status.id {
                probes.push(async move { (self.probe(&member.client_url, "/readyz").await, member) });
            }
        }
        while let Some((response, member)) = probes.next().await {
            if response == Some(StatusCode::OK) {
                return Some(member);
            }
        }
        None
    }

    async fn transfer_leadership(&self, to: &Member) {
        tracing::error!(to = to.name, "transferring leadership: API server is not responding");
        if let Err(error) = self.store.transfer_leadership(to.id).await {
            tracing::warn!(to = to.name, %error, "failed to transfer leadership");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use store::MemberId;

    use super::*;

    /// A master whose probes take `latency` and then return `responds`.
    struct Scripted<'a> {
        leads: bool,
        latency: Duration,
        responds: bool,
        has_ready_peer: bool,
        transfers: &'a RefCell<Vec<Instant>>,
    }

    impl Master for Scripted<'_> {
        fn leads(&self) -> bool {
            self.leads
        }

        async fn responds(&self) -> bool {
            sleep(self.latency).await;
            self.responds
        }

        async fn ready_peer(&self) -> Option<Member> {
            let (name, peer_address, client_url) = Default::default();
            self.has_ready_peer.then_some(Member { id: MemberId(2), name, peer_address, client_url })
        }

        async fn transfer_leadership(&self, _: &Member) {
            self.transfers.borrow_mut().push(Instant::now());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_leader_without_any_response_transfers_and_only_to_a_ready_master() {
        for (case, leads, latency, responds, has_ready_peer, expected) in [
            ("frozen", true, 3600, true, true, &[11, 22][..]),
            ("refuses connections", true, 0, false, true, &[11, 22]),
            ("overloaded", true, 9, true, true, &[]),
            ("all are frozen", true, 3600, true, false, &[]),
            ("frozen follower", false, 3600, true, true, &[]),
        ] {
            let (start, transfers) = (Instant::now(), &RefCell::default());
            let latency = Duration::from_secs(latency);
            let watching = watch(Scripted { leads, latency, responds, has_ready_peer, transfers });
            timeout(Duration::from_secs(30), watching).await.expect_err("the watchdog keeps running");
            let seconds: Vec<u64> = transfers.borrow().iter().map(|at| (*at - start).as_secs()).collect();
            assert_eq!(seconds, expected, "{case}");
        }
    }
}
