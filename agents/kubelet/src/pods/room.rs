//! Whether the node takes a pod, whoever bound it here: what upstream's kubelet asks of the scheduler's
//! filters once more. The pods that were let in are remembered, so that two that come at once do not
//! both get the last room.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::ObjectKey;
use client::k8s_openapi::api::core::v1::{Node as NodeObject, Pod, PodSpec, PodStatus};
use client::kube::Api;
use client::node_fit::{self, Shortage};
use client::pod_resources::{self, Resources};

use super::admit::Refusal;
use super::execute::Node;
use super::identity::is_static;
use super::resize::{Told, as_told};

/// How long a pod waits for the first list of Nodes before it is judged by what the kubelet knows.
const NODES_WAIT: Duration = Duration::from_secs(10);

const NODE_AFFINITY: &str = "NodeAffinity";
/// Why a running pod does not have other resources yet: there is no room now.
pub(super) const DEFERRED: &str = "Deferred";

/// The pods that were let in and have not ended, by UID, with the resources that were allocated to them. Bounded by
/// the node's limit of pods.
#[derive(Default)]
pub(crate) struct Admitted {
    pods: Mutex<HashMap<String, Arc<Pod>>>,
    /// Whether the pods are counted that had begun before this kubelet did.
    is_complete: AtomicBool,
}

impl Admitted {
    /// Counts a pod that has begun.
    pub(crate) fn insert(&self, pod: &Arc<Pod>) {
        self.lock().entry(uid(pod)).or_insert_with(|| as_told(pod, Told::Allocated));
    }

    /// All that had begun before this kubelet did are counted by now.
    pub(crate) fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }

    /// A pod that is in.
    pub(super) fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.lock().get(uid).cloned()
    }

    /// All that are in.
    pub(super) fn list(&self) -> Vec<Arc<Pod>> {
        self.lock().values().cloned().collect()
    }

    /// Gives back the room of a pod that has ended.
    pub(crate) fn remove(&self, uid: &str) {
        self.lock().remove(uid);
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.lock().contains_key(uid)
    }

    /// The images that these pods name as volumes.
    pub(crate) fn image_references(&self) -> BTreeSet<String> {
        let pods = self.lock();
        let specs = pods.values().filter_map(|pod| pod.spec.as_ref());
        let volumes = specs.flat_map(|spec| spec.volumes.iter().flatten());
        volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()).collect()
    }

    /// Takes a pod in if the node fits it beside those that are in.
    fn admit(&self, pod: &Arc<Pod>, node: &NodeObject) -> Option<Refusal> {
        let mut pods = self.lock();
        let own = uid(pod);
        let others: Vec<&Pod> =
            pods.iter().filter(|(uid, _)| **uid != own).map(|(_, pod)| pod.as_ref()).collect();
        let refusal = refusal(pod, &others, node);
        if refusal.is_none() {
            pods.insert(own, pod.clone());
        }
        refusal
    }

    /// Allocates to a pod that is in what it asks for by now, if the node has it.
    fn resize(&self, pod: &Arc<Pod>, node: &NodeObject) -> Option<Refusal> {
        infeasible(pod, node)
            .or_else(|| Some(Refusal { reason: DEFERRED.to_owned(), ..self.admit(pod, node)? }))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<Pod>>> {
        self.pods.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn uid(pod: &Pod) -> String {
    pod.metadata.uid.clone().unwrap_or_default()
}

/// Whether the API was told of a container of the pod, and the pod has not ended.
pub(crate) fn has_begun(pod: &Pod) -> bool {
    let began = |status: &PodStatus| {
        let all = status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
        all.into_iter().any(|status| status.container_id.is_some())
    };
    pod.status.as_ref().is_some_and(began) && !super::plan::is_terminal(pod)
}

impl Node {
    /// Takes the pod in, or says why not.
    pub(super) async fn find_room(&self, pod: &Arc<Pod>) -> Option<Refusal> {
        // The node's own pods run before any API server was reached.
        if !is_static(pod) {
            // On a timeout what was registered has to do.
            let _ = tokio::time::timeout(NODES_WAIT, self.nodes.wait_for_version(1)).await;
        }
        let name = &self.config.node_name;
        let cached = self.nodes.get(&ObjectKey::new("", name));
        let refusal = self.admitted.admit(pod, &self.with_own(cached.as_deref()));
        if refusal.as_ref().is_some_and(is_about_what_others_say) {
            // The cache may not have the label or the resource yet for which the pod was bound here.
            let api: Api<NodeObject> = Api::all(self.client.clone());
            if let Ok(fresh) = api.get(name).await {
                return self.admitted.admit(pod, &self.with_own(Some(&fresh)));
            }
        }
        refusal
    }

    /// Allocates to a running pod what it asks for by now, or says why not.
    pub(super) fn resize(&self, pod: &Arc<Pod>) -> Option<Refusal> {
        let cached = self.nodes.get(&ObjectKey::new("", &self.config.node_name));
        self.admitted.resize(pod, &self.with_own(cached.as_deref()))
    }

    /// The Node, with what the kubelet knows better than the API.
    fn with_own(&self, known: Option<&NodeObject>) -> NodeObject {
        let Some(mut node) = known.cloned() else { return self.registered.clone() };
        let own = self.registered.status.as_ref().and_then(|status| status.allocatable.clone());
        let status = node.status.get_or_insert_default();
        status.allocatable.get_or_insert_default().extend(own.unwrap_or_default());
        node
    }
}

/// Whether the pod was refused for something of the Node that the kubelet learns from the API.
fn is_about_what_others_say(refusal: &Refusal) -> bool {
    let resource = refusal.reason.strip_prefix("OutOf");
    refusal.reason == NODE_AFFINITY || resource.is_some_and(is_extended)
}

/// Why the node does not take the pod beside the others; `None`: it does.
fn refusal(pod: &Pod, others: &[&Pod], node: &NodeObject) -> Option<Refusal> {
    let spec = pod.spec.as_ref()?;
    let refused = |reason: &str, message: String| Some(Refusal { reason: reason.to_owned(), message });
    let os_label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if os_label.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return refused("PodOSSelectorNodeLabelDoesNotMatch", message.to_owned());
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return refused(
            "PodOSNotSupported",
            "Failed to admit pod as the OS field doesn't match node OS".to_owned(),
        );
    }
    let groups = spec.security_context.as_ref().and_then(|s| s.supplemental_groups_policy.as_deref());
    if groups == Some("Strict") {
        let message = "SupplementalGroupsPolicy=Strict is not supported in this node";
        return refused("SupplementalGroupsPolicyNotSupported", message.to_owned());
    }
    if let Some(Shortage { resource, requested, used, capacity }) = first_shortage(pod, others, node) {
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        return refused(&format!("OutOf{resource}"), message);
    }
    let (name, description) = failed_predicate(pod, spec, others, node)?;
    refused(name, format!("Predicate {name} failed: {description}"))
}

/// What the node offers to pods.
fn capacity(node: &NodeObject) -> Resources {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    allocatable.map(pod_resources::amounts).unwrap_or_default()
}

/// Why not even an empty node would have what a running pod asks for by now.
fn infeasible(pod: &Pod, node: &NodeObject) -> Option<Refusal> {
    let (wanted, capacity) = (pod_resources::requests(pod), capacity(node));
    ["memory", "cpu"].into_iter().find_map(|name| {
        let of = |amounts: &Resources| amounts.get(name).copied().unwrap_or(0);
        let (requested, capacity) = (of(&wanted), of(&capacity));
        (requested > capacity).then(|| Refusal {
            reason: "Infeasible".to_owned(),
            message: format!(
                "Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}"
            ),
        })
    })
}

/// The first resource that does not suffice, in upstream's order.
fn first_shortage(pod: &Pod, others: &[&Pod], node: &NodeObject) -> Option<Shortage> {
    let capacity = capacity(node);
    let mut wanted = pod_resources::requests(pod);
    // What a node does not know, as devices that the cluster counts, is not the node's to refuse.
    wanted.retain(|name, _| !is_extended(name) || capacity.contains_key(name));
    let mut used = Resources::new();
    for other in others {
        pod_resources::add(&mut used, &pod_resources::requests(other));
    }
    let place = |name: &str| {
        let order = ["pods", "cpu", "memory", "ephemeral-storage"];
        order.iter().position(|known| *known == name).unwrap_or(order.len())
    };
    let short = node_fit::shortages(&wanted, &used, &capacity);
    short.into_iter().min_by_key(|short| place(&short.resource))
}

fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

fn failed_predicate(
    pod: &Pod,
    spec: &PodSpec,
    others: &[&Pod],
    node: &NodeObject,
) -> Option<(&'static str, &'static str)> {
    if !node_fit::is_selected(spec, node) {
        return Some((NODE_AFFINITY, node_fit::NOT_SELECTED));
    }
    if spec
        .node_name
        .as_deref()
        .is_some_and(|name| !name.is_empty() && Some(name) != node.metadata.name.as_deref())
    {
        return Some(("NodeName", node_fit::NODE_NAME_MISMATCH));
    }
    if !node_fit::has_free_ports(spec, others.iter().filter_map(|other| other.spec.as_ref())) {
        return Some(("NodePorts", node_fit::NO_FREE_PORTS));
    }
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    let untolerated = taints.any(|taint| {
        let mut tolerations = spec.tolerations.iter().flatten();
        taint.effect == "NoExecute" && !tolerations.any(|toleration| node_fit::tolerates(toleration, taint))
    });
    (untolerated && !is_static(pod))
        .then_some(("TaintToleration", "node(s) had taints that the pod didn't tolerate"))
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use serde_json::{Value, json};

    use super::*;

    fn node() -> NodeObject {
        serde_json::from_value(json!({
            "metadata": { "name": "n", "labels": { "disk": "ssd" } },
            "spec": { "taints": [{ "key": "gone", "effect": "NoExecute" }] },
            "status": { "allocatable": { "cpu": "2", "memory": "1Gi", "pods": "3" } },
        }))
        .expect("a Node")
    }

    fn pod(name: &str, mut spec: Value) -> Arc<Pod> {
        spec["tolerations"] = json!([{ "operator": "Exists" }]);
        bare(name, spec)
    }

    fn bare(name: &str, mut spec: Value) -> Arc<Pod> {
        if spec["containers"].is_null() {
            spec["containers"] = json!([{ "name": "c" }]);
        }
        let pod = json!({ "metadata": { "name": name, "uid": name }, "spec": spec });
        Arc::new(serde_json::from_value(pod).expect("a pod"))
    }

    fn asks(name: &str, amount: &str) -> Value {
        json!({ "containers": [{ "name": "c", "resources": { "requests": { name: amount } } }] })
    }

    fn check(admitted: &Admitted, pod: &Arc<Pod>, expected: Option<(&str, &str)>) {
        let refusal = admitted.admit(pod, &node());
        let shown = refusal.as_ref().map(|refusal| (refusal.reason.as_str(), refusal.message.as_str()));
        assert_eq!(shown, expected);
    }

    #[test]
    fn a_pod_that_does_not_fit_is_refused_in_upstreams_words() {
        let none = Admitted::default();
        let cpu = "Node didn't have enough resource: cpu, requested: 3000, used: 0, capacity: 2000";
        check(&none, &pod("a", asks("cpu", "3")), Some(("OutOfcpu", cpu)));
        let memory =
            "Node didn't have enough resource: memory, requested: 2147483648, used: 0, capacity: 1073741824";
        check(&none, &pod("a", asks("memory", "2Gi")), Some(("OutOfmemory", memory)));
        check(&none, &pod("a", asks("example.com/gpu", "1")), None);
        let affinity = "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector";
        let elsewhere = pod("b", json!({ "nodeSelector": { "disk": "tape" } }));
        check(&none, &elsewhere, Some((NODE_AFFINITY, affinity)));
        check(&none, &pod("c", json!({ "nodeSelector": { "disk": "ssd" } })), None);
        let taint = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
        check(&none, &bare("d", json!({})), Some(("TaintToleration", taint)));
        let os = "Failed to admit pod as the OS field doesn't match node OS";
        check(&none, &pod("e", json!({ "os": { "name": "windows" } })), Some(("PodOSNotSupported", os)));
    }

    #[test]
    fn a_refusal_for_what_the_kubelet_knows_itself_needs_no_second_look() {
        let looks_again = |spec: Value| {
            let mut node = node();
            let allocatable = node.status.as_mut().and_then(|status| status.allocatable.as_mut());
            allocatable.expect("resources").insert("example.com/gpu".to_owned(), Quantity("1".to_owned()));
            let refusal = Admitted::default().admit(&pod("a", spec), &node).expect("a refusal");
            is_about_what_others_say(&refusal)
        };
        assert!(looks_again(asks("example.com/gpu", "2")));
        assert!(looks_again(json!({ "nodeSelector": { "disk": "tape" } })));
        assert!(!looks_again(asks("cpu", "3")));
    }

    #[test]
    fn a_running_pod_gets_more_if_there_is_room_beside_the_others() {
        let admitted = Admitted::default();
        check(&admitted, &pod("a", asks("cpu", "1")), None);
        check(&admitted, &pod("b", asks("cpu", "500m")), None);
        let check = |cpu: &str, expected: Option<(&str, &str)>| {
            let refusal = admitted.resize(&pod("a", asks("cpu", cpu)), &node());
            let shown = refusal.as_ref().map(|refusal| (refusal.reason.as_str(), refusal.message.as_str()));
            assert_eq!(shown, expected, "{cpu}");
        };
        let later = "Node didn't have enough resource: cpu, requested: 1600, used: 500, capacity: 2000";
        check("1600m", Some((DEFERRED, later)));
        let never = "Node didn't have enough capacity: cpu, requested: 3000, capacity: 2000";
        check("3", Some(("Infeasible", never)));
        check("1500m", None);
        assert_eq!(admitted.get("a"), Some(pod("a", asks("cpu", "1500m"))), "what it has by now");
    }

    #[test]
    fn room_is_taken_once_and_given_back() {
        let admitted = Admitted::default();
        check(&admitted, &pod("a", asks("cpu", "1500m")), None);
        let short = "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000";
        check(&admitted, &pod("b", asks("cpu", "1")), Some(("OutOfcpu", short)));
        check(&admitted, &pod("a", asks("cpu", "1500m")), None);
        admitted.remove("a");
        check(&admitted, &pod("b", asks("cpu", "1")), None);
        check(&admitted, &pod("c", json!({})), None);
        check(&admitted, &pod("d", json!({})), None);
        let places = "Node didn't have enough resource: pods, requested: 1, used: 3, capacity: 3";
        check(&admitted, &pod("e", json!({})), Some(("OutOfpods", places)));
        let port =
            json!({ "containers": [{ "name": "c", "ports": [{ "containerPort": 1, "hostPort": 1 }] }] });
        admitted.remove("c");
        admitted.remove("d");
        check(&admitted, &pod("f", port.clone()), None);
        let ports = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        check(&admitted, &pod("g", port), Some(("NodePorts", ports)));
    }
}
