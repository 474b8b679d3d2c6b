//! Runs the scheduler and the controllers inside a master. The store's leader lease replaces the leader
//! election of kube-scheduler and kube-controller-manager.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::ApiServer;
use auth::UserInfo;
use client::{HeldLease, Informers};
use controllers::ControllersConfig;
use controllers::certificates::CertificateController;
use controllers::kubernetes_service::{self, KubernetesServiceController};
use store::{Member, StoreHandle};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::bootstrap::master_config::MasterConfig;
use crate::bootstrap::multi_host;
use crate::files;
use crate::master::join_endpoint::master_names;
use crate::master::readiness;
use crate::networking::{API_PORT, NODE_CIDR_PREFIX};
use crate::pki::csr_signer::CsrSigner;
use crate::pki::x509::{self, CertificateAuthority};

/// The interval at which a master without the leader lease rechecks it, in addition to change notifications.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The scheduler and controllers. Every master keeps their informer caches warm, but they only act on the
/// master that holds the leader lease.
pub(crate) struct Agents {
    tasks: JoinSet<()>,
    informers: Arc<Informers>,
}

impl Agents {
    pub(crate) fn start(
        config: &MasterConfig,
        server: &ApiServer,
        store: StoreHandle,
        node_monitor_grace: Duration,
    ) -> Result<Agents> {
        let mut tasks = JoinSet::new();
        let (sender, lease) = watch::channel(None);
        let leader = store.clone();
        tasks.spawn(follow_lease(move || held_lease(&leader), store.leader_lease_changes(), sender));
        tasks.spawn(multi_host::sync_master_list(config.pki.clone(), store.clone()));
        tasks.spawn(multi_host::renew_admin_periodically(config.pki.clone()));

        // Reads need no fence, and all agents in the process share one set of informers.
        let reader = server.in_process(component(auth::CONTROLLER_MANAGER));
        let informers = Arc::new(Informers::new(client::in_process::client(reader, None)));
        tasks.spawn(activate_informers(informers.clone(), lease.clone()));
        let fenced = |name: &'static str| {
            let service = server.in_process(component(name));
            Arc::new(move |held: HeldLease| client::in_process::client(service.clone(), Some(held.term)))
        };
        tasks.spawn(scheduler::run(scheduler::SchedulerConfig {
            informers: informers.clone(),
            client: fenced(auth::SCHEDULER),
            lease: lease.clone(),
        }));
        let controllers_config = ControllersConfig {
            root_ca_pem: files::read_to_string(&config.pki.join("ca.crt"))?,
            pod_cidr: config.networking.pod_cidr.clone(),
            node_mask: NODE_CIDR_PREFIX,
            service_cidr: config.networking.service_cidr.clone(),
            node_monitor_grace,
            member: config.member.name.clone(),
        };
        let mut all = controllers::all(&informers, controllers_config);
        let ca = x509::read_pair(&config.pki.join("ca.crt"), &config.pki.join("ca.key"))?;
        let signer = Arc::new(CsrSigner(CertificateAuthority::from_pair(&ca)?));
        let members = store.clone();
        all.push(Arc::new(CertificateController::new(&informers, signer, move || master_names(&members))));
        let (found, live) = watch::channel(BTreeSet::new());
        // Only the lease holder publishes the endpoints, so the other masters do not probe.
        let masters = move || match held_lease(&store) {
            Some(_) => endpoints(store.status().members.iter().map(|(member, _)| member)),
            None => Vec::new(),
        };
        let ca_pem = files::read_to_string(&config.pki.join("ca.crt"))?;
        let is_ready = move |master| readiness::is_ready(master, ca_pem.clone());
        tasks.spawn(kubernetes_service::probe_masters(masters, is_ready, found));
        all.push(Arc::new(KubernetesServiceController::new(&informers, live, API_PORT)));
        tasks.spawn(controllers::run(all, fenced(auth::CONTROLLER_MANAGER), lease));
        Ok(Agents { tasks, informers })
    }

    pub(crate) async fn stop(mut self) {
        self.tasks.shutdown().await;
        self.informers.stop().await;
    }
}

/// Returns the masters' API endpoints that pods can reach, which excludes loopback addresses.
fn endpoints<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<SocketAddrV4> {
    let urls = members.filter_map(|member| member.client_url.parse::<http::Uri>().ok());
    let addresses = urls.filter_map(|url| url.host()?.parse::<Ipv4Addr>().ok());
    addresses.filter(|ip| !ip.is_loopback()).map(|ip| SocketAddrV4::new(ip, API_PORT)).collect()
}

fn component(name: &str) -> UserInfo {
    UserInfo { name: name.to_owned(), groups: vec![auth::AUTHENTICATED.to_owned()], ..UserInfo::default() }
}

/// Returns the leader lease if this member holds it.
fn held_lease(store: &StoreHandle) -> Option<HeldLease> {
    let lease = store.leader_lease().filter(|lease| lease.is_self && !lease.remaining.is_zero())?;
    Some(HeldLease { term: lease.term.0, since_resource_version: lease.since_revision.0 })
}

/// Publishes on `sender` whether this member holds the leader lease. Returns when `changes` is closed.
async fn follow_lease(
    current_lease: impl Fn() -> Option<HeldLease>,
    mut changes: watch::Receiver<u64>,
    sender: watch::Sender<Option<HeldLease>>,
) {
    loop {
        let held = current_lease();
        sender.send_if_modified(|now| std::mem::replace(now, held) != held);
        let is_closed = match held {
            Some(_) => changes.changed().await.is_err(),
            // The lease can lapse and be renewed too quickly to be signaled. Without polling, no master would
            // act for the rest of the term.
            None => matches!(tokio::time::timeout(LEASE_POLL_INTERVAL, changes.changed()).await, Ok(Err(_))),
        };
        if is_closed {
            return;
        }
    }
}

/// Activates the informer caches only while this master holds the leader lease, since nothing reads them
/// otherwise. Returns when `lease` is closed.
async fn activate_informers(informers: Arc<Informers>, mut lease: watch::Receiver<Option<HeldLease>>) {
    let mut previous_term = None;
    loop {
        let term = lease.borrow_and_update().map(|held| held.term);
        match (std::mem::replace(&mut previous_term, term), term) {
            (_, Some(term)) => tracing::info!(term, "leader lease acquired"),
            (Some(term), None) => tracing::info!(term, "leader lease lost"),
            (None, None) => {}
        }
        informers.set_active(term.is_some()).await;
        if lease.changed().await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn briefly_lapsed_leader_lease_is_noticed_by_polling() {
        let (signal, changes) = watch::channel(0);
        let (sender, mut lease) = watch::channel(None);
        let has_polled = AtomicBool::new(false);
        let held = HeldLease { term: 3, since_resource_version: 7 };
        let current_lease = move || has_polled.swap(true, Ordering::Relaxed).then_some(held);
        let task = tokio::spawn(follow_lease(current_lease, changes, sender));
        let acquired = tokio::time::timeout(Duration::from_secs(60), lease.wait_for(Option::is_some)).await;
        assert!(matches!(acquired, Ok(Ok(_))), "the renewed lease was not noticed");
        drop(acquired);
        drop(signal);
        task.await.expect("the task exits when the store stops");
    }
}
