//! NodeRestriction: limits a kubelet to modifying its own Node, pods, Lease and CSINode, and to requesting
//! tokens for its own pods. The upstream counterpart is `plugin/pkg/admission/noderestriction`.

use std::collections::BTreeSet;

use apimachinery::status::quote;
use apimachinery::{ApiError, GroupResource, object};
use async_trait::async_trait;
use serde_json::Value;

use crate::diagnostics::Diagnostics;
use crate::json::{MIRROR, is_mirror, items, text};
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

/// Labels under kubernetes.io and k8s.io that a kubelet may set on its own Node.
const KUBELET_LABELS: [&str; 11] = [
    "kubernetes.io/hostname",
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "failure-domain.beta.kubernetes.io/region",
    "node.kubernetes.io/instance-type",
    "beta.kubernetes.io/instance-type",
    "kubernetes.io/os",
    "kubernetes.io/arch",
    "beta.kubernetes.io/os",
    "beta.kubernetes.io/arch",
];
/// Prefixes under which a kubelet may set any label.
const KUBELET_PREFIXES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];

pub(super) struct NodeRestriction;

#[async_trait]
impl Plugin for NodeRestriction {
    fn name(&self) -> &str {
        "NodeRestriction"
    }

    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.user.in_group(auth::NODES) && request.user.name.starts_with(auth::NODE_USER_PREFIX)
    }

    async fn validate(
        &self,
        request: &AdmissionRequest,
        view: &dyn View,
        _diagnostics: &mut Diagnostics,
    ) -> Result<(), ApiError> {
        let Some(node) = request.user.node_name() else {
            let message = format!("could not determine node from user {}", quote(&request.user.name));
            return Err(request.forbidden(message));
        };
        match (request.gvr.group.as_str(), request.gvr.resource.as_str(), request.subresource.as_str()) {
            ("", "pods", "") => pod(request, node, view).await,
            ("", "pods", "status") => pod_status(request, node),
            ("", "pods", "eviction") => eviction(request, node, view).await,
            ("", "pods", other) => Err(request.forbidden(format_args!(
                "unexpected pod subresource {}, only 'status' and 'eviction' are allowed",
                quote(other)
            ))),
            ("", "nodes", _) => check_own_node(request, node),
            ("", "serviceaccounts", "token") => token(request, node, view).await,
            ("coordination.k8s.io", "leases", _) => lease(request, node),
            ("storage.k8s.io", "csinodes", _) => csi_node(request, node),
            _ => Ok(()),
        }
    }
}

async fn pod(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let node_text = quote(node);
    match request.operation {
        Operation::Create => mirror_pod(request, node),
        Operation::Delete => {
            let stored = match &request.old_object {
                Some(stored) => Some(stored.clone()),
                None => view.get("", "pods", &request.namespace, &request.name).await?,
            };
            let Some(stored) = stored else {
                return Err(ApiError::not_found(&GroupResource::new("", "pods"), &request.name));
            };
            check_own_pod(request, node, &stored, "delete pods")
        }
        operation => Err(request.forbidden(format_args!(
            "unexpected operation {}, node {node_text} can only create and delete mirror pods",
            quote(&format!("{operation:?}").to_ascii_uppercase())
        ))),
    }
}

fn mirror_pod(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let node_text = quote(node);
    let Some(pod) = &request.object else { return Ok(()) };
    if !is_mirror(pod) {
        return Err(request.forbidden(format_args!(
            "pod does not have {} annotation, node {node_text} can only create mirror pods",
            quote(MIRROR)
        )));
    }
    if text(&pod["spec"]["nodeName"]) != node {
        let message = format!("node {node_text} can only create pods with spec.nodeName set to itself");
        return Err(request.forbidden(message));
    }
    let owners: Vec<_> = object::owner_references(pod).collect();
    let is_owned_by_node = match &owners[..] {
        [owner] => owner.kind == "Node" && owner.api_version == "v1" && owner.name == node,
        _ => false,
    };
    if !is_owned_by_node {
        let message = format!("node {node_text} can only create pods with an owner reference set to itself");
        return Err(request.forbidden(message));
    }
    if !text(&pod["spec"]["serviceAccountName"]).is_empty() {
        let message = format!("node {node_text} can not create pods that reference a service account");
        return Err(request.forbidden(message));
    }
    if let Some(what) = auth::referenced_resources(pod).first() {
        let message = format!("node {node_text} can not create pods that reference {what}");
        return Err(request.forbidden(message));
    }
    Ok(())
}

fn pod_status(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let node_text = quote(node);
    if request.operation != Operation::Update {
        return Err(request.forbidden(format_args!(
            "unexpected operation {}",
            quote(&format!("{:?}", request.operation).to_ascii_uppercase())
        )));
    }
    let Some(stored) = &request.old_object else { return Ok(()) };
    check_own_pod(request, node, stored, "update pod status for pods")?;
    for (part, field, what) in
        [("metadata", "labels", "labels"), ("status", "resourceClaimStatuses", "resource claim statuses")]
    {
        if request.object.as_ref().is_some_and(|new| new[part][field] != stored[part][field]) {
            return Err(
                request.forbidden(format!("node {node_text} cannot update {what} through pod status"))
            );
        }
    }
    Ok(())
}

async fn eviction(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let named = request.object.as_ref().map(object::name).unwrap_or_default();
    let name = if request.name.is_empty() { named } else { &request.name };
    let Some(stored) = view.get("", "pods", &request.namespace, name).await? else {
        return Err(ApiError::not_found(&GroupResource::new("", "pods"), name));
    };
    check_own_pod(request, node, &stored, "evict pods")
}

fn check_own_pod(
    request: &AdmissionRequest,
    node: &str,
    stored: &Value,
    action: &str,
) -> Result<(), ApiError> {
    if text(&stored["spec"]["nodeName"]) == node {
        return Ok(());
    }
    let message = format!("node {} can only {action} with spec.nodeName set to itself", quote(node));
    Err(request.forbidden(message))
}

fn check_own_node(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let named = request.object.as_ref().map(object::name).unwrap_or_default();
    let name = if request.operation == Operation::Create { named } else { &request.name };
    if name != node {
        let message = format!("node {} is not allowed to modify node {}", quote(node), quote(name));
        return Err(request.forbidden(message));
    }
    let Some(new) = &request.object else { return Ok(()) };
    match (request.operation, request.old_object.as_deref()) {
        (Operation::Create, _) => {
            let forbidden = forbidden_labels(new, &Value::Null);
            if !forbidden.is_empty() {
                return Err(request.forbidden(format_args!(
                    "node {} is not allowed to set the following labels: {forbidden}",
                    quote(node)
                )));
            }
        }
        (Operation::Update, Some(old)) => {
            if items(&new["spec"]["taints"]) != items(&old["spec"]["taints"]) {
                let message = format!("node {} is not allowed to modify taints", quote(node));
                return Err(request.forbidden(message));
            }
            if items(&new["metadata"]["ownerReferences"]) != items(&old["metadata"]["ownerReferences"]) {
                let message = format!("node {} is not allowed to modify ownerReferences", quote(node));
                return Err(request.forbidden(message));
            }
            let forbidden = forbidden_labels(new, old);
            if !forbidden.is_empty() {
                let message = format!("node {} is not allowed to modify labels: {forbidden}", quote(node));
                return Err(request.forbidden(message));
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the changed labels that a kubelet may not modify, separated by commas.
fn forbidden_labels(new: &Value, old: &Value) -> String {
    let labels = |object: &Value| object["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    let (new, old) = (labels(new), labels(old));
    let changed: BTreeSet<&String> =
        new.keys().chain(old.keys()).filter(|key| new.get(*key) != old.get(*key)).collect();
    let forbidden: Vec<&str> = changed.into_iter().map(String::as_str).filter(|key| !may_set(key)).collect();
    forbidden.join(", ")
}

fn may_set(key: &str) -> bool {
    let Some((prefix, _)) = key.split_once('/') else { return true };
    let under = |domain: &str| prefix == domain || prefix.ends_with(&format!(".{domain}"));
    if under("node-restriction.kubernetes.io") {
        return false;
    }
    if !under("kubernetes.io") && !under("k8s.io") {
        return true;
    }
    KUBELET_LABELS.contains(&key) || KUBELET_PREFIXES.iter().any(|domain| under(domain))
}

async fn token(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let Some(requested) = &request.object else { return Ok(()) };
    let bound = &requested["spec"]["boundObjectRef"];
    if text(&bound["kind"]) != "Pod" || text(&bound["name"]).is_empty() {
        return Err(request.forbidden("node requested token not bound to a pod"));
    }
    let uid = text(&bound["uid"]);
    if uid.is_empty() {
        return Err(request.forbidden("node requested token with a pod binding without a uid"));
    }
    let name = text(&bound["name"]);
    let Some(pod) = view.get("", "pods", &request.namespace, name).await? else {
        return Err(ApiError::not_found(&GroupResource::new("", "pods"), name));
    };
    if object::uid(&pod) != uid {
        return Err(request.forbidden(format_args!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have \
             been deleted and then recreated"
        )));
    }
    if text(&pod["spec"]["nodeName"]) != node {
        return Err(request.forbidden("node requested token bound to a pod scheduled on a different node"));
    }
    let sources =
        items(&pod["spec"]["volumes"]).iter().flat_map(|volume| items(&volume["projected"]["sources"]));
    for audience in items(&requested["spec"]["audiences"]) {
        if !sources.clone().any(|source| source["serviceAccountToken"]["audience"] == *audience) {
            return Err(request.forbidden(format_args!("audience {audience} not found in pod spec volume")));
        }
    }
    Ok(())
}

fn lease(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    if request.namespace != "kube-node-lease" {
        return Err(request.forbidden("can only access leases in the \"kube-node-lease\" system namespace"));
    }
    check_own_name(request, node, "can only access node lease with the same name as the requesting node")
}

fn csi_node(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    check_own_name(request, node, "can only access CSINode with the same name as the requesting node")
}

fn check_own_name(request: &AdmissionRequest, node: &str, message: &str) -> Result<(), ApiError> {
    let named = request.object.as_ref().map(object::name).unwrap_or_default();
    let name = if request.operation == Operation::Create { named } else { &request.name };
    if name == node { Ok(()) } else { Err(request.forbidden(message)) }
}
