//! The FlowSchemas and priority levels that every cluster has. The upstream counterpart is
//! `k8s.io/apiserver/pkg/apis/flowcontrol/bootstrap`.

use serde_json::{Value, json};

/// The annotation that decides whether the API server resets the spec of a default object.
pub const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";

/// Returns whether the object named `name` is mandatory, which means that its spec is fixed. The other default
/// objects are suggested.
pub fn is_mandatory(name: &str) -> bool {
    matches!(name, "exempt" | "catch-all")
}

/// Returns the spec of the object named `name` among `defaults` if that object is mandatory.
pub(super) fn fixed_spec(name: &str, defaults: fn() -> Vec<Value>) -> Option<Value> {
    let mut objects = is_mandatory(name).then(defaults)?.into_iter();
    objects.find(|object| object["metadata"]["name"] == name).map(|mut object| object["spec"].take())
}

fn object(kind: &str, name: &str, spec: Value) -> Value {
    json!({
        "apiVersion": "flowcontrol.apiserver.k8s.io/v1", "kind": kind,
        "metadata": {"name": name, "annotations": {AUTO_UPDATE: "true"}},
        "spec": spec,
    })
}

/// Returns the default PriorityLevelConfigurations.
pub fn priority_levels() -> Vec<Value> {
    let limited = |shares: u32, lendable: u32, response: Value| {
        json!({"type": "Limited", "limited": {
            "nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response,
        }})
    };
    let queue = |queues: u32, hand: u32| json!({"type": "Queue", "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": 50}});
    let levels = [
        (
            "exempt",
            json!({"type": "Exempt", "exempt": {"nominalConcurrencyShares": 0, "lendablePercent": 0}}),
        ),
        ("catch-all", limited(5, 0, json!({"type": "Reject"}))),
        ("system", limited(30, 33, queue(64, 6))),
        ("node-high", limited(40, 25, queue(64, 6))),
        ("leader-election", limited(10, 0, queue(16, 4))),
        ("workload-high", limited(40, 50, queue(128, 6))),
        ("workload-low", limited(100, 90, queue(128, 6))),
        ("global-default", limited(20, 50, queue(128, 6))),
    ];
    levels.map(|(name, spec)| object("PriorityLevelConfiguration", name, spec)).to_vec()
}

/// Returns the default FlowSchemas.
pub fn flow_schemas() -> Vec<Value> {
    let group = |name: &str| json!({"kind": "Group", "group": {"name": name}});
    let user = |name: &str| json!({"kind": "User", "user": {"name": name}});
    let everyone = [group("system:unauthenticated"), group("system:authenticated")];
    let nodes = [group("system:nodes")];
    let (manager, scheduler) = (user("system:kube-controller-manager"), user("system:kube-scheduler"));
    let system =
        json!({"kind": "ServiceAccount", "serviceAccount": {"namespace": "kube-system", "name": "*"}});
    let anywhere = |group: &str, resources: &[&str]| {
        json!({
            "verbs": ["*"], "apiGroups": [group], "resources": resources, "namespaces": ["*"], "clusterScope": true,
        })
    };
    let leases = |verbs: &[&str]| json!({"verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"]});
    let all = |subjects: &[Value]| {
        json!({
            "subjects": subjects, "resourceRules": [anywhere("*", &["*"])],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        })
    };
    let probes = json!({
        "subjects": everyone,
        "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"]}],
    });
    let elections = json!({
        "subjects": [manager, scheduler, system], "resourceRules": [leases(&["get", "create", "update"])],
    });
    let heartbeats = json!({
        "subjects": nodes, "resourceRules": [anywhere("", &["nodes", "nodes/status"]), leases(&["*"])],
    });
    let (by_user, by_namespace) = (Some("ByUser"), Some("ByNamespace"));
    let schemas = [
        ("exempt", "exempt", 1, None, all(&[group("system:masters")])),
        ("probes", "exempt", 2, None, probes),
        ("system-leader-election", "leader-election", 100, by_user, elections),
        ("system-node-high", "node-high", 400, by_user, heartbeats),
        ("system-nodes", "system", 500, by_user, all(&nodes)),
        ("kube-controller-manager", "workload-high", 800, by_namespace, all(&[manager])),
        ("kube-scheduler", "workload-high", 800, by_namespace, all(&[scheduler])),
        ("kube-system-service-accounts", "workload-high", 900, by_namespace, all(&[system])),
        ("service-accounts", "workload-low", 9000, by_user, all(&[group("system:serviceaccounts")])),
        ("global-default", "global-default", 9900, by_user, all(&everyone)),
        ("catch-all", "catch-all", 10_000, by_user, all(&everyone)),
    ];
    let schemas = schemas.map(|(name, level, precedence, method, rule)| {
        let mut spec = json!({
            "priorityLevelConfiguration": {"name": level}, "matchingPrecedence": precedence, "rules": [rule],
        });
        if let Some(method) = method {
            spec["distinguisherMethod"] = json!({"type": method});
        }
        object("FlowSchema", name, spec)
    });
    schemas.to_vec()
}
