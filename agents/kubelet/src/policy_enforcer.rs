//! The kubelet's interface to the component that enforces NetworkPolicies. Upstream has none, because there the CNI
//! plugin learns of each sandbox from the runtime.

use std::error::Error;
use std::fmt::Debug;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use futures::future::BoxFuture;

/// An enforcer of NetworkPolicies.
pub trait PolicyEnforcer: Debug + Send + Sync {
    /// Receives the address of a pod's sandbox on every sync of the pod, or `None` if it has no address of its own.
    fn report(&self, pod: &Arc<Pod>, address: Option<Ipv4Addr>);

    /// Records that a pod has been removed from the node.
    fn forget(&self, uid: &str);

    /// Completes once the policies of the pod apply to its reported address. A pod `is_new` until it has had a
    /// container.
    fn enforced<'a>(
        &'a self,
        pod: &'a Pod,
        is_new: bool,
    ) -> BoxFuture<'a, Result<(), Box<dyn Error + Send + Sync>>>;
}
