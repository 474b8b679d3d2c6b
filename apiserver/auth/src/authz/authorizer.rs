//! The authorizer chain: `system:masters`, the node authorizer, then RBAC. The upstream counterpart is
//! `k8s.io/apiserver/pkg/authorization/union`.

use async_trait::async_trait;
use jiff::Timestamp;
use serde_json::Value;

use crate::authz::attributes::{Attributes, Decision};
use crate::authz::node::NodeGraph;
use crate::authz::rbac::RbacIndex;
use crate::user::MASTERS;

/// A chain in which the built-in authorizers are one step among others.
#[async_trait]
pub trait AuthorizerChain: Send + Sync {
    /// Returns the chain's decision, given that of the built-in authorizers.
    async fn authorize(&self, attributes: &Attributes<'_>, built_in: Decision, now: Timestamp) -> Decision;
}

/// The authorizer chain and the cluster state that it evaluates.
#[derive(Clone, Debug, Default)]
pub struct Authorizer {
    /// Roles and bindings.
    pub rbac: RbacIndex,
    /// The node authorizer's graph.
    pub nodes: NodeGraph,
}

impl Authorizer {
    /// The resources, as (group, plural), whose objects must be passed to [`Authorizer::upsert`].
    pub const SOURCES: [(&str, &str); 7] = [
        (crate::authz::rbac::GROUP, "clusterroles"),
        (crate::authz::rbac::GROUP, "clusterrolebindings"),
        (crate::authz::rbac::GROUP, "roles"),
        (crate::authz::rbac::GROUP, "rolebindings"),
        ("", "pods"),
        ("", "persistentvolumes"),
        ("storage.k8s.io", "volumeattachments"),
    ];

    /// Creates an empty authorizer, which allows only `system:masters`.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether a change between two stored versions of an object can affect a decision. Most changes
    /// are pod status updates, which cannot.
    pub fn concerns(group: &str, resource: &str, before: &[u8], after: &[u8]) -> bool {
        (group, resource) != ("", "pods") || !crate::authz::node::is_same_pod(before, after)
    }

    /// Adds or updates a stored object.
    pub fn upsert(&mut self, group: &str, resource: &str, object: &Value) {
        if group == crate::authz::rbac::GROUP {
            self.rbac.upsert(resource, object);
        } else {
            self.nodes.upsert(group, resource, object);
        }
    }

    /// Removes a deleted object. `namespace` is empty for cluster-scoped resources.
    pub fn remove(&mut self, group: &str, resource: &str, namespace: &str, name: &str) {
        if group == crate::authz::rbac::GROUP {
            self.rbac.remove(resource, namespace, name);
        } else {
            self.nodes.remove(group, resource, namespace, name);
        }
    }

    /// Returns the first allow or deny in the chain, or no opinion with the combined reasons.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if attributes.user.in_group(MASTERS) {
            return Decision::Allow(String::new());
        }
        let mut reasons = Vec::new();
        let node = self.nodes.authorize(attributes);
        for decision in std::iter::once(node).chain(std::iter::once_with(|| self.rbac.authorize(attributes)))
        {
            match decision {
                Decision::NoOpinion(reason) if reason.is_empty() => {}
                Decision::NoOpinion(reason) => reasons.push(reason),
                decided => return decided,
            }
        }
        Decision::NoOpinion(reasons.join("\n"))
    }
}
