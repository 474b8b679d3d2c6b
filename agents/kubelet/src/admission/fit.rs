//! Pod admission by resource fit: re-runs the scheduler's filters on the node, however the pod was bound. The
//! upstream counterpart is the predicate admit handler in `pkg/kubelet/lifecycle`.
//!
//! Admitted pods are recorded under the same lock, so concurrent admissions cannot overcommit the node.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, Pod, PodSpec};
use client::kube::Api;
use client::node_fit::{self, Shortage};
use client::pod_resources::{self, Resources};
use client::resource_claims::is_from_claim;
use parking_lot::Mutex;

use crate::admission::{Rejection, preemption};
use crate::context::NodeContext;
use crate::devices::manager::DeviceManager;
use crate::metrics;
use crate::pod::identity::{is_static, uid};
use crate::pod::spec::{container_statuses, is_critical, is_terminal, volumes};
use crate::resize::{ResourceState, from_status};

/// Maximum wait for the Node informer to sync before admission falls back to the registered Node.
const NODES_WAIT: Duration = Duration::from_secs(10);

const NODE_AFFINITY: &str = "NodeAffinity";
const NO_STRICT_GROUPS: &str = "SupplementalGroupsPolicyNotSupported";
/// Condition reason of a resize that does not currently fit.
pub(crate) const DEFERRED: &str = "Deferred";

/// Admitted, non-terminal pods with their allocated resources, by UID. Bounded by the node's pod capacity.
#[derive(Default)]
pub(crate) struct AdmittedPods {
    pods: Mutex<HashMap<String, Arc<Pod>>>,
    /// The pods whose resize is deferred, with their desired resources, in the order in which they get room.
    deferred: Mutex<Vec<Arc<Pod>>>,
    /// Whether the pods started by a previous kubelet have been added.
    is_complete: AtomicBool,
}

impl AdmittedPods {
    /// Adds an already started pod without admission checks.
    pub(crate) fn insert(&self, pod: &Arc<Pod>) {
        self.pods
            .lock()
            .entry(uid(pod).to_owned())
            .or_insert_with(|| from_status(pod, ResourceState::Allocated));
    }

    /// Records that all pods started by a previous kubelet have been added.
    pub(crate) fn complete(&self) {
        self.is_complete.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.is_complete.load(Ordering::Relaxed)
    }

    pub(crate) fn get(&self, uid: &str) -> Option<Arc<Pod>> {
        self.pods.lock().get(uid).cloned()
    }

    pub(crate) fn list(&self) -> Vec<Arc<Pod>> {
        self.pods.lock().values().cloned().collect()
    }

    /// Releases the resources of a terminated pod.
    pub(crate) fn remove(&self, uid: &str) {
        self.pods.lock().remove(uid);
        self.withdraw_resize(uid);
    }

    /// Stops counting a force-deleted pod against others while its containers stop, since the scheduler has stopped too.
    pub(crate) fn mark_gone(&self, uid: &str) {
        if let Some(pod) = self.pods.lock().get_mut(uid) {
            Arc::make_mut(pod).metadata.deletion_grace_period_seconds = Some(0);
        }
    }

    /// Gives up a pod's place among the deferred resizes.
    pub(crate) fn withdraw_resize(&self, uid: &str) {
        self.deferred.lock().retain(|pod| pod.metadata.uid.as_deref() != Some(uid));
    }

    pub(crate) fn contains(&self, uid: &str) -> bool {
        self.pods.lock().contains_key(uid)
    }

    /// Returns the references of the images that admitted pods use as volumes.
    pub(crate) fn image_references(&self) -> BTreeSet<String> {
        let pods = self.pods.lock();
        let volumes = pods.values().flat_map(|pod| volumes(pod));
        volumes.filter_map(|volume| volume.image.as_ref()?.reference.clone()).collect()
    }

    /// Admits a pod if it fits alongside the other admitted pods.
    fn admit(&self, pod: &Arc<Pod>, node: &Node) -> Option<Rejection> {
        allocate(&mut self.pods.lock(), pod, node)
    }

    /// Admits a critical pod for which only resources are lacking, in place of the pods that it returns.
    fn preempt(&self, pod: &Arc<Pod>, node: &Node) -> Result<Vec<Arc<Pod>>, Rejection> {
        let mut pods = self.pods.lock();
        let others = competitors(&pods, pod);
        if let Some(rejection) = predicate_rejection(pod, &others, node) {
            return Err(rejection);
        }
        let shortages = shortages(pod, &others, node);
        let victims = preemption::victims(pod, &others, &shortages)?;
        let victims: Vec<String> = victims.into_iter().map(|pod| uid(pod).to_owned()).collect();
        if let Some(first) = shortages.first() {
            metrics::PREEMPTIONS.with([&first.resource]).inc_by(victims.len() as f64);
        }
        pods.insert(uid(pod).to_owned(), pod.clone());
        Ok(victims.iter().filter_map(|uid| pods.remove(uid)).collect())
    }

    /// Allocates an admitted pod's desired resources if they fit beside the deferred resizes that precede it: those of
    /// a higher priority, then those of Guaranteed pods, then the older ones.
    fn resize(&self, pod: &Arc<Pod>, node: &Node) -> Option<Rejection> {
        let own = uid(pod);
        if let Some(rejection) = infeasible(pod, node) {
            self.withdraw_resize(own);
            return Some(rejection);
        }
        let mut pods = self.pods.lock();
        let mut deferred = self.deferred.lock();
        match deferred.iter_mut().find(|other| uid(other) == own) {
            Some(known) => *known = pod.clone(),
            None => deferred.push(pod.clone()),
        }
        let rank =
            |spec: &PodSpec| (spec.priority.unwrap_or(0), pod_resources::qos_class(spec) == "Guaranteed");
        deferred.sort_by_key(|pod| Reverse(pod.spec.as_ref().map(rank)));
        // The others' workers allocate for themselves, so their room is only kept free.
        let mut promised = pods.clone();
        for earlier in deferred.iter().take_while(|other| uid(other) != own) {
            allocate(&mut promised, earlier, node);
        }
        if let Some(rejection) = allocate(&mut promised, pod, node).or_else(|| allocate(&mut pods, pod, node))
        {
            return Some(Rejection { reason: DEFERRED.to_owned(), ..rejection });
        }
        deferred.retain(|other| uid(other) != own);
        None
    }
}

/// Returns the pods that count against `pod`: all others that were not force-deleted.
fn competitors<'a>(pods: &'a HashMap<String, Arc<Pod>>, pod: &Pod) -> Vec<&'a Pod> {
    let others = pods.values().map(Arc::as_ref).filter(|other| other.metadata.uid != pod.metadata.uid);
    others.filter(|other| other.metadata.deletion_grace_period_seconds != Some(0)).collect()
}

/// Adds or replaces `pod` if it fits beside the other `pods`.
fn allocate(pods: &mut HashMap<String, Arc<Pod>>, pod: &Arc<Pod>, node: &Node) -> Option<Rejection> {
    let rejection = rejection(pod, &competitors(pods, pod), node);
    if rejection.is_none() {
        pods.insert(uid(pod).to_owned(), pod.clone());
    }
    rejection
}

/// Returns whether a pod is not terminal and its status shows that a container was created.
pub(crate) fn has_started(pod: &Pod) -> bool {
    let mut statuses = pod.status.iter().flat_map(container_statuses);
    statuses.any(|status| status.container_id.is_some()) && !is_terminal(pod)
}

/// Admits pods and resizes against the current Node object.
pub(crate) struct FitAdmission {
    node: Arc<NodeContext>,
    /// The Node as the kubelet registers it, used until the API's copy is available.
    registered: Node,
    admitted: Arc<AdmittedPods>,
    devices: Arc<DeviceManager>,
}

impl FitAdmission {
    pub(crate) fn new(
        node: Arc<NodeContext>,
        registered: Node,
        admitted: Arc<AdmittedPods>,
        devices: Arc<DeviceManager>,
    ) -> FitAdmission {
        FitAdmission { node, registered, admitted, devices }
    }

    /// Admits a pod, or returns why it does not fit. The caller must first terminate the returned pods, which a
    /// critical pod has preempted.
    pub(crate) async fn admit_pod(&self, pod: &Arc<Pod>) -> Result<Vec<Arc<Pod>>, Rejection> {
        // Static pods must start without an API server.
        if !is_static(pod) {
            // On timeout, fall back to the registered Node.
            let _ = tokio::time::timeout(NODES_WAIT, self.node.nodes.wait_for_version(1)).await;
        }
        let mut node = self.with_allocatable(self.node.cached().as_deref());
        let mut rejection = self.admitted.admit(pod, &node);
        if rejection.as_ref().is_some_and(depends_on_cached_node) {
            // The cache may not yet have the label or extended resource that the pod was scheduled for.
            let api: Api<Node> = Api::all(self.node.client.clone());
            if let Ok(fresh) = api.get(&self.node.config.node_name).await {
                node = self.with_allocatable(Some(&fresh));
                rejection = self.admitted.admit(pod, &node);
            }
        }
        match rejection {
            None => Ok(Vec::new()),
            Some(rejection) if rejection.reason.starts_with("OutOf") && is_critical(pod) => {
                self.admitted.preempt(pod, &node)
            }
            Some(rejection) => Err(rejection),
        }
    }

    /// Allocates a running pod's desired resources, or returns why they do not fit.
    pub(crate) fn resize(&self, pod: &Arc<Pod>) -> Option<Rejection> {
        self.admitted.resize(pod, &self.with_allocatable(self.node.cached().as_deref()))
    }

    /// Returns the Node with the kubelet's own allocatable values, which are more current than the API's.
    fn with_allocatable(&self, known: Option<&Node>) -> Node {
        let Some(mut node) = known.cloned() else { return self.registered.clone() };
        let own = self.registered.status.as_ref().and_then(|status| status.allocatable.clone());
        let status = node.status.get_or_insert_default();
        let allocatable = status.allocatable.get_or_insert_default();
        allocatable.extend(own.unwrap_or_default());
        // The device manager counts these. A device that fails must not keep its pod from being resized.
        allocatable.retain(|name, _| !self.devices.manages(name));
        node
    }
}

/// Returns whether a rejection depends on Node fields that come from the API and may be stale in the cache.
fn depends_on_cached_node(rejection: &Rejection) -> bool {
    let resource = rejection.reason.strip_prefix("OutOf");
    matches!(rejection.reason.as_str(), NODE_AFFINITY | NO_STRICT_GROUPS) || resource.is_some_and(is_extended)
}

/// Returns why a pod does not fit alongside `others`, or `None` if it does.
fn rejection(pod: &Pod, others: &[&Pod], node: &Node) -> Option<Rejection> {
    let spec = pod.spec.as_ref()?;
    let rejected = |reason: &str, message: &str| Some(Rejection::new(reason, message));
    let os_label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if os_label.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return rejected("PodOSSelectorNodeLabelDoesNotMatch", message);
    }
    if spec.os.as_ref().is_some_and(|os| os.name != "linux") {
        return rejected("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS");
    }
    let groups = spec.security_context.as_ref().and_then(|s| s.supplemental_groups_policy.as_deref());
    let can_be_strict =
        node.status.as_ref().and_then(|status| status.features.as_ref()?.supplemental_groups_policy);
    if groups == Some("Strict") && can_be_strict != Some(true) {
        return rejected(NO_STRICT_GROUPS, "SupplementalGroupsPolicy=Strict is not supported in this node");
    }
    if let Some(Shortage { resource, requested, used, capacity }) = shortages(pod, others, node).first() {
        let message = format!(
            "Node didn't have enough resource: {resource}, requested: {requested}, used: {used}, capacity: {capacity}"
        );
        return rejected(&format!("OutOf{resource}"), &message);
    }
    predicate_rejection(pod, others, node)
}

fn predicate_rejection(pod: &Pod, others: &[&Pod], node: &Node) -> Option<Rejection> {
    let (name, description) = failed_predicate(pod, pod.spec.as_ref()?, others, node)?;
    Some(Rejection { reason: name.to_owned(), message: format!("Predicate {name} failed: {description}") })
}

/// Returns the node's allocatable resources.
fn capacity(node: &Node) -> Resources {
    let allocatable = node.status.as_ref().and_then(|status| status.allocatable.as_ref());
    allocatable.map(pod_resources::amounts).unwrap_or_default()
}

/// Returns a rejection if a resize would not fit even on an empty node.
fn infeasible(pod: &Pod, node: &Node) -> Option<Rejection> {
    let (wanted, capacity) = (pod_resources::requests(pod), capacity(node));
    ["memory", "cpu"].into_iter().find_map(|name| {
        let of = |amounts: &Resources| amounts.get(name).copied().unwrap_or(0);
        let (requested, capacity) = (of(&wanted), of(&capacity));
        (requested > capacity).then(|| Rejection {
            reason: "Infeasible".to_owned(),
            message: format!(
                "Node didn't have enough capacity: {name}, requested: {requested}, capacity: {capacity}"
            ),
        })
    })
}

/// Returns the insufficient resources, in upstream's order.
fn shortages(pod: &Pod, others: &[&Pod], node: &Node) -> Vec<Shortage> {
    let capacity = capacity(node);
    let mut wanted = pod_resources::requests(pod);
    // Ignore extended resources that the node does not advertise, such as cluster-level ones.
    wanted.retain(|name, _| !is_extended(name) || capacity.contains_key(name));
    wanted.retain(|name, _| !is_from_claim(pod, name));
    let mut used = Resources::new();
    for other in others {
        pod_resources::add(&mut used, &pod_resources::requests(other));
    }
    let rank = |name: &str| {
        let order = ["pods", "cpu", "memory", "ephemeral-storage"];
        order.iter().position(|known| *known == name).unwrap_or(order.len())
    };
    let mut short = node_fit::shortages(&wanted, &used, &capacity);
    short.sort_by_key(|short| rank(&short.resource));
    short
}

fn is_extended(name: &str) -> bool {
    name.contains('/') && !name.contains("kubernetes.io/")
}

fn failed_predicate(
    pod: &Pod,
    spec: &PodSpec,
    others: &[&Pod],
    node: &Node,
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

    fn node() -> Node {
        serde_json::from_value(json!({
            "metadata": { "name": "n", "labels": { "disk": "ssd" } },
            "spec": { "taints": [{ "key": "gone", "effect": "NoExecute" }] },
            "status": { "allocatable": { "cpu": "2", "memory": "1Gi", "pods": "3" } },
        }))
        .expect("valid Node")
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
        Arc::new(serde_json::from_value(pod).expect("valid pod"))
    }

    fn requesting(name: &str, amount: &str) -> Value {
        json!({ "containers": [{ "name": "c", "resources": { "requests": { name: amount } } }] })
    }

    fn check(admitted: &AdmittedPods, pod: &Arc<Pod>, expected: Option<(&str, &str)>) {
        let rejection = admitted.admit(pod, &node());
        let actual =
            rejection.as_ref().map(|rejection| (rejection.reason.as_str(), rejection.message.as_str()));
        assert_eq!(actual, expected);
    }

    #[test]
    fn unfit_pod_is_rejected_with_upstream_messages() {
        let none = AdmittedPods::default();
        let cpu = "Node didn't have enough resource: cpu, requested: 3000, used: 0, capacity: 2000";
        check(&none, &pod("a", requesting("cpu", "3")), Some(("OutOfcpu", cpu)));
        let memory =
            "Node didn't have enough resource: memory, requested: 2147483648, used: 0, capacity: 1073741824";
        check(&none, &pod("a", requesting("memory", "2Gi")), Some(("OutOfmemory", memory)));
        check(&none, &pod("a", requesting("example.com/gpu", "1")), None);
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
    fn only_rejections_based_on_cached_node_fields_are_rechecked() {
        let is_rechecked = |spec: Value| {
            let mut node = node();
            let allocatable = node.status.as_mut().and_then(|status| status.allocatable.as_mut());
            allocatable
                .expect("valid resources")
                .insert("example.com/gpu".to_owned(), Quantity("1".to_owned()));
            let rejection = AdmittedPods::default().admit(&pod("a", spec), &node).expect("pod is rejected");
            depends_on_cached_node(&rejection)
        };
        assert!(is_rechecked(requesting("example.com/gpu", "2")));
        assert!(is_rechecked(json!({ "nodeSelector": { "disk": "tape" } })));
        assert!(!is_rechecked(requesting("cpu", "3")));
    }

    #[test]
    fn resize_is_allocated_only_if_it_fits() {
        let admitted = AdmittedPods::default();
        check(&admitted, &pod("a", requesting("cpu", "1")), None);
        check(&admitted, &pod("b", requesting("cpu", "500m")), None);
        let check = |cpu: &str, expected: Option<(&str, &str)>| {
            let rejection = admitted.resize(&pod("a", requesting("cpu", cpu)), &node());
            let actual =
                rejection.as_ref().map(|rejection| (rejection.reason.as_str(), rejection.message.as_str()));
            assert_eq!(actual, expected, "{cpu}");
        };
        let later = "Node didn't have enough resource: cpu, requested: 1600, used: 500, capacity: 2000";
        check("1600m", Some((DEFERRED, later)));
        let never = "Node didn't have enough capacity: cpu, requested: 3000, capacity: 2000";
        check("3", Some(("Infeasible", never)));
        check("1500m", None);
        assert_eq!(admitted.get("a"), Some(pod("a", requesting("cpu", "1500m"))), "allocation is updated");
    }

    #[test]
    fn resources_are_reserved_once_and_released() {
        let admitted = AdmittedPods::default();
        check(&admitted, &pod("a", requesting("cpu", "1500m")), None);
        let short = "Node didn't have enough resource: cpu, requested: 1000, used: 1500, capacity: 2000";
        check(&admitted, &pod("b", requesting("cpu", "1")), Some(("OutOfcpu", short)));
        check(&admitted, &pod("a", requesting("cpu", "1500m")), None);
        admitted.remove("a");
        check(&admitted, &pod("b", requesting("cpu", "1")), None);
        check(&admitted, &pod("c", json!({})), None);
        check(&admitted, &pod("d", json!({})), None);
        let locations = "Node didn't have enough resource: pods, requested: 1, used: 3, capacity: 3";
        check(&admitted, &pod("e", json!({})), Some(("OutOfpods", locations)));
        let port =
            json!({ "containers": [{ "name": "c", "ports": [{ "containerPort": 1, "hostPort": 1 }] }] });
        admitted.remove("c");
        admitted.remove("d");
        check(&admitted, &pod("f", port.clone()), None);
        let ports = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
        check(&admitted, &pod("g", port.clone()), Some(("NodePorts", ports)));
        admitted.mark_gone("f");
        check(&admitted, &pod("g", port), None);
    }

    #[test]
    fn preemption_does_not_count_force_deleted_pods() {
        let admitted = AdmittedPods::default();
        check(&admitted, &pod("gone", requesting("cpu", "2")), None);
        admitted.mark_gone("gone");
        check(&admitted, &pod("large", requesting("cpu", "1500m")), None);
        check(&admitted, &pod("small", requesting("cpu", "500m")), None);
        let mut critical = requesting("cpu", "500m");
        critical["priority"] = json!(2_000_001_000);
        let victims = admitted.preempt(&pod("critical", critical), &node()).ok();
        assert_eq!(victims, Some(vec![pod("small", requesting("cpu", "500m"))]));
    }

    #[test]
    fn freed_room_goes_to_the_deferred_resize_of_the_highest_priority() {
        let admitted = AdmittedPods::default();
        for (name, cpu) in [("large", "1500m"), ("low", "100m"), ("high", "100m")] {
            check(&admitted, &pod(name, requesting("cpu", cpu)), None);
        }
        let grows = |name: &str, priority: i32| {
            let mut spec = requesting("cpu", "1500m");
            spec["priority"] = json!(priority);
            admitted.resize(&pod(name, spec), &node()).is_none()
        };
        assert!(!grows("low", 0) && !grows("high", 1));
        admitted.remove("large");
        assert!(!grows("low", 0));
        admitted.withdraw_resize("high");
        assert!(grows("low", 0));
    }
}
