//! NodeRestriction: limits a kubelet to modifying its own Node, pods, Lease, CSINode and ResourceSlices and
//! the size of its claims, and to requesting certificates for itself and tokens for its own pods. The upstream
//! counterpart is `plugin/pkg/admission/noderestriction`.

mod pod_certificates;

use std::collections::BTreeSet;
use std::sync::Arc;

use apimachinery::status::quote;
use apimachinery::{ApiError, object};
use async_trait::async_trait;
use auth::{Attributes, ResourceTarget, Target};
use resources::json::{items, text};
use serde_json::Value;

use crate::csr;
use crate::json::{MIRROR, is_mirror};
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

/// The signers whose certificates identify a node.
const NODE_SIGNERS: [&str; 2] =
    ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];
/// The fields that a pod status update may not change, with upstream's description (and spelling) of each.
const FIXED_POD_FIELDS: [(&str, &str, &str); 4] = [
    ("metadata", "labels", "labels through pod status"),
    ("status", "resourceClaimStatuses", "resource claim statues"),
    ("status", "extendedResourceClaimStatus", "extended resource claim status"),
    ("status", "nodeAllocatableResourceClaimStatuses", "node allocatable resource claim statuses"),
];
/// The fields of a PersistentVolumeClaim that change when a kubelet expands its volume.
const RESIZE_FIELDS: [(&str, &str); 6] = [
    ("metadata", "managedFields"),
    ("metadata", "resourceVersion"),
    ("status", "allocatedResourceStatuses"),
    ("status", "allocatedResources"),
    ("status", "capacity"),
    ("status", "conditions"),
];
/// Volume sources and projections that depend on an API object, with the resource that each depends on.
const REFERRING_SOURCES: [(&str, &str); 5] = [
    ("csi", "csidrivers (via CSI volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
    ("serviceAccountToken", "serviceaccounts (via projected volumes)"),
    ("clusterTrustBundle", "clustertrustbundles"),
    ("podCertificate", "podcertificates"),
];
/// The verb that lets a node request tokens for an audience that its pod does not name.
const AUDIENCE_VERB: &str = "request-serviceaccounts-token-audience";

pub(super) struct NodeRestriction;

#[async_trait]
impl Plugin for NodeRestriction {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.user.in_group(auth::NODES) && request.user.name.starts_with(auth::NODE_USER_PREFIX)
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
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
            ("", "persistentvolumeclaims", "status") => claim_status(request, node),
            ("", "persistentvolumeclaims", _) => Err(request.forbidden("may only update PVC status")),
            ("", "serviceaccounts", "token") => token(request, node, view).await,
            ("coordination.k8s.io", "leases", _) => lease(request, node),
            ("storage.k8s.io", "csinodes", _) => csi_node(request, node),
            ("resource.k8s.io", "resourceslices", _) => resource_slice(request, node),
            (csr::GROUP, csr::RESOURCE, "") => signing_request(request, node),
            (csr::GROUP, "podcertificaterequests", _) => pod_certificates::admit(request, node, view).await,
            _ => Ok(()),
        }
    }
}

async fn pod(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let node_text = quote(node);
    match request.operation {
        Operation::Create => mirror_pod(request, node, view).await,
        Operation::Delete => check_removal(request, node, &request.name, "delete pods", view).await,
        _ => Err(request.forbidden(format_args!(
            "{}, node {node_text} can only create and delete mirror pods",
            unexpected_operation(request)
        ))),
    }
}

async fn mirror_pod(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let node_text = quote(node);
    let Some(pod) = &request.object else { return Ok(()) };
    if !is_mirror(pod) {
        return Err(request.forbidden(format_args!(
            "pod does not have {} annotation, node {node_text} can only create mirror pods",
            quote(MIRROR)
        )));
    }
    if text(&pod["spec"]["nodeName"]) != node {
        return refuse(request, "can only create pods with spec.nodeName set to itself");
    }
    let owner = match items(&pod["metadata"]["ownerReferences"]) {
        [] => &Value::Null,
        [owner] => owner,
        _ => {
            return refuse(request, "can only create pods with a single owner reference set to itself");
        }
    };
    if owner["apiVersion"] != "v1" || owner["kind"] != "Node" || owner["name"] != node {
        return refuse(request, "can only create pods with an owner reference set to itself");
    }
    // Without a controller, a workload with a matching selector could adopt the pod.
    if owner["controller"] != true {
        return refuse(request, "can only create pods with a controller owner reference set to itself");
    }
    if owner["blockOwnerDeletion"] == true {
        return refuse(request, "must not set blockOwnerDeletion on an owner reference");
    }
    let stored = view.require("nodes", "", node).await?;
    let (given, actual) = (text(&owner["uid"]), object::uid(&stored));
    if given != actual {
        return Err(
            request.forbidden(format_args!("node {node} UID mismatch: expected {given} got {actual}"))
        );
    }
    if let Some(what) = referenced_resource(pod) {
        return refuse(request, &format!("can not create pods that reference {what}"));
    }
    Ok(())
}

/// Returns the resource of an API object that a pod depends on, if there is one.
fn referenced_resource(pod: &Value) -> Option<&'static str> {
    if let Some(resource) = auth::referenced_resources(pod).pop_first() {
        return Some(resource);
    }
    if !items(&pod["spec"]["resourceClaims"]).is_empty() {
        return Some("resourceclaims");
    }
    let volumes = items(&pod["spec"]["volumes"]);
    let projections = volumes.iter().flat_map(|volume| items(&volume["projected"]["sources"]));
    volumes.iter().chain(projections).find_map(|source| {
        REFERRING_SOURCES.iter().find(|(field, _)| source[field].is_object()).map(|(_, resource)| *resource)
    })
}

/// Compares two optional fields. An empty list or map equals an absent one.
fn is_same(a: &Value, b: &Value) -> bool {
    let is_empty = |value: &Value| match value {
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.is_empty(),
        other => other.is_null(),
    };
    a == b || (is_empty(a) && is_empty(b))
}

fn pod_status(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    if request.operation != Operation::Update {
        return Err(request.forbidden(unexpected_operation(request)));
    }
    let Some(stored) = &request.old_object else { return Ok(()) };
    check_own_pod(request, node, stored, "update pod status for pods")?;
    for (part, field, what) in FIXED_POD_FIELDS {
        if request.object.as_ref().is_some_and(|new| !is_same(&new[part][field], &stored[part][field])) {
            return refuse(request, &format!("cannot update {what}"));
        }
    }
    Ok(())
}

fn claim_status(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let (Some(new), Some(old)) = (&request.object, request.old_object.as_deref()) else {
        return Err(request.forbidden(unexpected_operation(request)));
    };
    for part in ["metadata", "spec", "status"] {
        let fields = [new, old].into_iter().filter_map(|claim| claim[part].as_object());
        let mut fixed = fields
            .flat_map(|fields| fields.keys())
            .filter(|field| !RESIZE_FIELDS.contains(&(part, field.as_str())));
        if let Some(field) = fixed.find(|field| !is_same(&new[part][field], &old[part][field])) {
            return Err(request.forbidden(format_args!(
                "node {} is not allowed to update fields other than status.quantity and status.conditions: \
                 {part}.{field}",
                quote(node)
            )));
        }
    }
    Ok(())
}

/// Upstream leaves updates to the node authorizer, which here does not track ResourceSlices.
fn resource_slice(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let mut versions = request.object.iter().chain(request.old_object.as_deref());
    if versions.all(|slice| slice["spec"]["nodeName"] == node) {
        return Ok(());
    }
    let verb = format!("{:?}", request.operation).to_ascii_lowercase();
    Err(request.forbidden(format_args!(
        "can only {verb} ResourceSlice with the same NodeName as the requesting node"
    )))
}

fn signing_request(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let Some(new) = request.object.as_ref().filter(|_| request.operation == Operation::Create) else {
        return Ok(());
    };
    if !NODE_SIGNERS.contains(&text(&new["spec"]["signerName"])) {
        return Ok(());
    }
    let name = auth::common_name_of_request(text(&new["spec"]["request"]))
        .map_err(|error| request.forbidden(format_args!("unable to parse csr: {error}")))?;
    let own = format!("{}{node}", auth::NODE_USER_PREFIX);
    if name == own {
        Ok(())
    } else {
        Err(request.forbidden(format_args!("can only create a node CSR with CN={own}")))
    }
}

async fn eviction(request: &AdmissionRequest, node: &str, view: &dyn View) -> Result<(), ApiError> {
    let named = request.object.as_ref().map(object::name).unwrap_or_default();
    let name = if request.name.is_empty() { named } else { &request.name };
    check_removal(request, node, name, "evict pods", view).await
}

/// Checks the pod that a deletion applies to. The request's own copy is the one that its transaction compares.
async fn check_removal(
    request: &AdmissionRequest,
    node: &str,
    name: &str,
    action: &str,
    view: &dyn View,
) -> Result<(), ApiError> {
    let stored = match &request.old_object {
        Some(stored) => Arc::clone(stored),
        None => view.require("pods", &request.namespace, name).await?,
    };
    check_own_pod(request, node, &stored, action)
}

/// Rejects the request with a sentence about the node that sent it.
fn refuse(request: &AdmissionRequest, predicate: &str) -> Result<(), ApiError> {
    let node = quote(request.user.node_name().unwrap_or_default());
    Err(request.forbidden(format_args!("node {node} {predicate}")))
}

fn unexpected_operation(request: &AdmissionRequest) -> String {
    format!("unexpected operation \"{}\"", format!("{:?}", request.operation).to_ascii_uppercase())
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
    refuse(request, &format!("can only {action} with spec.nodeName set to itself"))
}

fn check_own_node(request: &AdmissionRequest, node: &str) -> Result<(), ApiError> {
    let named = request.object.as_ref().map(object::name).unwrap_or_default();
    let name = if request.operation == Operation::Create { named } else { &request.name };
    if name != node {
        return refuse(request, &format!("is not allowed to modify node {}", quote(name)));
    }
    let Some(new) = &request.object else { return Ok(()) };
    // Upstream allows this. Other nodes route the CIDR to this one, so only the allocator may choose it.
    let stored = request.old_object.as_deref().unwrap_or(&Value::Null);
    if ["podCIDR", "podCIDRs"].iter().any(|field| !is_same(&new["spec"][field], &stored["spec"][field])) {
        return refuse(request, "is not allowed to set spec.podCIDR");
    }
    let source = &new["spec"]["configSource"];
    match (request.operation, request.old_object.as_deref()) {
        (Operation::Create, _) => {
            if !source.is_null() {
                return refuse(request, "is not allowed to create pods with a non-nil configSource");
            }
            let forbidden = forbidden_labels(new, &Value::Null);
            if !forbidden.is_empty() {
                return refuse(request, &format!("is not allowed to set the following labels: {forbidden}"));
            }
        }
        (Operation::Update, Some(old)) => {
            if !source.is_null() && *source != old["spec"]["configSource"] {
                return refuse(
                    request,
                    "is not allowed to update configSource to a new non-nil configSource",
                );
            }
            if items(&new["spec"]["taints"]) != items(&old["spec"]["taints"]) {
                return refuse(request, "is not allowed to modify taints");
            }
            if items(&new["metadata"]["ownerReferences"]) != items(&old["metadata"]["ownerReferences"]) {
                return refuse(request, "is not allowed to modify ownerReferences");
            }
            let forbidden = forbidden_labels(new, old);
            if !forbidden.is_empty() {
                return refuse(request, &format!("is not allowed to modify labels: {forbidden}"));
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
    let forbidden: Vec<&str> =
        changed.into_iter().map(String::as_str).filter(|key| !node_may_set_label(key)).collect();
    forbidden.join(", ")
}

/// Returns whether a kubelet may set the label `key` on its own Node.
pub fn node_may_set_label(key: &str) -> bool {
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
    if bound["apiVersion"] != "v1" || bound["kind"] != "Pod" || text(&bound["name"]).is_empty() {
        return Err(request.forbidden("node requested token not bound to a pod"));
    }
    let uid = text(&bound["uid"]);
    if uid.is_empty() {
        return Err(request.forbidden("node requested token with a pod binding without a uid"));
    }
    let name = text(&bound["name"]);
    let pod = view.require("pods", &request.namespace, name).await?;
    if object::uid(&pod) != uid {
        return Err(request.forbidden(format_args!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have \
             been deleted and then recreated"
        )));
    }
    if text(&pod["spec"]["nodeName"]) != node {
        return Err(request.forbidden("node requested token bound to a pod scheduled on a different node"));
    }
    let audience = match items(&requested["spec"]["audiences"]) {
        [] => "",
        [audience] => text(audience),
        _ => return Err(request.forbidden("node may only request 0 or 1 audiences")),
    };
    if uses_audience(&pod, audience, view).await? {
        return Ok(());
    }
    let target = ResourceTarget {
        version: "v1",
        resource: audience,
        namespace: &request.namespace,
        name: &request.name,
        ..ResourceTarget::default()
    };
    if view
        .allows(&Attributes { user: &request.user, verb: AUDIENCE_VERB, target: Target::Resource(target) })
        .await
    {
        return Ok(());
    }
    Err(request.forbidden(format_args!(
        "audience {} not found in pod spec volume, {} is not authorized to request tokens for this audience",
        quote(audience),
        request.user.name
    )))
}

/// Returns whether a pod projects a token for `audience`, or has a volume whose CSI driver requests one.
async fn uses_audience(pod: &Value, audience: &str, view: &dyn View) -> Result<bool, ApiError> {
    let is_for_audience = |token: &Value| token.is_object() && text(&token["audience"]) == audience;
    let volumes = items(&pod["spec"]["volumes"]);
    let mut projections = volumes.iter().flat_map(|volume| items(&volume["projected"]["sources"]));
    if projections.any(|source| is_for_audience(&source["serviceAccountToken"])) {
        return Ok(true);
    }
    for volume in volumes {
        let Some(name) = csi_driver(pod, volume, view).await? else { continue };
        let driver = view.get("storage.k8s.io", "csidrivers", "", &name).await?;
        if driver.is_some_and(|driver| items(&driver["spec"]["tokenRequests"]).iter().any(is_for_audience)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the name of the CSI driver of an inline volume, or of the PersistentVolume behind a claim.
async fn csi_driver(pod: &Value, volume: &Value, view: &dyn View) -> Result<Option<String>, ApiError> {
    let driver_of = |source: &Value| source["csi"]["driver"].as_str().map(str::to_owned);
    let claim = match volume["persistentVolumeClaim"]["claimName"].as_str() {
        Some(name) => name.to_owned(),
        None if volume["ephemeral"].is_object() => format!("{}-{}", object::name(pod), text(&volume["name"])),
        None => return Ok(driver_of(volume)),
    };
    let Some(claim) = view.get("", "persistentvolumeclaims", object::namespace(pod), &claim).await? else {
        return Ok(None);
    };
    let bound = view.get("", "persistentvolumes", "", text(&claim["spec"]["volumeName"])).await?;
    Ok(bound.and_then(|bound| driver_of(&bound["spec"])))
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
