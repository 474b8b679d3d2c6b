//! Maintains the Endpoints and EndpointSlice of the `default/kubernetes` Service, which list the ready
//! masters. The upstream counterpart is `pkg/controlplane/reconcilers`.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::Endpoints;
use client::k8s_openapi::api::discovery::v1::EndpointSlice;
use client::{Informer, Informers, ObjectKey};
use futures::future::join_all;
use jiff::Timestamp;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::framework::action::{Action, Target};
use crate::framework::controller::{Controller, Plan, Queue};
use crate::framework::expectations::CacheRef;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for a TLS handshake and a quorum read across regions. With the two intervals, it bounds the time
/// for which a master that cannot serve stays an endpoint.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
const NAME: &str = "kubernetes";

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

/// The controller for the endpoints of the `kubernetes` Service.
pub struct KubernetesServiceController {
    endpoints: Informer<Endpoints>,
    slices: Informer<EndpointSlice>,
    live: watch::Receiver<BTreeSet<Ipv4Addr>>,
    port: u16,
}

impl KubernetesServiceController {
    /// Creates a controller that publishes the addresses found by [`probe_masters`], with `port`.
    pub fn new(informers: &Informers, live: watch::Receiver<BTreeSet<Ipv4Addr>>, port: u16) -> Self {
        KubernetesServiceController { endpoints: informers.of(), slices: informers.of(), live, port }
    }
}

fn key() -> ObjectKey {
    ObjectKey::new("default", NAME)
}

impl Controller for KubernetesServiceController {
    fn name(&self) -> &'static str {
        "kubernetes-service-controller"
    }

    fn caches(&self) -> Vec<CacheRef> {
        vec![CacheRef::new(&self.endpoints), CacheRef::new(&self.slices)]
    }

    fn watch(&self, _: &Queue) {}

    fn keys(&self) -> Vec<ObjectKey> {
        vec![key()]
    }

    fn plan(&self, _key: &ObjectKey, _now: Timestamp) -> Plan {
        let live = self.live.borrow().clone();
        let json = |object: Option<Value>| object.unwrap_or_default();
        let endpoints =
            self.endpoints.get(&key()).and_then(|found| serde_json::to_value(found.as_ref()).ok());
        let slice = self.slices.get(&key()).and_then(|found| serde_json::to_value(found.as_ref()).ok());
        Plan {
            actions: plan(&live, self.port, &json(endpoints), &json(slice)),
            requeue_after: Some(SYNC_INTERVAL),
        }
    }
}

/// Returns the writes that make the Endpoints and EndpointSlice list `live`. An empty set is treated as a
/// probe failure, because at least the local master is running.
fn plan(live: &BTreeSet<Ipv4Addr>, port: u16, endpoints: &Value, slice: &Value) -> Vec<Action> {
    if live.is_empty() {
        return Vec::new();
    }
    let addresses: Vec<Value> = live.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    let subsets = json!([{
        "addresses": addresses,
        "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
    }]);
    let ready: Vec<Value> =
        live.iter().map(|ip| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}})).collect();
    let meta = |labels: Value| json!({"name": NAME, "namespace": "default", "labels": labels});
    let mut actions = Vec::new();
    let target = |api_version, plural, name| Target::new(api_version, plural, "default", name);
    if endpoints.is_null() {
        let labels = json!({"endpointslice.kubernetes.io/skip-mirror": "true"});
        let object =
            json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": meta(labels), "subsets": subsets});
        actions.push(Action::Create { target: target("v1", "endpoints", ""), object });
    } else if endpoints["subsets"] != subsets {
        let patch = json!({ "subsets": subsets });
        actions.push(Action::Patch { target: target("v1", "endpoints", NAME), subresource: "", patch });
    }
    const SLICES: (&str, &str) = ("discovery.k8s.io/v1", "endpointslices");
    if slice.is_null() {
        let labels = json!({"kubernetes.io/service-name": NAME});
        let object = json!({
            "apiVersion": SLICES.0, "kind": "EndpointSlice", "metadata": meta(labels),
            "addressType": "IPv4", "endpoints": ready,
            "ports": [{"name": "https", "port": port, "protocol": "TCP"}],
        });
        actions.push(Action::Create { target: target(SLICES.0, SLICES.1, ""), object });
    } else if slice["endpoints"] != json!(ready) {
        let patch = json!({ "endpoints": ready });
        actions.push(Action::Patch { target: target(SLICES.0, SLICES.1, NAME), subresource: "", patch });
    }
    actions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_track_reachable_masters() {
        let both = BTreeSet::from([Ipv4Addr::new(10, 89, 0, 1), Ipv4Addr::new(10, 89, 0, 2)]);
        let created = plan(&both, 6443, &Value::Null, &Value::Null);
        let objects: Vec<Value> = created
            .into_iter()
            .filter_map(|action| match action {
                Action::Create { object, .. } => Some(object),
                _ => None,
            })
            .collect();
        assert_eq!(objects.len(), 2);
        assert_eq!(plan(&both, 6443, &objects[0], &objects[1]), []);
        let one = BTreeSet::from([Ipv4Addr::new(10, 89, 0, 1)]);
        assert_eq!(plan(&one, 6443, &objects[0], &objects[1]).len(), 2);
        assert_eq!(plan(&BTreeSet::new(), 6443, &objects[0], &objects[1]), []);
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
