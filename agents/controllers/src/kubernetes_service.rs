//! Maintains the Endpoints and EndpointSlice of the `default/kubernetes` Service, which list the ready
//! masters. The upstream counterpart is `pkg/controlplane/reconcilers`.
//!
//! Two headless Services list the same masters, so that Prometheus finds the scheduler and the controllers.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Endpoints, Service};
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use client::{Informers, ObjectKey};
use futures::future::join_all;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a TLS handshake and a quorum read across regions. With the two intervals, it bounds the time
/// for which a master that cannot serve stays an endpoint.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const SYNC_INTERVAL: Duration = Duration::from_millis(500);

/// A Service whose endpoints are the masters.
#[derive(Clone, Copy, PartialEq)]
struct MasterService {
    namespace: &'static str,
    name: &'static str,
    port_name: &'static str,
    /// The Prometheus job, for a Service that exists only to be scraped.
    job: Option<&'static str>,
}

const API: MasterService =
    MasterService { namespace: "default", name: "kubernetes", port_name: "https", job: None };
const SCHEDULER: MasterService = MasterService::scraped("xebec-scheduler", "kube-scheduler");
const SERVICES: [MasterService; 3] =
    [API, SCHEDULER, MasterService::scraped("xebec-controller-manager", "kube-controller-manager")];

impl MasterService {
    /// The namespace, the port's name and the job's label are what kube-prometheus's ServiceMonitors select.
    const fn scraped(name: &'static str, job: &'static str) -> MasterService {
        MasterService { namespace: "kube-system", name, port_name: "https-metrics", job: Some(job) }
    }

    fn key(&self) -> ObjectKey {
        ObjectKey::new(self.namespace, self.name)
    }

    fn create(&self, job: &str, port: u16) -> Action {
        let object = json!({
            "metadata": {"name": self.name, "labels": {"app.kubernetes.io/name": job}},
            "spec": {"clusterIP": "None", "ports": [{"name": self.port_name, "port": port}]},
        });
        Action::create::<Service>(self.namespace, object)
    }
}

/// Asks `is_ready` about each of `masters` once a second and publishes the ready ones to `live`. Returns when all
/// receivers have been dropped.
pub async fn probe_masters<F: Future<Output = bool>>(
    masters: impl Fn() -> Vec<SocketAddrV4>,
    is_ready: impl Fn(SocketAddrV4) -> F,
    live: watch::Sender<BTreeSet<Ipv4Addr>>,
) {
    while !live.is_closed() {
        let next_round = tokio::time::Instant::now() + PROBE_INTERVAL;
        let probes = masters().into_iter().map(|master| {
            let probe = tokio::time::timeout(PROBE_TIMEOUT, is_ready(master));
            async move { (probe.await == Ok(true)).then(|| *master.ip()) }
        });
        let found: BTreeSet<Ipv4Addr> = join_all(probes).await.into_iter().flatten().collect();
        live.send_if_modified(|known| {
            let differs = *known != found;
            *known = found;
            differs
        });
        tokio::time::sleep_until(next_round).await;
    }
}

/// Creates a controller that publishes the addresses found by [`probe_masters`], with `port`.
pub fn controller(
    informers: &Informers,
    live: watch::Receiver<BTreeSet<Ipv4Addr>>,
    port: u16,
    has_scheduler: bool,
) -> Runnable {
    let mut builder = Builder::new("kubernetes-service-controller", informers);
    let endpoints = builder.cache::<Endpoints>();
    let slices = builder.cache::<EndpointSlice>();
    let services = builder.cache::<Service>();
    builder.start_with_keys(|| SERVICES.iter().map(MasterService::key).collect());
    builder.plan_with(move |key, _now| {
        let Some(service) = SERVICES.into_iter().find(|service| service.key() == *key) else {
            return Plan::default();
        };
        let found = services.get(key);
        if service == SCHEDULER && !has_scheduler {
            let slice = slices.get(key).map(|slice| Action::delete(slice.as_ref(), ""));
            let actions =
                found.map(|found| Action::delete(found.as_ref(), "")).into_iter().chain(slice).collect();
            return Plan { actions, requeue_after: Some(SYNC_INTERVAL) };
        }
        let mut actions = Vec::new();
        if let (None, Some(job)) = (found, service.job) {
            actions.push(service.create(job, port));
        }
        let endpoints = json!(endpoints.get(key).as_deref());
        let slice = json!(slices.get(key).as_deref());
        actions.extend(plan(service, &live.borrow(), port, &endpoints, &slice));
        Plan { actions, requeue_after: Some(SYNC_INTERVAL) }
    })
}

/// Returns the writes that make the Endpoints and EndpointSlice list `live`. An empty set is treated as a
/// probe failure, because at least the local master is running.
fn plan(
    service: MasterService,
    live: &BTreeSet<Ipv4Addr>,
    port: u16,
    endpoints: &Value,
    slice: &Value,
) -> Vec<Action> {
    if live.is_empty() {
        return Vec::new();
    }
    let MasterService { namespace, name, port_name, .. } = service;
    let addresses: Vec<Value> = live.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    let subsets = json!([{
        "addresses": addresses,
        "ports": [{"name": port_name, "port": port, "protocol": "TCP"}],
    }]);
    let ready: Vec<Value> =
        live.iter().map(|ip| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}})).collect();
    let meta = |labels: Value| json!({"name": name, "namespace": namespace, "labels": labels});
    let mut actions = Vec::new();
    let target = |api_version, plural, name| Target::new(api_version, plural, namespace, name);
    if endpoints.is_null() {
        let labels = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
        let object = json!({"metadata": meta(labels), "subsets": subsets});
        actions.push(Action::create::<Endpoints>(namespace, object));
    } else if endpoints["subsets"] != subsets {
        let patch = json!({ "subsets": subsets });
        actions.push(Action::Patch { target: target("v1", "endpoints", name), subresource: "", patch });
    }
    const SLICES: (&str, &str) = ("discovery.k8s.io/v1", "endpointslices");
    if slice.is_null() {
        let labels = json!({"kubernetes.io/service-name": name});
        let object = json!({
            "apiVersion": SLICES.0, "kind": "EndpointSlice", "metadata": meta(labels),
            "addressType": "IPv4", "endpoints": ready,
            "ports": [{"name": port_name, "port": port, "protocol": "TCP"}],
        });
        actions.push(Action::Create { target: target(SLICES.0, SLICES.1, ""), object });
    } else if slice["endpoints"] != json!(ready) {
        let patch = json!({ "endpoints": ready });
        actions.push(Action::Patch { target: target(SLICES.0, SLICES.1, name), subresource: "", patch });
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_track_reachable_masters() {
        let both = BTreeSet::from([Ipv4Addr::new(10, 89, 0, 1), Ipv4Addr::new(10, 89, 0, 2)]);
        let created = plan(API, &both, 6443, &Value::Null, &Value::Null);
        let objects: Vec<Value> = created
            .into_iter()
            .filter_map(|action| match action {
                Action::Create { object, .. } => Some(object),
                _ => None,
            })
            .collect();
        assert_eq!(objects.len(), 2);
        assert_eq!(plan(API, &both, 6443, &objects[0], &objects[1]), []);
        let one = BTreeSet::from([Ipv4Addr::new(10, 89, 0, 1)]);
        assert_eq!(plan(API, &one, 6443, &objects[0], &objects[1]).len(), 2);
        assert_eq!(plan(API, &BTreeSet::new(), 6443, &objects[0], &objects[1]), []);
    }

    #[tokio::test(start_paused = true)]
    async fn master_that_is_unready_or_silent_leaves_within_five_seconds() {
        let address = |host| Ipv4Addr::new(10, 89, 0, host);
        let masters = move || [1, 2, 3].map(|host| SocketAddrV4::new(address(host), 6443)).to_vec();
        let fault = tokio::time::Instant::now() + Duration::from_millis(1);
        let is_ready = move |master: SocketAddrV4| async move {
            match master.ip().octets()[3] {
                _ if tokio::time::Instant::now() < fault => true,
                2 => false,
                3 => std::future::pending().await,
                _ => true,
            }
        };
        let (found, mut live) = watch::channel(BTreeSet::new());
        let observe = async move {
            live.wait_for(|live| live.len() == 3).await.expect("the prober runs");
            tokio::time::sleep(Duration::from_secs(5) - SYNC_INTERVAL).await;
            assert_eq!(*live.borrow(), BTreeSet::from([address(1)]));
        };
        tokio::join!(probe_masters(masters, is_ready, found), observe);
    }
}
