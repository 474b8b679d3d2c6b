//! EndpointSlice controller: keeps a Service's slices in sync with its pods while minimizing writes. The
//! upstream counterpart is `pkg/controller/endpointslice`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{Node, Pod, Service};
use client::k8s_openapi::api::discovery::v1::{
    Endpoint, EndpointConditions, EndpointHints, EndpointPort, EndpointSlice, ForNode, ForZone,
};
use client::{Informer, Informers, ObjectKey};
use serde_json::{Value, json};

use super::backends::{self, Port};
use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::{Plan, Runnable};
use crate::framework::controller_ref::{controller_reference, is_controlled_by};
use crate::util::lookup;
use crate::util::pod::{is_ready, is_terminating, node_name};

/// The label that links a slice to its Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// The label that names the controller managing a slice.
pub const MANAGED_BY: &str = "endpointslice.kubernetes.io/managed-by";
/// The `managed-by` label value of this controller.
pub const MANAGER: &str = "endpointslice-controller.k8s.io";
/// The maximum number of endpoints per slice.
pub const SLICE_MAX: usize = 100;

/// Creates the EndpointSlice controller.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("endpoint-slice-controller", informers).queue_name("endpoint_slice");
    let services = builder.cache::<Service>();
    let pods = builder.cache::<Pod>();
    let nodes = builder.cache::<Node>();
    let slices = builder.cache::<EndpointSlice>();
    backends::watch(&mut builder, &services, &pods);
    watch_slices(&builder, &slices, MANAGER);
    builder.plan_with(move |key, _| {
        let Some(service) = services.get(key) else { return Plan::default() };
        let slices = slices_of(&slices, key, MANAGER);
        let pods = backends::selected(&service, &pods);
        let zone = |node: &str| {
            let node = nodes.get(&ObjectKey::new("", node))?;
            node.metadata.labels.as_ref()?.get("topology.kubernetes.io/zone").cloned()
        };
        plan(&service, &pods, &slices, &zone).into()
    })
}

/// Enqueues the Service of every managed slice that changes.
pub(super) fn watch_slices(builder: &Builder<'_>, slices: &Informer<EndpointSlice>, manager: &'static str) {
    builder.on_change(slices, move |change, queue| {
        let versions = change.old.iter().chain(&change.new);
        for slice in versions.filter(|slice| label(slice, MANAGED_BY) == Some(manager)) {
            let namespace = slice.metadata.namespace.clone().unwrap_or_default();
            queue.add(ObjectKey::new(namespace, label(slice, SERVICE_NAME).unwrap_or_default()));
        }
    });
}

/// Returns the slices that `manager` keeps for a Service.
pub(super) fn slices_of(
    all: &Informer<EndpointSlice>,
    key: &ObjectKey,
    manager: &str,
) -> Vec<Arc<EndpointSlice>> {
    let of_service = BTreeMap::from([(SERVICE_NAME.to_owned(), key.name.clone())]);
    let mut slices = lookup::with_labels(all, &key.namespace, Some(&of_service));
    slices.retain(|slice| {
        label(slice, MANAGED_BY) == Some(manager) && label(slice, SERVICE_NAME) == Some(key.name.as_str())
    });
    slices
}

fn label<'a>(slice: &'a EndpointSlice, key: &str) -> Option<&'a str> {
    slice.metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// The desired state of one slice.
struct Draft {
    /// The existing slice to update; `None` to create one.
    existing: Option<Arc<EndpointSlice>>,
    ports: Vec<Port>,
    endpoints: Vec<Endpoint>,
    changed: bool,
}

/// Returns the actions that sync a Service's slices. `pods` are the pods that it selects.
pub fn plan(
    service: &Service,
    pods: &[Arc<Pod>],
    slices: &[Arc<EndpointSlice>],
    zone: &dyn Fn(&str) -> Option<String>,
) -> Vec<Action> {
    if !backends::has_selector(service) || service.metadata.deletion_timestamp.is_some() {
        return Vec::new();
    }
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.clone());
    let families: BTreeSet<String> = families
        .filter(|all| !all.is_empty())
        .unwrap_or_else(|| vec!["IPv4".to_owned()])
        .into_iter()
        .collect();
    let (kept, stray): (Vec<_>, Vec<_>) =
        slices.iter().cloned().partition(|slice| families.contains(&slice.address_type));
    let mut actions: Vec<Action> = stray.iter().map(|slice| Action::delete(slice.as_ref(), "")).collect();
    let reconciler = SliceReconciler {
        name: service.metadata.name.clone().unwrap_or_default(),
        namespace: service.metadata.namespace.clone().unwrap_or_default(),
        labels: slice_labels(service),
        owner: controller_reference(service),
        keeps_placeholder: true,
    };
    for family in families {
        let existing = kept.iter().filter(|slice| slice.address_type == family).cloned().collect();
        let mut wanted = DesiredEndpoints::new();
        for pod in pods {
            let Some(address) = backends::address(pod, family == "IPv6") else { continue };
            let endpoint = endpoint(service, pod, address, zone);
            wanted
                .entry(backends::ports(service, pod))
                .or_default()
                .insert(endpoint_key(&endpoint), endpoint);
        }
        actions.extend(reconciler.reconcile(wanted, existing, &family));
    }
    actions
}

/// Desired endpoints, grouped by port set and keyed by [`endpoint_key`].
pub(super) type DesiredEndpoints = BTreeMap<Vec<Port>, BTreeMap<String, Endpoint>>;

/// Reconciles the slices of one owner, a Service or an Endpoints object.
pub(super) struct SliceReconciler {
    /// The prefix of generated slice names.
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) labels: BTreeMap<String, String>,
    /// The controller reference to the owner.
    pub(super) owner: Value,
    /// Whether to keep an empty placeholder slice when there are no endpoints.
    pub(super) keeps_placeholder: bool,
}

impl SliceReconciler {
    /// Reconciles the slices of one address family with the desired endpoints.
    pub(super) fn reconcile(
        &self,
        mut wanted: DesiredEndpoints,
        existing: Vec<Arc<EndpointSlice>>,
        family: &str,
    ) -> Vec<Action> {
        // Slices of a previous owner with the same name are deleted last, so that they serve until replaced.
        let owner = self.owner["uid"].as_str().unwrap_or_default();
        let (existing, stale): (Vec<_>, Vec<_>) =
            existing.into_iter().partition(|slice| is_controlled_by(slice.as_ref(), owner));
        let mut drafts: Vec<Draft> = existing.into_iter().map(draft_of).collect();
        // Endpoints never move between slices: they are updated in place or removed.
        for draft in &mut drafts {
            let mut wanted = wanted.get_mut(&draft.ports);
            let before = std::mem::take(&mut draft.endpoints);
            for endpoint in &before {
                if let Some(kept) = wanted.as_mut().and_then(|wanted| wanted.remove(&endpoint_key(endpoint)))
                {
                    draft.endpoints.push(kept);
                }
            }
            draft.changed |= draft.endpoints != before;
        }
        // Add new endpoints to slices that already need a write, then to others with capacity, then to new
        // ones.
        for (ports, endpoints) in wanted {
            let mut endpoints = endpoints.into_values().peekable();
            for only_changed in [true, false] {
                let with_capacity = drafts.iter_mut().filter(|draft| {
                    draft.ports == ports
                        && draft.endpoints.len() < SLICE_MAX
                        && (draft.changed || !only_changed)
                });
                for draft in with_capacity {
                    let capacity = SLICE_MAX - draft.endpoints.len();
                    draft.changed |= endpoints.peek().is_some();
                    draft.endpoints.extend(endpoints.by_ref().take(capacity));
                }
            }
            while endpoints.peek().is_some() {
                let endpoints = endpoints.by_ref().take(SLICE_MAX).collect();
                drafts.push(Draft { existing: None, ports: ports.clone(), endpoints, changed: true });
            }
        }
        let mut actions = self.writes(drafts, family);
        actions.extend(stale.iter().map(|slice| Action::delete(slice.as_ref(), "")));
        actions
    }
}

fn draft_of(slice: Arc<EndpointSlice>) -> Draft {
    let ports = slice.ports.iter().flatten().map(|port| Port {
        name: port.name.clone().unwrap_or_default(),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        port: port.port.unwrap_or(0),
        app_protocol: port.app_protocol.clone(),
    });
    let mut ports: Vec<Port> = ports.collect();
    ports.sort();
    let endpoints = slice.endpoints.clone().unwrap_or_default();
    Draft { ports, endpoints, changed: false, existing: Some(slice) }
}

/// Returns the identity of an endpoint: its pod UID and addresses.
pub(super) fn endpoint_key(endpoint: &Endpoint) -> String {
    let uid = endpoint.target_ref.as_ref().and_then(|target| target.uid.clone()).unwrap_or_default();
    format!("{uid}/{}", endpoint.addresses.join(","))
}

impl SliceReconciler {
    /// Returns the writes for `drafts`. Emptied slices are reused instead of creating new ones.
    fn writes(&self, mut drafts: Vec<Draft>, family: &str) -> Vec<Action> {
        let (full, mut empty): (Vec<Draft>, Vec<Draft>) =
            drafts.drain(..).partition(|draft| !draft.endpoints.is_empty());
        let mut actions = Vec::new();
        let mut remaining = full;
        for draft in remaining.iter_mut().filter(|draft| draft.existing.is_none()) {
            let Some(reused) = empty.pop() else { break };
            draft.existing = reused.existing;
        }
        if remaining.is_empty() && self.keeps_placeholder {
            let existing = empty.pop().and_then(|draft| draft.existing);
            remaining.push(Draft { existing, ports: Vec::new(), endpoints: Vec::new(), changed: false });
        }
        for draft in remaining {
            actions.extend(self.write(draft, family));
        }
        let deleted = empty.into_iter().filter_map(|draft| draft.existing);
        actions.extend(deleted.map(|slice| Action::delete(slice.as_ref(), "")));
        actions
    }

    fn write(&self, draft: Draft, family: &str) -> Option<Action> {
        let ports: Vec<EndpointPort> = draft
            .ports
            .iter()
            .map(|port| EndpointPort {
                name: Some(port.name.clone()),
                protocol: Some(port.protocol.clone()),
                port: Some(port.port),
                app_protocol: port.app_protocol.clone(),
            })
            .collect();
        let Some(existing) = draft.existing else {
            let object = json!({
                "metadata": {
                    "generateName": format!("{}-", self.name),
                    "namespace": self.namespace,
                    "labels": self.labels,
                    "ownerReferences": [self.owner],
                },
                "addressType": family,
                "endpoints": draft.endpoints,
                "ports": ports,
            });
            return Some(Action::create_new::<EndpointSlice>(&self.namespace, object));
        };
        let same_ports = draft_of(existing.clone()).ports == draft.ports;
        let same_endpoints = existing.endpoints.as_deref().unwrap_or_default() == draft.endpoints;
        if same_ports && same_endpoints && existing.metadata.labels.as_ref() == Some(&self.labels) {
            return None;
        }
        let mut slice = existing.as_ref().clone();
        slice.metadata.labels = Some(self.labels.clone());
        slice.endpoints = Some(draft.endpoints);
        if !same_ports {
            slice.ports = Some(ports);
        }
        Some(Action::Update { target: Target::of(existing.as_ref()), subresource: "", object: json!(slice) })
    }
}

/// Returns the Service's labels plus those set by this controller.
fn slice_labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = backends::labels(service);
    labels.insert(SERVICE_NAME.to_owned(), service.metadata.name.clone().unwrap_or_default());
    labels.insert(MANAGED_BY.to_owned(), MANAGER.to_owned());
    labels
}

fn endpoint(
    service: &Service,
    pod: &Pod,
    address: String,
    zone: &dyn Fn(&str) -> Option<String>,
) -> Endpoint {
    let (serving, terminating) = (is_ready(pod), is_terminating(pod));
    let ready = backends::publishes_not_ready(service) || (serving && !terminating);
    let node = Some(node_name(pod).to_owned()).filter(|node| !node.is_empty());
    let zone = node.as_deref().and_then(zone);
    Endpoint {
        addresses: vec![address],
        hints: hints(service, node.as_deref(), zone.as_deref()).filter(|_| ready),
        conditions: Some(EndpointConditions {
            ready: Some(ready),
            serving: Some(serving),
            terminating: Some(terminating),
        }),
        hostname: backends::hostname(service, pod),
        zone,
        node_name: node,
        target_ref: Some(backends::target_ref(pod)),
        ..Endpoint::default()
    }
}

/// Returns the topology hints for an endpoint, according to `spec.trafficDistribution`.
fn hints(service: &Service, node: Option<&str>, zone: Option<&str>) -> Option<EndpointHints> {
    let distribution = service.spec.as_ref()?.traffic_distribution.as_deref()?;
    if !matches!(distribution, "PreferClose" | "PreferSameZone" | "PreferSameNode") {
        return None;
    }
    let node = node.filter(|_| distribution == "PreferSameNode");
    let hints = EndpointHints {
        for_nodes: node.map(|name| vec![ForNode { name: name.to_owned() }]),
        for_zones: zone.map(|name| vec![ForZone { name: name.to_owned() }]),
    };
    Some(hints).filter(|hints| *hints != EndpointHints::default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::typed;

    fn service(ports: Value) -> Service {
        typed(json!({
            "metadata": {"name": "web", "namespace": "ns", "uid": "s", "labels": {"l": "1"}},
            "spec": {"selector": {"app": "a"}, "ports": ports, "ipFamilies": ["IPv4"]},
        }))
    }

    fn http() -> Value {
        json!([{"name": "http", "port": 80, "targetPort": "web"}])
    }

    fn pod(index: usize, ready: bool) -> Arc<Pod> {
        let status = if ready { "True" } else { "False" };
        typed(json!({
            "metadata": {"name": format!("p{index}"), "namespace": "ns", "uid": format!("p{index}"),
                "labels": {"app": "a"}},
            "spec": {"nodeName": "n", "containers": [
                {"name": "c", "ports": [{"name": "web", "containerPort": 8080}]}]},
            "status": {"podIP": format!("10.0.0.{index}"),
                "conditions": [{"type": "Ready", "status": status}]},
        }))
    }

    /// Applies actions as the API server would, and returns their number.
    fn apply(slices: &mut Vec<Arc<EndpointSlice>>, actions: Vec<Action>) -> usize {
        let count = actions.len();
        for action in actions {
            match action {
                Action::CreateNew { mut object, .. } => {
                    object["metadata"]["name"] = json!(format!("web-{}", slices.len()));
                    slices.push(typed(object));
                }
                Action::Update { target, object, .. } => {
                    slices.retain(|slice| slice.metadata.name.as_deref() != Some(&target.name));
                    slices.push(typed(object));
                }
                Action::Delete { target, .. } => {
                    slices.retain(|slice| slice.metadata.name.as_deref() != Some(&target.name));
                }
                other => panic!("unexpected action: {other:?}"),
            }
        }
        count
    }

    fn sizes(slices: &[Arc<EndpointSlice>]) -> Vec<usize> {
        let mut sizes: Vec<usize> =
            slices.iter().map(|slice| slice.endpoints.as_ref().map_or(0, Vec::len)).collect();
        sizes.sort_unstable();
        sizes
    }

    #[test]
    fn writes_are_proportional_to_the_change() {
        let service = service(http());
        let mut slices = Vec::new();
        let mut step = |pods: Vec<Arc<Pod>>, writes: usize, expected: &[usize]| {
            let actions = plan(&service, &pods, &slices, &|_| None);
            assert_eq!((apply(&mut slices, actions), sizes(&slices)), (writes, expected.to_vec()));
        };
        let pods = |range: std::ops::Range<usize>| range.map(|index| pod(index, true)).collect::<Vec<_>>();
        step(pods(0..0), 1, &[0]);
        step(pods(0..0), 0, &[0]);
        step(pods(0..230), 3, &[30, 100, 100]);
        step(pods(0..231), 1, &[31, 100, 100]);
        step(pods(0..231), 0, &[31, 100, 100]);
        let mut one_not_ready = pods(0..231);
        one_not_ready[7] = pod(7, false);
        step(one_not_ready, 1, &[31, 100, 100]);
        step(pods(0..1), 3, &[1]);
        step(pods(0..0), 1, &[0]);
    }

    #[test]
    fn slices_of_a_recreated_service_are_replaced() {
        let mut service = service(http());
        let mut slices = Vec::new();
        apply(&mut slices, plan(&service, &[pod(1, true)], &[], &|_| None));
        service.metadata.uid = Some("another".to_owned());
        let actions = plan(&service, &[pod(1, true)], &slices, &|_| None);
        assert!(matches!(actions[..], [Action::CreateNew { .. }, Action::Delete { .. }]), "{actions:?}");
    }

    #[test]
    fn endpoint_describes_its_pod() {
        let zone = |node: &str| (node == "n").then(|| "z".to_owned());
        let actions = plan(&service(http()), &[pod(1, true)], &[], &zone);
        let [Action::CreateNew { object, .. }] = &actions[..] else {
            panic!("expected a creation, got {actions:?}")
        };
        assert_eq!(
            object["endpoints"][0],
            json!({
                "addresses": ["10.0.0.1"], "nodeName": "n", "zone": "z",
                "conditions": {"ready": true, "serving": true, "terminating": false},
                "targetRef": {"kind": "Pod", "namespace": "ns", "name": "p1", "uid": "p1"},
            })
        );
        assert_eq!(object["ports"], json!([{"name": "http", "protocol": "TCP", "port": 8080}]));
        assert_eq!(object["metadata"]["labels"], json!({"l": "1", SERVICE_NAME: "web", MANAGED_BY: MANAGER}));
    }

    #[test]
    fn hints_follow_traffic_distribution() {
        let check = |distribution: &str, ready: bool, zone: Option<&str>, expected: Value| {
            let mut service = service(http());
            service.spec.get_or_insert_default().traffic_distribution = Some(distribution.to_owned());
            let endpoint =
                endpoint(&service, &pod(1, ready), "10.0.0.1".to_owned(), &|_| zone.map(str::to_owned));
            assert_eq!(json!(endpoint.hints), expected, "{distribution}");
        };
        let zone = json!({"forZones": [{"name": "z"}]});
        check("PreferClose", true, Some("z"), zone.clone());
        check("PreferSameZone", true, Some("z"), zone);
        check("PreferSameZone", true, None, Value::Null);
        check("PreferSameZone", false, Some("z"), Value::Null);
        check(
            "PreferSameNode",
            true,
            Some("z"),
            json!({"forNodes": [{"name": "n"}], "forZones": [{"name": "z"}]}),
        );
    }

    #[test]
    fn service_without_selector_is_ignored() {
        let mut service = service(http());
        service.spec.get_or_insert_default().selector = None;
        assert_eq!(plan(&service, &[], &[], &|_| None), []);
    }
}
