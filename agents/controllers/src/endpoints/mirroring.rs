//! EndpointSlice mirroring controller: creates EndpointSlices for manually managed Endpoints. The upstream
//! counterpart is `pkg/controller/endpointslicemirroring`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::Informers;
use client::k8s_openapi::api::core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service};
use client::k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointSlice};
use client::kube::ResourceExt;

use super::backends::{HEADLESS, Port};
use super::slices::{
    DesiredEndpoints, MANAGED_BY, SERVICE_NAME, SliceReconciler, endpoint_key, slices_of, watch_slices,
};
use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::Runnable;
use crate::framework::controller_ref::controller_reference;

/// The `managed-by` label value of mirrored slices.
pub const MANAGER: &str = "endpointslicemirroring-controller.k8s.io";
/// The label that excludes an Endpoints object from mirroring.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";
/// The annotation on Endpoints that are used as leader election locks.
const LEADER: &str = "control-plane.alpha.kubernetes.io/leader";
/// The maximum number of addresses mirrored per subset.
const SUBSET_MAX: usize = 1000;

/// Creates the EndpointSlice mirroring controller. Keys identify Endpoints.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder =
        Builder::new("endpoint-slice-mirroring-controller", informers).queue_name("endpoint_slice_mirroring");
    let endpoints = builder.primary::<Endpoints>();
    let services = builder.cache::<Service>();
    let slices = builder.cache::<EndpointSlice>();
    builder.enqueue_changed(&services);
    watch_slices(&builder, &slices, MANAGER);
    builder.plan_with(move |key, _| {
        let slices = slices_of(&slices, key, MANAGER);
        plan(endpoints.get(key).as_deref(), services.get(key).as_deref(), &slices).into()
    })
}

fn is_mirrored(endpoints: &Endpoints, service: &Service) -> bool {
    let skips = endpoints.labels().get(SKIP);
    let selects = service.spec.as_ref().is_some_and(|spec| spec.selector.is_some());
    !selects
        && skips.is_none_or(|skips| skips != "true")
        && !endpoints.annotations().contains_key(LEADER)
        && endpoints.metadata.deletion_timestamp.is_none()
}

/// Returns the actions that mirror an Endpoints object. `slices` are its existing mirrored slices.
pub fn plan(
    endpoints: Option<&Endpoints>,
    service: Option<&Service>,
    slices: &[Arc<EndpointSlice>],
) -> Vec<Action> {
    let mirrored = endpoints.zip(service).filter(|(endpoints, service)| is_mirrored(endpoints, service));
    let Some((endpoints, _)) = mirrored else {
        return slices.iter().map(|slice| Action::delete(slice.as_ref(), "")).collect();
    };
    let name = endpoints.metadata.name.clone().unwrap_or_default();
    let mut labels = endpoints.metadata.labels.clone().unwrap_or_default();
    labels.remove(HEADLESS);
    labels.insert(SERVICE_NAME.to_owned(), name.clone());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    let reconciler = SliceReconciler {
        name,
        namespace: endpoints.metadata.namespace.clone().unwrap_or_default(),
        labels,
        owner: controller_reference(endpoints),
        keeps_placeholder: false,
    };
    let mut families: BTreeMap<&str, DesiredEndpoints> =
        BTreeMap::from([("IPv4", DesiredEndpoints::new()), ("IPv6", DesiredEndpoints::new())]);
    for subset in endpoints.subsets.iter().flatten() {
        add_subset(subset, &mut families);
    }
    let mut actions = Vec::new();
    for (family, wanted) in families {
        let existing = slices.iter().filter(|slice| slice.address_type == family).cloned().collect();
        actions.extend(reconciler.reconcile(wanted, existing, family));
    }
    actions
}

fn add_subset(subset: &EndpointSubset, families: &mut BTreeMap<&str, DesiredEndpoints>) {
    let mut ports: Vec<Port> = subset
        .ports
        .iter()
        .flatten()
        .map(|port| Port {
            name: port.name.clone().unwrap_or_default(),
            protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
            port: port.port,
            app_protocol: port.app_protocol.clone(),
        })
        .collect();
    ports.sort();
    let ready = subset.addresses.iter().flatten().map(|address| (address, true));
    let not_ready = subset.not_ready_addresses.iter().flatten().map(|address| (address, false));
    let mut seen = BTreeSet::new();
    for (address, is_ready) in ready.chain(not_ready).take(SUBSET_MAX) {
        // An address in both lists counts as ready.
        if !seen.insert(address.ip.as_str()) {
            continue;
        }
        let family = if address.ip.contains(':') { "IPv6" } else { "IPv4" };
        let endpoint = endpoint(address, is_ready);
        if let Some(wanted) = families.get_mut(family) {
            wanted.entry(ports.clone()).or_default().insert(endpoint_key(&endpoint), endpoint);
        }
    }
}

fn endpoint(address: &EndpointAddress, ready: bool) -> Endpoint {
    Endpoint {
        addresses: vec![address.ip.clone()],
        conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
        hostname: address.hostname.clone().filter(|name| !name.is_empty()),
        node_name: address.node_name.clone(),
        target_ref: address.target_ref.clone(),
        ..Endpoint::default()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::test_support::typed;

    fn endpoints(labels: Value, ready: &[&str], not_ready: &[&str]) -> Endpoints {
        let list = |all: &[&str]| all.iter().map(|ip| json!({"ip": ip})).collect::<Value>();
        typed(json!({
            "metadata": {"name": "db", "namespace": "ns", "uid": "e", "labels": labels},
            "subsets": [{"addresses": list(ready), "notReadyAddresses": list(not_ready),
                "ports": [{"name": "sql", "port": 5432, "protocol": "TCP"}]}],
        }))
    }

    fn service(selector: Value) -> Service {
        typed(json!({"metadata": {"name": "db", "namespace": "ns"}, "spec": {"selector": selector}}))
    }

    fn slices(actions: Vec<Action>) -> Vec<Value> {
        let object = |action| match action {
            Action::CreateNew { object, .. } => object,
            other => panic!("expected a creation, got {other:?}"),
        };
        actions.into_iter().map(object).collect()
    }

    #[test]
    fn endpoints_are_mirrored_by_family() {
        let endpoints = endpoints(json!({"l": "1"}), &["10.0.0.1", "fd00::1"], &["10.0.0.2", "10.0.0.1"]);
        let created = slices(plan(Some(&endpoints), Some(&service(json!(null))), &[]));
        let [v4, v6] = &created[..] else { panic!("expected two slices, got {created:?}") };
        assert_eq!((&v4["addressType"], &v6["addressType"]), (&json!("IPv4"), &json!("IPv6")));
        assert_eq!(
            v4["endpoints"],
            json!([{"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}}])
        );
        assert_eq!(v4["ports"], json!([{"name": "sql", "protocol": "TCP", "port": 5432}]));
        assert_eq!(v4["metadata"]["labels"], json!({"l": "1", SERVICE_NAME: "db", MANAGED_BY: MANAGER}));
        assert_eq!(v4["metadata"]["ownerReferences"][0]["kind"], "Endpoints");
        let existing: Vec<Arc<EndpointSlice>> = created.iter().map(|slice| typed(slice.clone())).collect();
        assert_eq!(plan(Some(&endpoints), Some(&service(json!(null))), &existing), []);
    }

    #[test]
    fn slices_are_deleted_when_mirroring_does_not_apply() {
        let slice: EndpointSlice = typed(json!({
            "metadata": {"name": "db-x", "namespace": "ns", "uid": "x"}, "addressType": "IPv4", "endpoints": [],
        }));
        let slices = [Arc::new(slice)];
        let check = |endpoints: Option<Endpoints>, service: Option<Service>| {
            let actions = plan(endpoints.as_ref(), service.as_ref(), &slices);
            assert!(matches!(actions[..], [Action::Delete { .. }]), "{actions:?}");
        };
        let plain = || endpoints(json!({}), &["10.0.0.1"], &[]);
        check(Some(plain()), Some(service(json!({"app": "a"}))));
        check(Some(endpoints(json!({SKIP: "true"}), &["10.0.0.1"], &[])), Some(service(json!(null))));
        check(Some(plain()), None);
        check(None, Some(service(json!(null))));
        check(Some(endpoints(json!({}), &[], &[])), Some(service(json!(null))));
    }
}
