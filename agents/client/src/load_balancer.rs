//! What the cloud controllers and the nodes agree on. The upstream counterpart is `k8s.io/cloud-provider/api`.

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;

/// The type of the Service condition that the built-in provider writes. Tenants cannot write a status, so nodes
/// trust it.
pub const CONDITION: &str = "xebec.io/LoadBalancerReady";
/// The reason of [`CONDITION`] for an address from the pool, which a node must announce.
pub const FROM_POOL: &str = "AddressFromPool";
/// The reason of [`CONDITION`] for the nodes' own addresses, on which only the ports in the status may be served.
pub const ON_NODES: &str = "NodeAddresses";
/// The taint of a Node that a cloud controller has yet to initialize.
pub const UNINITIALIZED_TAINT: &str = "node.cloudprovider.kubernetes.io/uninitialized";
/// The annotation of a Node whose kubelet waits for an external cloud controller.
pub const EXTERNAL_ANNOTATION: &str = "xebec.io/external-cloud-provider";

/// Returns the built-in provider's condition.
pub fn condition(service: &Service) -> Option<&Condition> {
    service.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == CONDITION)
}

/// Returns whether the built-in provider's condition has this reason.
pub fn has_reason(service: &Service, reason: &str) -> bool {
    condition(service).is_some_and(|condition| condition.reason == reason)
}

/// Returns the load balancer addresses in a Service's status.
pub fn ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    balancer.and_then(|balancer| balancer.ingress.as_deref()).unwrap_or_default()
}

/// Returns whether a Service has `externalTrafficPolicy: Local`.
pub fn is_local(service: &Service) -> bool {
    service.spec.as_ref().and_then(|spec| spec.external_traffic_policy.as_deref()) == Some("Local")
}

/// Returns whether a node may receive load balancer traffic.
pub fn is_eligible(node: &Node) -> bool {
    let mut labels = node.metadata.labels.iter().flatten();
    !labels.any(|(key, value)| {
        key == "node.kubernetes.io/exclude-from-external-load-balancers" && value != "false"
    })
}
