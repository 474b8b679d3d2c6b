//! A DaemonSet is played through: plans are applied to its objects as a server would.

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
    .expect("a DaemonSet")
}

fn node(name: &str, role: &str, taints: Value) -> Arc<Node> {
    Arc::new(
        serde_json::from_value(json!({
            "metadata": {"name": name, "labels": {"role": role}}, "spec": {"taints": taints},
        }))
        .expect("a Node"),
    )
}

struct Play {
    set: DaemonSet,
    nodes: Vec<Arc<Node>>,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    made: usize,
    failures: Backoffs,
    /// The node whose new pods do not become ready.
    broken: &'static str,
}

impl Play {
    fn settle(&mut self) -> Vec<String> {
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
                    Action::Together(actions) => actions.into_iter().for_each(|a| self.apply(a, &mut log)),
                    action => self.apply(action, &mut log),
                }
            }
        }
        panic!("does not settle: {log:?}");
    }

    fn apply(&mut self, action: Action, log: &mut Vec<String>) {
        match action {
            Action::CreateNew { at, object } if at.plural == "controllerrevisions" => {
                self.revisions.push(Arc::new(serde_json::from_value(object).expect("a revision")));
            }
            Action::CreateNew { mut object, .. } => {
                let name = format!("p{}", self.made);
                self.made += 1;
                object["metadata"]["name"] = json!(name);
                object["metadata"]["uid"] = json!(name);
                let mut pod: Pod = serde_json::from_value(object).expect("a Pod");
                let node = target_node(&pod);
                let ready = if node.as_deref() == Some(self.broken) { "False" } else { "True" };
                let status = json!({"phase": "Running", "conditions": [{"type": "Ready", "status": ready}]});
                pod.status = serde_json::from_value(status).expect("a status");
                log.push(format!("+{}", node.clone().unwrap_or_default()));
                pod.spec.get_or_insert_default().node_name = node;
                self.pods.push(Arc::new(pod));
            }
            Action::Delete { at, .. } => {
                log.push(format!("-{}", at.name));
                self.pods.retain(|pod| pod.metadata.name.as_deref() != Some(&at.name));
            }
            Action::Update { object, .. } => {
                self.set.status = serde_json::from_value(object["status"].clone()).ok();
            }
            Action::Event { reason, .. } => log.push(reason.to_owned()),
            other => panic!("not expected: {other:?}"),
        }
    }
}

fn play(strategy: Value) -> Play {
    let tainted = json!([{"key": "k", "effect": "NoSchedule"}]);
    let unschedulable = json!([{"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule"}]);
    let nodes = vec![
        node("a", "w", json!([])),
        node("b", "w", unschedulable),
        node("c", "w", tainted),
        node("d", "other", json!([])),
    ];
    Play {
        set: set("one", strategy),
        nodes,
        pods: Vec::new(),
        revisions: Vec::new(),
        made: 0,
        failures: Backoffs::default(),
        broken: "",
    }
}

#[test]
fn every_node_that_suits_has_a_pod() {
    let mut play = play(Value::Null);
    assert_eq!(play.settle(), ["+a", "+b"]);
    let status = play.set.status.clone().unwrap_or_default();
    assert_eq!((status.desired_number_scheduled, status.number_ready), (2, 2));
    play.nodes[0] = node("a", "other", json!([]));
    assert_eq!(play.settle(), ["-p0"]);
}

fn check_update(strategy: Value, expected: &[&str]) {
    let mut play = play(strategy.clone());
    play.settle();
    play.set.spec = set("two", strategy).spec;
    assert_eq!(play.settle(), expected);
}

#[test]
fn a_new_template_replaces_pods_one_by_one() {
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
fn a_surge_keeps_the_old_pod_only_while_it_alone_works() {
    let surge = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 0}});
    let updated = |broken_before, broken_after| {
        let mut play = play(surge.clone());
        play.broken = broken_before;
        play.settle();
        play.broken = broken_after;
        play.set.spec = set("two", surge.clone()).spec;
        let log = play.settle();
        let status = play.set.status.unwrap_or_default();
        (log.join(" "), status.updated_number_scheduled, status.number_available)
    };
    assert_eq!(updated("a", "a"), ("+a +b -p0 -p1".to_owned(), Some(2), Some(1)));
    assert_eq!(updated("", "b"), ("+a -p0 +b".to_owned(), Some(1), Some(2)));
}

/// An update that has come as far as a new pod on `a`, which does not become ready.
fn stuck(rolling: Value) -> Play {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": rolling});
    let mut play = play(strategy.clone());
    // By their names, `p10` comes before `p8`.
    play.made = 8;
    play.settle();
    play.broken = "a";
    play.set.spec = set("two", strategy).spec;
    play.set.metadata.generation = Some(2);
    play.settle();
    play
}

#[test]
fn the_old_pod_counts_also_if_the_new_one_is_of_the_same_second() {
    let status = stuck(json!({"maxSurge": 1, "maxUnavailable": 0})).set.status.unwrap_or_default();
    assert_eq!((status.updated_number_scheduled, status.number_available), (None, Some(2)));
}

#[test]
fn a_release_that_takes_its_node_down_goes_no_further() {
    for rolling in [json!({"maxSurge": 1, "maxUnavailable": 0}), json!({"maxUnavailable": 1})] {
        let mut play = stuck(rolling);
        play.nodes[0] =
            node("a", "w", json!([{"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"}]));
        assert_eq!(play.settle(), [""; 0]);
    }
}

#[test]
fn failed_pods_are_replaced_later_each_time() {
    let mut play = play(Value::Null);
    play.settle();
    let mut fail = |expected: &[&str]| {
        let mut pod = play.pods.remove(0).as_ref().clone();
        pod.status.get_or_insert_default().phase = Some("Failed".to_owned());
        play.pods.insert(0, Arc::new(pod));
        assert_eq!(play.settle(), expected);
        // What is replaced comes last; the next round is about the same node again.
        play.pods.rotate_right(1);
    };
    fail(&["FailedDaemonPod", "-p0", "+a"]);
    fail(&[]);
}
