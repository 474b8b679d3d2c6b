//! Runs the scheduler and the controllers of a master in a supervised child process, so that their failure costs
//! neither a Raft vote nor an API server (ADR 8). The store's leader lease replaces the leader election of
//! kube-scheduler and kube-controller-manager.

pub(crate) mod child;
mod gateway;
mod metrics;
pub(crate) mod protocol;
mod supervisor;

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use apiserver::ApiServer;
use client::HeldLease;
use cluster::pki::cluster_cas::api_bundle;
use cluster::pki::reloading::Reloading;
use cluster::pki::x509::{CertKeyPair, CertificateAuthority};
use component_base::{Impact, Job, Tasks};
use controllers::kubernetes_service;
use gateway::Gateway;
use metrics::ControllerMetrics;
use store::{Member, StoreHandle};
use tokio::sync::watch;

use crate::host::MasterHost;
use crate::join_endpoint::master_names;
use crate::loopback::Loopback;
use crate::{events, readiness};
pub(crate) use protocol::Settings;
use protocol::View;
use supervisor::Supervisor;

/// The name of the controller process among the master's jobs.
pub(crate) const JOB_NAME: &str = "controllers";
const INFORMERS: Job = Job::new(
    "informers",
    Impact::Warning,
    "controllers act on stale objects; check that `kubectl get` can list the resource, and its webhook or APIService",
);
/// The remedy for the jobs that use only memory and the store.
const REMEDY: &str = "check the host's CPU load, and restart this master if the problem persists";
/// The interval at which a master rechecks the leader lease, in addition to change notifications.
const LEASE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the scheduler and the controllers, and the jobs that inform them. Every master keeps their informer
/// caches warm, but they only act on the master that holds the leader lease.
pub(crate) fn start(
    host: Arc<dyn MasterHost>,
    settings: Settings,
    server: &ApiServer,
    store: &StoreHandle,
    tasks: &Tasks,
) -> Result<()> {
    let runtime = host.agents_runtime();
    let _context = runtime.enter();
    let pki = &settings.master.pki;
    let trusted = api_bundle(pki)?;
    let ca = Reloading::load(vec![pki.join("ca.crt"), pki.join("ca.key")], |pem| {
        let pair = CertKeyPair { cert: pem[0].clone(), key: pem[1].clone() };
        CertificateAuthority::from_pair(&pair)?;
        Ok(pair)
    })?;
    let lease = watch::Sender::new(None);
    let ready = watch::Sender::new(BTreeSet::new());
    let view = watch::Sender::new(View::default());

    let (leader, sender) = (store.clone(), lease.clone());
    tasks.spawn(Job::new("leader-lease", Impact::Degraded, REMEDY), move |task| {
        let (leader, sender) = (leader.clone(), sender.clone());
        async move {
            follow_lease(|before| acting_lease(&leader, before), leader.leader_lease_changes(), sender).await;
            task.finish();
        }
    });

    let (members, names, held, live, sender) =
        (store.clone(), settings.master.tls_sans.clone(), lease.subscribe(), ready.subscribe(), view.clone());
    tasks.spawn(Job::new("controller-view", Impact::Degraded, REMEDY), move |task| {
        let updates = update_view(members.clone(), names.clone(), held.clone(), live.clone(), sender.clone());
        async move {
            updates.await;
            task.finish();
        }
    });

    let (api, members, live) = (Loopback::new(server), store.clone(), ready.subscribe());
    tasks.spawn(Job::new("events", Impact::Warning, REMEDY), move |_| {
        events::record(api.clone(), members.clone(), live.clone())
    });

    let members = store.clone();
    tasks.spawn(Job::new("master-probes", Impact::Degraded, REMEDY), move |_| {
        probe_masters(members.clone(), trusted.clone(), ready.clone())
    });

    let (report, reports) = watch::channel(String::new());
    server.add_metrics(Arc::new(ControllerMetrics { view: view.clone(), reports }));
    let gateway = Gateway::new(server, view.subscribe(), report, tasks.health().register(INFORMERS));
    let supervisor = Supervisor { settings, ca, store: store.clone(), gateway, host, view };
    Ok(tasks.spawn_isolated(supervisor::JOB, move |task| supervisor.clone().run(task))?)
}

/// Publishes the addresses of the ready masters. Only the lease holder needs them, so the others do not probe.
async fn probe_masters(
    store: StoreHandle,
    ca_bundle: Reloading<String>,
    ready: watch::Sender<BTreeSet<Ipv4Addr>>,
) {
    let masters = move || match held_lease(&store) {
        Some(_) => endpoints(store.status().members.iter().map(|(member, _)| member)),
        None => Vec::new(),
    };
    let prober = readiness::Prober::new(ca_bundle);
    let is_ready = |master| prober.is_ready(master);
    kubernetes_service::probe_masters(masters, is_ready, ready).await;
}

/// Returns the masters' API endpoints that pods can reach, which excludes loopback addresses.
fn endpoints<'a>(members: impl Iterator<Item = &'a Member>) -> Vec<SocketAddrV4> {
    let addresses = members.filter_map(|member| member.client_url.strip_prefix("https://")?.parse().ok());
    addresses.filter(|address: &SocketAddrV4| !address.ip().is_loopback()).collect()
}

/// Returns the leader lease if this member holds it.
fn held_lease(store: &StoreHandle) -> Option<HeldLease> {
    let lease = store.leader_lease().filter(|lease| lease.is_self && !lease.remaining.is_zero())?;
    Some(HeldLease { term: lease.term.0, since_resource_version: lease.since_revision.0 })
}

/// Returns the lease under which the controllers act, given the one `before`.
fn acting_lease(store: &StoreHandle, before: Option<HeldLease>) -> Option<HeldLease> {
    let held = held_lease(store);
    let status = store.status();
    let leading_term = (status.leader == Some(status.id)).then_some(status.term.0);
    client::leader_election::acting_lease(before, held, leading_term)
}

/// Publishes on `sender` whether this member holds the leader lease. Returns when `changes` is closed.
async fn follow_lease(
    current_lease: impl Fn(Option<HeldLease>) -> Option<HeldLease>,
    mut changes: watch::Receiver<u64>,
    sender: watch::Sender<Option<HeldLease>>,
) {
    loop {
        let held = current_lease(*sender.borrow());
        sender.send_if_modified(|now| std::mem::replace(now, held) != held);
        // Neither a quick lapse and renewal nor the end of a long lapse is signaled.
        if let Ok(Err(_)) = tokio::time::timeout(LEASE_POLL_INTERVAL, changes.changed()).await {
            return;
        }
    }
}

/// Keeps `view` up to date and logs changes of the leader lease. Returns when a source is closed.
async fn update_view(
    store: StoreHandle,
    tls_sans: Vec<String>,
    mut lease: watch::Receiver<Option<HeldLease>>,
    mut ready: watch::Receiver<BTreeSet<Ipv4Addr>>,
    view: watch::Sender<View>,
) {
    let mut previous_term = None;
    loop {
        let held = *lease.borrow_and_update();
        let term = held.map(|held| held.term);
        match (std::mem::replace(&mut previous_term, term), term) {
            (previous, Some(term)) if previous != Some(term) => tracing::info!(term, "leader lease acquired"),
            (Some(term), None) => tracing::info!(term, "leader lease lost"),
            _ => {}
        }
        let (ready_masters, master_names) =
            (ready.borrow_and_update().clone(), master_names(&store, &tls_sans));
        view.send_modify(|view| {
            view.lease = held;
            (view.ready_masters, view.master_names) = (ready_masters, master_names);
        });
        let changed = tokio::select! {
            changed = lease.changed() => changed,
            changed = ready.changed() => changed,
            // Membership changes are not signaled.
            () = tokio::time::sleep(LEASE_POLL_INTERVAL) => Ok(()),
        };
        if changed.is_err() {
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
        let current_lease = move |_| has_polled.swap(true, Ordering::Relaxed).then_some(held);
        let task = tokio::spawn(follow_lease(current_lease, changes, sender));
        let acquired = tokio::time::timeout(Duration::from_secs(60), lease.wait_for(Option::is_some)).await;
        assert!(matches!(acquired, Ok(Ok(_))), "the renewed lease was not noticed");
        drop(acquired);
        drop(signal);
        task.await.expect("the task exits when the store stops");
    }
}
