//! The node authorizer: a kubelet may read the objects that its pods refer to, and write its own objects. The
//! upstream counterpart is `plugin/pkg/auth/authorizer/node`.

use std::collections::{BTreeSet, HashMap, HashSet};

use apimachinery::json::{items, text};
use serde::Deserialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::authz::attributes::{Attributes, Decision, ResourceTarget, Target};
use crate::authz::bootstrap_policy::node_rules;
use crate::authz::rbac::PolicyRule;

/// Namespace and name; the namespace is empty for cluster-scoped objects.
type Key = (String, String);

/// The kinds of object that a pod makes readable for its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Kind {
    Secret,
    ConfigMap,
    Claim,
    ResourceClaim,
    ServiceAccount,
}

/// The graph from nodes to their pods, and from pods to the objects that they refer to.
#[derive(Clone, Debug)]
pub struct NodeGraph {
    pods: HashMap<Key, Pod>,
    /// For each node, the number of its pods that refer to each object.
    reachable: HashMap<String, HashMap<(Kind, String, String), usize>>,
    volumes: HashMap<String, Volume>,
    /// The node of each VolumeAttachment.
    attachments: HashMap<String, String>,
    /// The static rules for all kubelets.
    rules: Vec<PolicyRule>,
}

#[derive(Clone, Debug)]
struct Pod {
    node: String,
    refers_to: HashSet<(Kind, String, String)>,
}

#[derive(Clone, Debug)]
struct Volume {
    claim: Key,
    secrets: Vec<Key>,
}

impl Default for NodeGraph {
    fn default() -> Self {
        Self {
            pods: HashMap::new(),
            reachable: HashMap::new(),
            volumes: HashMap::new(),
            attachments: HashMap::new(),
            rules: node_rules(),
        }
    }
}

impl NodeGraph {
    /// Adds or updates a Pod, PersistentVolume or VolumeAttachment. Other resources are ignored.
    pub fn upsert(&mut self, group: &str, resource: &str, object: &Value) {
        let name = text(&object["metadata"]["name"]).to_owned();
        match (group, resource) {
            ("", "pods") => self.upsert_pod(text(&object["metadata"]["namespace"]), &name, object),
            ("", "persistentvolumes") => {
                let claim = &object["spec"]["claimRef"];
                let claim = (text(&claim["namespace"]).to_owned(), text(&claim["name"]).to_owned());
                let mut secrets = Vec::new();
                collect_secret_refs(&object["spec"], &claim.0, &mut secrets);
                self.volumes.insert(name, Volume { claim, secrets });
            }
            ("storage.k8s.io", "volumeattachments") => {
                self.attachments.insert(name, text(&object["spec"]["nodeName"]).to_owned());
            }
            _ => {}
        }
    }

    /// Removes a deleted object.
    pub fn remove(&mut self, group: &str, resource: &str, namespace: &str, name: &str) {
        match (group, resource) {
            ("", "pods") => self.remove_pod(namespace, name),
            ("", "persistentvolumes") => {
                self.volumes.remove(name);
            }
            ("storage.k8s.io", "volumeattachments") => {
                self.attachments.remove(name);
            }
            _ => {}
        }
    }

    /// Authorizes a kubelet's request. Returns no opinion for other users.
    pub fn authorize(&self, attributes: &Attributes<'_>) -> Decision {
        if !attributes.user.in_group(crate::user::NODES)
            || !attributes.user.name.starts_with(crate::user::NODE_USER_PREFIX)
        {
            return Decision::NoOpinion(String::new());
        }
        let Some(node) = attributes.user.node_name() else {
            return Decision::NoOpinion(format!("unknown node for user {:?}", attributes.user.name));
        };
        let decided = match &attributes.target {
            Target::Resource(target) => self.authorize_resource(node, attributes.verb, target),
            // Workers follow a CA rotation by reading the bundle.
            Target::Path("/xebec/v1/certificates") if attributes.verb == "get" => Some(Ok(())),
            // Without a quorum, they ask each master for its promise not to replace their fenced pods.
            Target::Path("/xebec/v1/fencing") if attributes.verb == "post" => Some(Ok(())),
            Target::Path(_) => None,
        };
        match decided {
            Some(Ok(())) => Decision::Allow(String::new()),
            Some(Err(reason)) => Decision::NoOpinion(reason.to_string()),
            None if self.rules.iter().any(|rule| rule.allows(attributes.verb, &attributes.target)) => {
                Decision::Allow(String::new())
            }
            None => Decision::NoOpinion(String::new()),
        }
    }

    /// Returns `None` if the static rules decide.
    fn authorize_resource(
        &self,
        node: &str,
        verb: &str,
        target: &ResourceTarget<'_>,
    ) -> Option<Result<(), Refusal>> {
        let result = match (target.group, target.resource) {
            ("", "secrets") => self.read(node, verb, target, Kind::Secret, &["get", "list", "watch"]),
            ("", "configmaps") => self.read(node, verb, target, Kind::ConfigMap, &["get", "list", "watch"]),
            ("", "persistentvolumeclaims") if target.subresource == "status" => {
                self.write_claim_status(node, verb, target)
            }
            ("", "persistentvolumeclaims") => self.read(node, verb, target, Kind::Claim, &["get"]),
            ("resource.k8s.io", "resourceclaims") => {
                self.read(node, verb, target, Kind::ResourceClaim, &["get"])
            }
            ("", "persistentvolumes") => self.read_cluster_scoped(node, verb, target, |graph| {
                graph
                    .volumes
                    .get(target.name)
                    .is_some_and(|volume| graph.reaches(node, Kind::Claim, &volume.claim.0, &volume.claim.1))
            }),
            ("storage.k8s.io", "volumeattachments") => {
                self.read_cluster_scoped(node, verb, target, |graph| {
                    graph.attachments.get(target.name).is_some_and(|n| n == node)
                })
            }
            ("", "serviceaccounts") => self.create_token(node, verb, target),
            ("coordination.k8s.io", "leases") => own_lease(node, verb, target),
            ("storage.k8s.io", "csinodes") => own_csi_node(node, verb, target),
            ("resource.k8s.io", "resourceslices")
                if matches!(verb, "list" | "watch" | "deletecollection")
                    && !selects_node(target.field_selector, node) =>
            {
                deny("can only list/watch/deletecollection resourceslices with nodeName field selector")
            }
            ("certificates.k8s.io", "podcertificaterequests") => own_certificate_requests(node, verb, target),
            ("", "nodes") => own_node(node, verb, target),
            ("", "pods") => self.pods_of_node(node, verb, target),
            _ => return None,
        };
        Some(result)
    }

    fn reaches(&self, node: &str, kind: Kind, namespace: &str, name: &str) -> bool {
        let Some(reachable) = self.reachable.get(node) else { return false };
        if reachable.contains_key(&(kind, namespace.to_owned(), name.to_owned())) {
            return true;
        }
        // A volume's secrets are reachable from any node that uses its claim.
        kind == Kind::Secret
            && self.volumes.values().any(|volume| {
                volume.secrets.iter().any(|s| s.0 == namespace && s.1 == name)
                    && reachable.contains_key(&(Kind::Claim, volume.claim.0.clone(), volume.claim.1.clone()))
            })
    }

    fn read(
        &self,
        node: &str,
        verb: &str,
        target: &ResourceTarget<'_>,
        kind: Kind,
        verbs: &[&str],
    ) -> Result<(), Refusal> {
        if !verbs.contains(&verb) {
            return deny(if verbs.len() == 1 {
                "can only get individual resources of this type"
            } else {
                "can only read resources of this type"
            });
        }
        if !target.subresource.is_empty() {
            return deny(if verbs.len() == 1 { "cannot get subresource" } else { "cannot read subresource" });
        }
        if target.namespace.is_empty() {
            return deny("can only read namespaced object of this type");
        }
        if target.name.is_empty() {
            return deny("No Object name found");
        }
        self.related(node, self.reaches(node, kind, target.namespace, target.name))
    }

    fn read_cluster_scoped(
        &self,
        node: &str,
        verb: &str,
        target: &ResourceTarget<'_>,
        reaches: impl Fn(&Self) -> bool,
    ) -> Result<(), Refusal> {
        if verb != "get" || target.name.is_empty() {
            return deny("can only get individual resources of this type");
        }
        if !target.subresource.is_empty() {
            return deny("cannot get subresource");
        }
        self.related(node, reaches(self))
    }

    fn related(&self, node: &str, reaches: bool) -> Result<(), Refusal> {
        if reaches {
            return Ok(());
        }
        Err(Refusal::Unrelated { node: node.to_owned() })
    }

    fn write_claim_status(&self, node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
        if !matches!(verb, "get" | "update" | "patch") {
            return deny("can only get/update/patch this type");
        }
        if target.name.is_empty() {
            return deny("no object name found");
        }
        self.related(node, self.reaches(node, Kind::Claim, target.namespace, target.name))
    }

    fn create_token(&self, node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
        if verb == "get" && target.subresource.is_empty() && !target.name.is_empty() {
            // Kubelet credential providers read the service account itself.
            return self
                .related(node, self.reaches(node, Kind::ServiceAccount, target.namespace, target.name));
        }
        if verb != "create" || target.name.is_empty() {
            return deny("can only create tokens for individual service accounts");
        }
        if target.subresource != "token" {
            return deny("can only create token subresource of serviceaccount");
        }
        self.related(node, self.reaches(node, Kind::ServiceAccount, target.namespace, target.name))
    }

    fn pods_of_node(&self, node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
        let allowed = match (verb, target.subresource) {
            ("get", "") => {
                let key = (target.namespace.to_owned(), target.name.to_owned());
                return self.related(node, self.pods.get(&key).is_some_and(|pod| pod.node == node));
            }
            ("list" | "watch", "") => {
                if selects_node(target.field_selector, node) {
                    return Ok(());
                }
                return deny("can only list/watch pods with spec.nodeName field selector");
            }
            // NodeRestriction admission limits these to mirror pods and to the node's own pods.
            ("create" | "delete", "") | ("update" | "patch", "status") | ("create", "eviction") => true,
            _ => false,
        };
        if allowed { Ok(()) } else { Err(Refusal::PodSubresource { verb: verb.to_owned() }) }
    }

    fn upsert_pod(&mut self, namespace: &str, name: &str, object: &Value) {
        self.remove_pod(namespace, name);
        let node = text(&object["spec"]["nodeName"]).to_owned();
        if node.is_empty() {
            return;
        }
        let refers_to = references(namespace, object);
        let reachable = self.reachable.entry(node.clone()).or_default();
        for reference in &refers_to {
            *reachable.entry(reference.clone()).or_default() += 1;
        }
        self.pods.insert((namespace.to_owned(), name.to_owned()), Pod { node, refers_to });
    }

    fn remove_pod(&mut self, namespace: &str, name: &str) {
        let Some(pod) = self.pods.remove(&(namespace.to_owned(), name.to_owned())) else { return };
        let Some(reachable) = self.reachable.get_mut(&pod.node) else { return };
        for reference in &pod.refers_to {
            if let Some(count) = reachable.get_mut(reference) {
                *count -= 1;
                if *count == 0 {
                    reachable.remove(reference);
                }
            }
        }
        if reachable.is_empty() {
            self.reachable.remove(&pod.node);
        }
    }
}

fn own_lease(node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
    if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a node lease");
    }
    if target.namespace != "kube-node-lease" {
        return deny("can only access leases in the \"kube-node-lease\" system namespace");
    }
    // On create the name is only in the body, so admission checks it.
    if verb != "create" && target.name != node {
        return deny("can only access node lease with the same name as the requesting node");
    }
    Ok(())
}

fn own_certificate_requests(node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
    if !target.subresource.is_empty() {
        return deny("nodes may not access the status subresource of PodCertificateRequests");
    }
    match verb {
        // NodeRestriction admission checks the pod.
        "create" => Ok(()),
        "list" | "watch" if selects_node(target.field_selector, node) => Ok(()),
        _ => deny("can only list/watch podcertificaterequests with nodeName field selector"),
    }
}

fn own_csi_node(node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
    if !matches!(verb, "get" | "create" | "update" | "patch" | "delete") {
        return deny("can only get, create, update, patch, or delete a CSINode");
    }
    if !target.subresource.is_empty() {
        return deny("cannot authorize CSINode subresources");
    }
    if verb != "create" && target.name != node {
        return deny("can only access CSINode with the same name as the requesting node");
    }
    Ok(())
}

fn own_node(node: &str, verb: &str, target: &ResourceTarget<'_>) -> Result<(), Refusal> {
    match (verb, target.subresource) {
        // NodeRestriction admission limits these to the node's own object.
        ("create" | "update" | "patch", "") | ("update" | "patch", "status") => Ok(()),
        ("get" | "list" | "watch", "") if target.name == node => Ok(()),
        _ => Err(Refusal::OtherNode { node: node.to_owned(), verb: verb.to_owned() }),
    }
}

/// Returns whether a field selector restricts a list to the node's own pods.
fn selects_node(field_selector: &str, node: &str) -> bool {
    field_selector.split(',').any(|term| {
        let term = term.trim();
        let value = term.strip_prefix("spec.nodeName=").map(|v| v.strip_prefix('=').unwrap_or(v));
        value == Some(node)
    })
}

/// The parts of a stored pod that the graph depends on, apart from its immutable name.
#[derive(Deserialize)]
struct StoredPod<'a> {
    #[serde(borrow)]
    spec: Option<&'a RawValue>,
    status: Option<StoredStatus>,
}

#[derive(Deserialize, PartialEq)]
#[serde(rename_all = "camelCase")]
struct StoredStatus {
    resource_claim_statuses: Option<Value>,
}

/// Returns whether two stored versions of a pod are equivalent for the graph.
pub(crate) fn is_same_pod(before: &[u8], after: &[u8]) -> bool {
    let (Ok(before), Ok(after)) =
        (serde_json::from_slice::<StoredPod>(before), serde_json::from_slice::<StoredPod>(after))
    else {
        return false;
    };
    before.spec.map(RawValue::get) == after.spec.map(RawValue::get) && before.status == after.status
}

/// Returns the resources, such as `secrets`, to which a pod gives its node read access. A node that could
/// create such a pod could read any of their objects.
pub fn referenced_resources(pod: &Value) -> BTreeSet<&'static str> {
    let resource = |(kind, _, _)| match kind {
        Kind::Secret => "secrets",
        Kind::ConfigMap => "configmaps",
        Kind::Claim => "persistentvolumeclaims",
        Kind::ResourceClaim => "resourceclaims",
        Kind::ServiceAccount => "serviceaccounts",
    };
    references("", pod).into_iter().map(resource).collect()
}

/// Returns the objects that a pod refers to and its kubelet must read.
fn references(namespace: &str, pod: &Value) -> HashSet<(Kind, String, String)> {
    let mut found = HashSet::new();
    let spec = &pod["spec"];
    let mut add = |kind: Kind, name: &Value| {
        if let Some(name) = name.as_str().filter(|n| !n.is_empty()) {
            found.insert((kind, namespace.to_owned(), name.to_owned()));
        }
    };
    add(Kind::ServiceAccount, &spec["serviceAccountName"]);
    for secret in items(&spec["imagePullSecrets"]) {
        add(Kind::Secret, &secret["name"]);
    }
    for volume in items(&spec["volumes"]) {
        add(Kind::Secret, &volume["secret"]["secretName"]);
        add(Kind::ConfigMap, &volume["configMap"]["name"]);
        add(Kind::Claim, &volume["persistentVolumeClaim"]["claimName"]);
        for source in items(&volume["projected"]["sources"]) {
            add(Kind::Secret, &source["secret"]["name"]);
            add(Kind::ConfigMap, &source["configMap"]["name"]);
        }
        if volume["ephemeral"].is_object() {
            let claim = format!("{}-{}", text(&pod["metadata"]["name"]), text(&volume["name"]));
            add(Kind::Claim, &Value::String(claim));
        }
        for source in volume.as_object().into_iter().flat_map(|v| v.values()) {
            for field in ["secretRef", "nodePublishSecretRef"] {
                add(Kind::Secret, &source[field]["name"]);
            }
        }
        add(Kind::Secret, &volume["azureFile"]["secretName"]);
    }
    for field in ["containers", "initContainers", "ephemeralContainers"] {
        for container in items(&spec[field]) {
            for from in items(&container["envFrom"]) {
                add(Kind::Secret, &from["secretRef"]["name"]);
                add(Kind::ConfigMap, &from["configMapRef"]["name"]);
            }
            for variable in items(&container["env"]) {
                add(Kind::Secret, &variable["valueFrom"]["secretKeyRef"]["name"]);
                add(Kind::ConfigMap, &variable["valueFrom"]["configMapKeyRef"]["name"]);
            }
        }
    }
    for claim in items(&spec["resourceClaims"]) {
        add(Kind::ResourceClaim, &claim["resourceClaimName"]);
    }
    for claim in items(&pod["status"]["resourceClaimStatuses"]) {
        add(Kind::ResourceClaim, &claim["resourceClaimName"]);
    }
    found
}

/// Collects the secrets that a PersistentVolume's source refers to. The field name varies by source type.
fn collect_secret_refs(spec: &Value, claim_namespace: &str, into: &mut Vec<Key>) {
    for source in spec.as_object().into_iter().flat_map(|s| s.values()) {
        let Some(fields) = source.as_object() else { continue };
        for (field, reference) in fields {
            let named = field == "secretRef" || (field.starts_with("node") && field.ends_with("SecretRef"));
            if let (true, Some(name)) = (named, reference["name"].as_str()) {
                let namespace = reference["namespace"].as_str().unwrap_or(claim_namespace);
                into.push((namespace.to_owned(), name.to_owned()));
            }
        }
    }
}

/// Why the node authorizer does not allow a request.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    /// No node may make a request of this form.
    #[error("{0}")]
    Form(&'static str),
    #[error("no relationship found between node '{node}' and this object")]
    Unrelated { node: String },
    #[error("cannot {verb} this subresource of pods")]
    PodSubresource { verb: String },
    #[error("node '{node}' cannot {verb} this resource; it can only access its own Node object")]
    OtherNode { node: String, verb: String },
}

fn deny(reason: &'static str) -> Result<(), Refusal> {
    Err(Refusal::Form(reason))
}
