//! Connects the kubelet to the proxy's NetworkPolicy enforcer. Neither crate depends on the other.

use std::error::Error;
use std::fmt;
use std::net::Ipv4Addr;
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Pod;
use futures::future::BoxFuture;
use kubelet::PolicyEnforcer;
use proxy::policy::Gate;

pub(crate) struct PolicyGate(pub(crate) Gate);

impl fmt::Debug for PolicyGate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PolicyGate")
    }
}

impl PolicyEnforcer for PolicyGate {
    fn report(&self, pod: &Arc<Pod>, address: Option<Ipv4Addr>) {
        self.0.report(pod, address);
    }

    fn forget(&self, uid: &str) {
        self.0.forget(uid);
    }

    fn enforced<'a>(
        &'a self,
        pod: &'a Pod,
        is_new: bool,
    ) -> BoxFuture<'a, Result<(), Box<dyn Error + Send + Sync>>> {
        Box::pin(async move { Ok(self.0.wait(pod, is_new).await?) })
    }
}
