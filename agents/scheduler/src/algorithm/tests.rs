use client::k8s_openapi::api::core::v1::{Node, PodStatus};
use serde_json::{Value, json};

use super::*;

fn node(name: &str, extra: Value) -> Arc<Node> {
    let mut node = json!({
        "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name, "zone": name}},
        "status": {"allocatable": {"cpu": "2", "memory": "4Gi", "pods": "110"}},
    });
    merge(&mut node, extra);
    Arc::new(serde_json::from_value(node).expect("a Node"))
}

fn pod(name: &str, on: &str, spec: Value) -> Arc<Pod> {
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": name, "labels": {"app": "web"}},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "500m"}}}]},
    });
    if !on.is_empty() {
        pod["spec"]["nodeName"] = json!(on);
    }
    merge(&mut pod, json!({ "spec": spec }));
    Arc::new(serde_json::from_value(pod).expect("a Pod"))
}

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            for (key, value) in from {
                merge(into.entry(key).or_insert(Value::Null), value);
            }
        }
        (into, from) => *into = from,
    }
}

fn check(nodes: Vec<Arc<Node>>, existing_pods: Vec<Arc<Pod>>, spec: Value, expected: Result<&[&str], &str>) {
    let view = ClusterView::of(nodes, existing_pods);
    let pod = pod("incoming", "", spec);
    match (schedule(&pod, &view, &mut Rotation::default()), expected) {
        (Ok(node), Ok(allowed)) => assert!(allowed.contains(&node.as_str()), "scheduled to {node}"),
        (Err(why), Err(text)) => assert_eq!(why.to_string(), text),
        (outcome, _) => panic!("{outcome:?}"),
    }
}

#[test]
fn a_large_cluster_is_sampled_in_rotation() {
    assert_eq!([10, 200, 1000, 5000, 10_000].map(feasible_nodes_wanted), [100, 100, 420, 500, 500]);
    let nodes = (0..200).map(|n| node(&format!("n{n:03}"), json!({}))).collect();
    let (view, mut rotation) = (ClusterView::of(nodes, Vec::new()), Rotation::default());
    assert!(view.influencing(&pod("p", "", json!({}))).is_empty());
    for last_examined in ["n099", "n199", "n099"] {
        schedule(&pod("p", "", json!({})), &view, &mut rotation).expect("fits");
        assert_eq!(rotation.last_examined, last_examined);
    }
    let mut select =
        |zone| schedule(&pod("p", "", json!({"nodeSelector": {"zone": zone}})), &view, &mut rotation);
    assert_eq!(select("n099").as_deref(), Ok("n099"));
    assert_eq!(select("none").map_err(|why| why.failures.len()), Err(200));
}

#[test]
fn resources_decide() {
    let busy = || (0..4).map(|i| pod(&format!("p{i}"), "a", json!({}))).collect::<Vec<_>>();
    check(vec![node("a", json!({})), node("b", json!({}))], busy(), json!({}), Ok(&["b"]));
    check(vec![node("a", json!({}))], busy(), json!({}), Err("0/1 nodes are available: 1 Insufficient cpu."));
}

#[test]
fn node_without_topology_key_is_avoided() {
    let mut outside = node("a", json!({}));
    Arc::make_mut(&mut outside).metadata.labels.get_or_insert_default().remove("zone");
    for when in ["DoNotSchedule", "ScheduleAnyway"] {
        let both = ["zone", "kubernetes.io/hostname"].map(
            |key| json!({"topologyKey": key, "maxSkew": 1, "whenUnsatisfiable": when, "labelSelector": {}}),
        );
        let nodes = vec![outside.clone(), node("b", json!({}))];
        check(nodes, vec![pod("p", "b", json!({}))], json!({"topologySpreadConstraints": both}), Ok(&["b"]));
    }
}

#[test]
fn preferences_of_existing_pods_count() {
    let term = json!({"weight": 100, "podAffinityTerm": {"topologyKey": "zone", "labelSelector": {}}});
    let alone = json!({"podAntiAffinity": {"preferredDuringSchedulingIgnoredDuringExecution": [term]}});
    let existing_pods =
        vec![pod("p", "a", json!({"affinity": alone})), pod("q", "b", json!({})), pod("r", "b", json!({}))];
    check(vec![node("a", json!({})), node("b", json!({}))], existing_pods, json!({}), Ok(&["b"]));
}

#[test]
fn failure_message_names_taints_and_cordons() {
    let tainted =
        node("a", json!({"spec": {"taints": [{"key": "k", "value": "v", "effect": "NoSchedule"}]}}));
    let cordoned = node("b", json!({"spec": {"unschedulable": true}}));
    let text =
        "0/2 nodes are available: 1 node(s) had untolerated taint {k: v}, 1 node(s) were unschedulable.";
    check(vec![tainted.clone(), cordoned], vec![], json!({}), Err(text));
    let toleration = json!({"tolerations": [{"key": "k", "operator": "Exists"}]});
    check(vec![tainted], vec![], toleration, Ok(&["a"]));
}

#[test]
fn selectors_and_affinity_choose_nodes() {
    let nodes = || vec![node("a", json!({})), node("b", json!({"metadata": {"labels": {"disk": "ssd"}}}))];
    check(nodes(), vec![], json!({"nodeSelector": {"disk": "ssd"}}), Ok(&["b"]));
    check(
        nodes(),
        vec![],
        json!({"nodeSelector": {"disk": "tape"}}),
        Err("0/2 nodes are available: 2 node(s) didn't match Pod's node affinity/selector."),
    );
    let not_b = json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
        {"nodeSelectorTerms": [{"matchExpressions": [{"key": "disk", "operator": "DoesNotExist"}]}]}}}});
    check(nodes(), vec![], not_b, Ok(&["a"]));
}

#[test]
fn required_affinity_and_anti_affinity() {
    let nodes = || vec![node("a", json!({})), node("b", json!({}))];
    let term =
        json!({"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "kubernetes.io/hostname"});
    let near =
        json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    let anti_affinity_spec =
        json!({"affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    check(nodes(), vec![pod("p", "b", json!({}))], near.clone(), Ok(&["b"]));
    check(nodes(), vec![], near, Ok(&["a", "b"]));
    // One pod must match all terms; one pod per term is not enough.
    let other = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
    let both = json!({"affinity": {"podAffinity":
        {"requiredDuringSchedulingIgnoredDuringExecution": [term, other]}}});
    let mut db = Pod::clone(&pod("q", "b", json!({})));
    db.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
    let rejected = "0/2 nodes are available: 2 node(s) didn't match pod affinity rules.";
    check(nodes(), vec![pod("p", "b", json!({})), Arc::new(db)], both, Err(rejected));
    check(nodes(), vec![pod("p", "b", json!({}))], anti_affinity_spec.clone(), Ok(&["a"]));
    // Test the incoming pod's anti-affinity and that of existing pods separately.
    let rejected = "0/2 nodes are available: 2 node(s) didn't match pod anti-affinity rules.";
    check(
        nodes(),
        vec![pod("p", "a", json!({})), pod("q", "b", json!({}))],
        anti_affinity_spec.clone(),
        Err(rejected),
    );
    let rejected = "0/2 nodes are available: 2 node(s) didn't satisfy existing pods anti-affinity rules.";
    check(
        nodes(),
        vec![pod("p", "a", anti_affinity_spec.clone()), pod("q", "b", anti_affinity_spec)],
        json!({}),
        Err(rejected),
    );
}

#[test]
fn hard_spread_constraint_respects_max_skew() {
    let nodes = vec![node("a", json!({})), node("b", json!({}))];
    let existing_pods = vec![pod("p", "a", json!({})), pod("q", "b", json!({})), pod("r", "b", json!({}))];
    let spread = json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "web"}}}]});
    check(nodes, existing_pods, spread, Ok(&["a"]));
}

#[test]
fn host_ports_conflict_only_on_the_same_node() {
    let port = json!({"containers": [{"name": "c", "ports": [{"containerPort": 80, "hostPort": 80}]}]});
    let nodes = vec![node("a", json!({})), node("b", json!({}))];
    check(nodes, vec![pod("p", "a", port.clone())], port.clone(), Ok(&["b"]));
    let text = "0/1 nodes are available: 1 node(s) didn't have free ports for the requested pod ports.";
    check(vec![node("a", json!({}))], vec![pod("p", "a", port.clone())], port, Err(text));
}

/// Returns a pod nominated to node `a`.
fn nominated(priority: i32) -> Arc<Pod> {
    let mut pod = Pod::clone(&pod("next", "", json!({ "priority": priority })));
    pod.metadata.labels = Some(BTreeMap::from([("app".to_owned(), "db".to_owned())]));
    pod.status = Some(PodStatus { nominated_node_name: Some("a".to_owned()), ..PodStatus::default() });
    Arc::new(pod)
}

#[test]
fn nominated_pods_reserve_resources() {
    let nodes = || vec![node("a", json!({}))];
    let existing_pods = || {
        let busy = (0..3).map(|i| pod(&format!("p{i}"), "a", json!({})));
        busy.chain([nominated(5)]).collect::<Vec<_>>()
    };
    let rejected = Err("0/1 nodes are available: 1 Insufficient cpu.");
    check(nodes(), existing_pods(), json!({"priority": 5}), rejected);
    check(nodes(), existing_pods(), json!({"priority": 6}), Ok(&["a"]));
    // A nominated pod does not satisfy affinity.
    let term = json!({"labelSelector": {"matchLabels": {"app": "db"}}, "topologyKey": "zone"});
    let near =
        json!({"affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
    let rejected = Err("0/1 nodes are available: 1 node(s) didn't match pod affinity rules.");
    check(nodes(), vec![nominated(5)], near, rejected);
}

#[test]
fn nominated_node_is_preferred() {
    let nodes = vec![node("a", json!({})), node("b", json!({}))];
    let view = ClusterView::of(nodes, vec![pod("p", "a", json!({}))]);
    assert_eq!(schedule(&nominated(5), &view, &mut Rotation::default()).as_deref(), Ok("a"));
}

#[test]
fn empty_cluster_is_reported() {
    check(vec![], vec![], json!({}), Err("no nodes available to schedule pods"));
}

/// Returns a pod on `node` with a random label, and possibly with affinity, anti-affinity and a spread constraint.
fn random_pod(rng: &mut fastrand::Rng, name: &str, node: &str) -> Arc<Pod> {
    let term = |rng: &mut fastrand::Rng| {
        let (key, app) = (rng.choice(["zone", "kubernetes.io/hostname"]), rng.choice(["a", "b"]));
        json!({"topologyKey": key, "labelSelector": {"matchLabels": {"app": app}}})
    };
    let mut spec = json!({"containers": [{"name": "c"}]});
    for kind in ["podAffinity", "podAntiAffinity"] {
        if rng.u8(..4) == 0 {
            spec["affinity"][kind]["requiredDuringSchedulingIgnoredDuringExecution"] = json!([term(rng)]);
        }
    }
    if rng.bool() {
        let mut constraint = term(rng);
        let more = json!({"maxSkew": rng.u8(1..3), "minDomains": rng.u8(1..4), "whenUnsatisfiable": "DoNotSchedule"});
        merge(&mut constraint, more);
        spec["topologySpreadConstraints"] = json!([constraint]);
    }
    let mut pod = pod(name, node, spec);
    Arc::make_mut(&mut pod).metadata.labels =
        rng.choice(["a", "b"]).map(|app| [("app".into(), app.into())].into());
    pod
}

#[test]
fn a_changed_node_is_filtered_as_in_a_cluster_with_that_change() {
    let mut verdicts = std::collections::BTreeSet::new();
    for seed in 0..3000 {
        let rng = &mut fastrand::Rng::with_seed(seed);
        let zones = [json!("x"), json!("y"), json!("z")];
        let nodes: Vec<_> = (0..rng.usize(1..5))
            .map(|n| node(&format!("n{n}"), json!({"metadata": {"labels": {"zone": rng.choice(&zones)}}})))
            .collect();
        let mut pods_on = |prefix: &str, node_count: usize, count: usize| -> Vec<Arc<Pod>> {
            let place = |n| {
                let node = format!("n{}", rng.usize(..node_count));
                random_pod(rng, &format!("{prefix}{n}"), &node)
            };
            (0..count).map(place).collect()
        };
        let kept = pods_on("kept", nodes.len(), seed as usize % 5);
        let (removed, added) =
            (pods_on("removed", 1, seed as usize % 3), pods_on("added", 1, seed as usize % 4));
        let incoming = random_pod(rng, "incoming", "");

        let view = ClusterView::of(nodes.clone(), [&kept[..], &removed].concat());
        let changed =
            view.nodes["n0"].without(|other| other.key.name.starts_with("removed")).with(added.clone());
        let afresh = ClusterView::of(nodes, [kept, added].concat());
        let expected = Filters::new(&incoming, &afresh).failures(&afresh.nodes["n0"]);
        assert_eq!(Filters::new(&incoming, &view).failures_if(&changed), expected, "seed {seed}");
        verdicts.insert(format!("{expected:?}"));
    }
    assert_eq!(verdicts.len(), 5, "each of the four rules rejects a node, and some nodes fit: {verdicts:?}");
}
