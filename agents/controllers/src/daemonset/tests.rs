//! DaemonSet controller tests against a fake cluster that applies each plan.

use super::*;

fn set(image: &str, strategy: Value) -> DaemonSet {
    serde_json::from_value(json!({
        "metadata": {"name": "ds", "namespace": "ns", "uid": "ds", "generation": 1},
        "spec": {
            "selector": {"matchLabels": {"app": "a"}}, "updateStrategy": strategy,
            "template": {
                "metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "c", "image": image}], "nodeSelector": {"role": "w"}},
            },
        },
    }))
    .expect("valid DaemonSet")
}

fn node(name: &str, role: &str, taints: Value) -> Arc<Node> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"name": name, "labels": {"role": role}}, "spec": {"taints": taints},
        }))
        .expect("valid Node"),
    )
}

struct Cluster {
    set: DaemonSet,
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    created: usize,
    failures: Backoffs,
    /// The node on which new pods never become ready.
    broken: &'static str,
}

impl Cluster {
    fn converge(&mut self) -> Vec<String> {
        let mut log = Vec::new();
        for _ in 0..40 {
            let view = View {
                set: &self.set,
                pods: self.pods.clone(),
                nodes: self.nodes.clone(),
                revisions: self.revisions.clone(),
                collisions: None,
                now: Timestamp::UNIX_EPOCH,
            };
            let planned = plan(&view, &mut self.failures);
            if planned.actions.is_empty() {
                return log;
            }
            for action in planned.actions {
                match action {
                    Action::Batch(actions) => actions.into_iter().for_each(|a| self.apply(a, &mut log)),
                    action => self.apply(action, &mut log),
                }
            }
        }
        panic!("did not converge: {log:?}");
    }

    fn apply(&mut self, action: Action, log: &mut Vec<String>) {
        match action {
            Action::CreateNew { target, object } if target.plural == "controllerrevisions" => {
                self.revisions.push(Arc::new(serde_json::from_value(object).expect("valid revision")));
            }
            Action::CreateNew { mut object, .. } => {
                let name = format!("p{}", self.created);
                self.created += 1;
                object["metadata"]["name"] = json!(name);
                object["metadata"]["uid"] = json!(name);
                let mut pod: Pod = serde_json::from_value(object).expect("valid Pod");
                let node = target_node(&pod);
                let ready = if node.as_deref() == Some(self.broken) { "False" } else { "True" };
                let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
                pod.status = serde_json::from_value(status).expect("valid status");
                log.push(format!("+{}", node.clone().unwrap_or_default()));
                pod.spec.get_or_insert_default().node_name = node;
                self.pods.push(Arc::new(pod));
            }
            Action::Delete { target, .. } => {
                log.push(format!("-{}", target.name));
                self.pods.retain(|pod| pod.metadata.name.as_deref() != Some(&target.name));
            }
            Action::Update { object, .. } => {
                self.set.status = serde_json::from_value(object["status"].clone()).ok();
            }
            Action::Event { reason, .. } => log.push(reason.to_owned()),
            other => panic!("unexpected action: {other:?}"),
        }
    }
}

fn cluster(strategy: Value) -> Cluster {
    let tainted = json!([{"key": "k", "effect": "NoSchedule"}]);
    let unschedulable = json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]);
    let nodes = vec![
        node("a", "w", json!([])),
        node("b", "w", unschedulable),
        node("c", "w", tainted),
        node("d", "other", json!([])),
    ];
    Cluster {
        set: set("one", strategy),
        nodes,
        pods: Vec::new(),
        revisions: Vec::new(),
        created: 0,
        failures: Backoffs::default(),
        broken: "",
    }
}

#[test]
fn every_eligible_node_gets_a_pod() {
    let mut cluster = cluster(Value::Null);
    assert_eq!(cluster.converge(), ["+a", "+b"]);
    let status = cluster.set.status.clone().unwrap_or_default();
    assert_eq!((status.desired_number_scheduled, status.number_ready), (2, 2));
    cluster.nodes[0] = node("a", "other", json!([]));
    assert_eq!(cluster.converge(), ["-p0"]);
}

fn check_update(strategy: Value, expected: &[&str]) {
    let mut cluster = cluster(strategy.clone());
    cluster.converge();
    cluster.set.spec = set("two", strategy).spec;
    assert_eq!(cluster.converge(), expected);
}

#[test]
fn template_change_follows_the_update_strategy() {
    check_update(Value::Null, &["-p0", "+a", "-p1", "+b"]);
    check_update(
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}}),
        &["-p0", "-p1", "+a", "+b"],
    );
    check_update(
        json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}}),
        &["+a", "-p0", "+b", "-p1"],
    );
    check_update(json!({"type": "OnDelete"}), &[]);
}

#[test]
fn surge_keeps_ready_old_pod_until_new_one_is_available() {
    let surge = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    let updated = |broken_before, broken_after| {
        let mut cluster = cluster(surge.clone());
        cluster.broken = broken_before;
        cluster.converge();
        cluster.broken = broken_after;
        cluster.set.spec = set("two", surge.clone()).spec;
        let log = cluster.converge();
        let status = cluster.set.status.unwrap_or_default();
        (log.join(" "), status.updated_number_scheduled, status.number_available)
    };
    assert_eq!(updated("a", "a"), ("+a +b -p0 -p1".to_owned(), Some(2), Some(1)));
    assert_eq!(updated("", "b"), ("+a -p0 +b".to_owned(), Some(1), Some(2)));
}

/// Returns a rollout that is stuck on an unready new pod on node `a`.
fn stuck(rolling: Value) -> Cluster {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": rolling});
    let mut cluster = cluster(strategy.clone());
    // Make name order differ from creation order: `p10` sorts before `p8`.
    cluster.created = 8;
    cluster.converge();
    cluster.broken = "a";
    cluster.set.spec = set("two", strategy).spec;
    cluster.set.metadata.generation = Some(2);
    cluster.converge();
    cluster
}

#[test]
fn status_counts_old_pod_when_timestamps_tie() {
    let status = stuck(json!({"maxSurge": 1, "maxUnavailable": 0})).set.status.unwrap_or_default();
    assert_eq!((status.updated_number_scheduled, status.number_available), (None, Some(2)));
}

#[test]
fn rollout_stops_when_updated_node_becomes_unready() {
    for rolling in [json!({"maxSurge": 1, "maxUnavailable": 0}), json!({"maxUnavailable": 1})] {
        let mut cluster = stuck(rolling);
        cluster.nodes[0] =
            node("a", "w", json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]));
        assert_eq!(cluster.converge(), [""; 0]);
    }
}

#[test]
fn failed_pods_are_replaced_with_backoff() {
    let mut cluster = cluster(Value::Null);
    cluster.converge();
    let mut fail = |expected: &[&str]| {
        let mut pod = cluster.pods.remove(0).as_ref().clone();
        pod.status.get_or_insert_default().phase = Some("Failed".to_owned());
        cluster.pods.insert(0, Arc::new(pod));
        assert_eq!(cluster.converge(), expected);
        // Move the replacement to the front so that the next failure is on the same node.
        cluster.pods.rotate_right(1);
    };
    fail(&["FailedDaemonPod", "-p0", "+a"]);
    fail(&[]);
}
