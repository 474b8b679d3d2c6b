//! The interface of a cloud provider. The upstream counterpart is `cloudprovider.Interface`.
//!
//! Controllers call it while they plan, so it responds from memory and must not block. It is called only on the holder
//! of the leader lease, and the writes that follow are fenced.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};

use crate::framework::expectations::CacheRef;

/// The infrastructure on which a cluster runs.
pub trait Provider: Send + Sync {
    /// Returns the scheme of its provider IDs.
    fn name(&self) -> &'static str;

    /// Returns the machine of a node, or `None` if it no longer exists.
    fn instance(&self, node: &Node) -> Option<Instance>;

    /// Routes a node's pod CIDR to it. Returns whether the route is in place.
    fn ensure_route(&self, node: &Node, pod_cidr: &str) -> bool;

    /// Returns its load balancers, if it has any.
    fn load_balancers(&self) -> Option<Arc<dyn LoadBalancers>>;
}

/// What a provider knows of a machine.
pub struct Instance {
    /// The ID, which follows the provider's name in `spec.providerID`.
    pub id: String,
    /// The labels of its Node, such as the instance type and the zone.
    pub labels: BTreeMap<String, String>,
}

/// The load balancers of a provider.
pub trait LoadBalancers: Send + Sync {
    /// Returns the caches that it reads, other than Services.
    fn caches(&self) -> Vec<CacheRef>;

    /// Registers `changed`, to be called for a Service whose addresses may have to change, or with `None` for all.
    fn watch(&self, changed: Arc<dyn Fn(Option<ObjectKey>) + Send + Sync>);

    /// Rebuilds its state from the statuses of all LoadBalancer Services, at the start of a term.
    fn reset(&self, services: &[Arc<Service>]);

    /// Creates or updates the load balancer of a Service.
    fn ensure(&self, service: &Service) -> Outcome;

    /// Frees what a Service holds, except for what its status still shows. `service` is `None` once it is gone.
    fn release(&self, key: &ObjectKey, service: Option<&Service>);
}

/// The state of a load balancer.
#[derive(Debug)]
pub struct Outcome {
    /// Its addresses. It is pending while there are none.
    pub ingress: Vec<LoadBalancerIngress>,
    /// The CamelCase reason of the Service's condition.
    pub reason: &'static str,
    /// The message of the condition. If the load balancer is pending, it says what to do.
    pub message: String,
}
