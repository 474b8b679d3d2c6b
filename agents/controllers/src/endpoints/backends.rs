//! Pod selection and target port resolution for Services. The upstream counterpart is
//! `k8s.io/endpointslice/util`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::{ObjectReference, Pod, Service, ServicePort};
use client::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use client::kube::{Resource, ResourceExt};
use client::{Change, Informer, ObjectKey};
use parking_lot::Mutex;

use super::selectors::Selectors;
use crate::framework::builder::Builder;
use crate::util::lookup;
use crate::util::pod::is_finished;

/// A Service port resolved against one pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The Service port's name; empty if unnamed.
    pub name: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port number on the pod.
    pub port: i32,
    /// The application protocol, such as `kubernetes.io/h2c`.
    pub app_protocol: Option<String>,
}

/// The label on the slices and Endpoints of a headless Service.
pub const HEADLESS: &str = "service.kubernetes.io/headless";

/// Returns whether the Service's endpoints are derived from a selector.
pub fn has_selector(service: &Service) -> bool {
    service.spec.as_ref().is_some_and(|spec| {
        spec.selector.as_ref().is_some_and(|selector| !selector.is_empty())
            && spec.type_.as_deref() != Some("ExternalName")
    })
}

/// Returns the labels that the endpoints of a Service inherit from it.
pub(super) fn labels(service: &Service) -> BTreeMap<String, String> {
    let mut labels = service.labels().clone();
    labels.remove(HEADLESS);
    if service.spec.as_ref().and_then(|spec| spec.cluster_ip.as_deref()) == Some("None") {
        labels.insert(HEADLESS.to_owned(), String::new());
    }
    labels
}

/// Returns the `targetRef` of a pod's endpoint.
pub(super) fn target_ref(pod: &Pod) -> ObjectReference {
    ObjectReference { api_version: None, ..pod.object_ref(&()) }
}

/// Returns whether `publishNotReadyAddresses` is set.
pub fn publishes_not_ready(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.publish_not_ready_addresses) == Some(true)
}

fn selects(service: &Service, labels: Option<&BTreeMap<String, String>>) -> bool {
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    has_selector(service)
        && selector
            .into_iter()
            .flatten()
            .all(|(key, value)| labels.and_then(|all| all.get(key)) == Some(value))
}

/// Returns the pods that a Service selects, excluding terminated ones.
pub(super) fn selected(service: &Service, pods: &Informer<Pod>) -> Vec<Arc<Pod>> {
    if !has_selector(service) {
        return Vec::new();
    }
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let mut found = lookup::with_labels(pods, &service.namespace().unwrap_or_default(), selector);
    found.retain(|pod| selects(service, pod.metadata.labels.as_ref()) && !is_finished(pod));
    found
}

/// Returns the pod's IP in the given family.
pub fn address(pod: &Pod, ipv6: bool) -> Option<String> {
    let status = pod.status.as_ref()?;
    let listed = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
    let mut all = listed.chain(status.pod_ip.as_deref()).filter(|ip| !ip.is_empty());
    all.find(|ip| ip.contains(':') == ipv6).map(str::to_owned)
}

/// Resolves the Service's ports against a pod, omitting named ports that the pod does not define.
pub fn ports(service: &Service, pod: &Pod) -> Vec<Port> {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default();
    let named = named_ports(pod);
    let mut resolved: Vec<Port> = ports
        .iter()
        .filter_map(|port| {
            let protocol = port.protocol.clone().unwrap_or_else(|| "TCP".to_owned());
            Some(Port {
                name: port.name.clone().unwrap_or_default(),
                port: target_port(port, &protocol, &named)?,
                protocol,
                app_protocol: port.app_protocol.clone(),
            })
        })
        .collect();
    resolved.sort();
    resolved
}

fn target_port(port: &ServicePort, protocol: &str, named: &NamedPorts<'_>) -> Option<i32> {
    match &port.target_port {
        None | Some(IntOrString::Int(0)) => Some(port.port),
        Some(IntOrString::Int(number)) => Some(*number),
        Some(IntOrString::String(name)) => named.get(&(name.as_str(), protocol)).copied(),
    }
}

/// Port numbers by name and protocol.
type NamedPorts<'a> = BTreeMap<(&'a str, &'a str), i32>;

/// Returns the named ports of a pod's containers and sidecars. Of several with one name, the first counts.
fn named_ports(pod: &Pod) -> NamedPorts<'_> {
    let mut named = NamedPorts::new();
    let Some(spec) = &pod.spec else { return named };
    let sidecars =
        spec.init_containers.iter().flatten().filter(|it| it.restart_policy.as_deref() == Some("Always"));
    for port in spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten())
    {
        if let Some(name) = &port.name {
            named.entry((name, port.protocol.as_deref().unwrap_or("TCP"))).or_insert(port.container_port);
        }
    }
    named
}

/// Returns the pod's hostname if it should get a DNS record under the Service.
pub fn hostname(service: &Service, pod: &Pod) -> Option<String> {
    let spec = pod.spec.as_ref()?;
    let is_member = spec.subdomain.is_some() && spec.subdomain == service.metadata.name;
    spec.hostname.clone().filter(|hostname| is_member && !hostname.is_empty())
}

/// Enqueues each Service at the start of a term, when it changes, and when a change to one of its pods affects endpoints.
pub(super) fn watch(builder: &mut Builder<'_>, services: &Informer<Service>, pods: &Informer<Pod>) {
    let selectors = Arc::new(Mutex::new(Selectors::default()));
    let updated = selectors.clone();
    // This handler runs before the Service is enqueued, so its sync sees every pod change that missed the new selector.
    services.on_change(move |change| updated.lock().update(change.old.as_deref(), change.new.as_deref()));
    builder.enqueue_changed(services);
    builder.start_with(services, Informer::keys);
    builder.on_change(pods, move |change, queue| {
        if !affects_endpoints(change) {
            return;
        }
        for pod in change.old.iter().chain(&change.new) {
            let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
            for name in selectors.lock().matching(namespace, pod.labels()) {
                queue.add(ObjectKey::new(namespace, name));
            }
        }
    });
}

/// Returns whether a pod change can affect endpoints. Most cannot.
fn affects_endpoints(change: &Change<Pod>) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    let relevant_fields = |pod: &Pod| {
        (
            (is_finished(pod), crate::util::pod::is_ready(pod), crate::util::pod::is_terminating(pod)),
            (address(pod, false), address(pod, true)),
            (pod.metadata.labels.clone(), pod.metadata.uid.clone()),
            crate::util::pod::node_name(pod).to_owned(),
        )
    };
    relevant_fields(old) != relevant_fields(new)
}
