use serde_json::{Value, json};

use super::*;
use crate::algorithm::{Rotation, schedule};

fn node(name: &str, cpu: usize) -> Arc<Node> {
    let allocatable = json!({"cpu": cpu.to_string(), "pods": "10"});
    let node = json!({"metadata": {"name": name}, "status": {"allocatable": allocatable}});
    Arc::new(serde_json::from_value(node).expect("a Node"))
}

/// Returns a test pod. Those that request more than one CPU also get an owner, anti-affinity and an
/// extended resource, to exercise all node aggregates.
fn pod(name: &str, uid: &str, cpu: usize) -> Value {
    let mut pod = json!({
        "metadata": {"name": name, "namespace": "ns", "uid": uid},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": cpu.to_string()}}}]},
    });
    if cpu > 1 {
        let owner = json!({"apiVersion": "v1", "kind": "X", "name": "x", "uid": "x", "controller": true});
        let anti_affinity_terms =
            json!([{"labelSelector": {"matchLabels": {"app": "web"}}, "topologyKey": "zone"}]);
        pod["metadata"]["ownerReferences"] = json!([owner]);
        pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            anti_affinity_terms;
        pod["spec"]["containers"][0]["resources"]["requests"]["x.io/thing"] = json!("1");
    }
    pod
}

fn read(pod: Value) -> Arc<Pod> {
    Arc::new(serde_json::from_value(pod).expect("a Pod"))
}

/// Returns the next state of a pod, or `fresh` if there is none.
fn next(old: Option<&Arc<Pod>>, fresh: Value, node: &str, choice: usize) -> Option<Arc<Pod>> {
    let Some(old) = old else { return Some(read(fresh)) };
    let mut pod = serde_json::to_value(&**old).expect("JSON");
    match choice {
        0 => return None,
        // Deleted and recreated between two events.
        1 => pod = fresh,
        2 => pod["status"]["phase"] = json!("Succeeded"),
        3 => pod["status"]["nominatedNodeName"] = json!(node),
        4 => pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z"),
        5 => pod["spec"]["containers"] = fresh["spec"]["containers"].clone(),
        _ if pod["spec"]["nodeName"].is_null() => pod["spec"]["nodeName"] = json!(node),
        _ => {}
    }
    Some(read(pod))
}

/// Builds the expected nodes from scratch. `assumed` maps pod UIDs to node names.
fn rebuild(
    nodes: &BTreeMap<String, Arc<Node>>,
    pods: &BTreeMap<ObjectKey, Arc<Pod>>,
    assumed: &BTreeMap<String, String>,
) -> BTreeMap<String, Arc<NodeView>> {
    let empty = nodes.iter().map(|(name, node)| (name.clone(), Arc::new(NodeView::new(node.clone()))));
    let mut found: BTreeMap<_, _> = empty.collect();
    for pod in pods.values().filter(|pod| !is_finished(pod)) {
        let assumed = pod.metadata.uid.as_ref().and_then(|uid| assumed.get(uid));
        let placed = node_name(pod).or(assumed.map(String::as_str));
        let nominated = nominated_node(pod).filter(|_| is_waiting(pod));
        let Some(node) = placed.or(nominated).and_then(|name| found.get_mut(name)) else { continue };
        match placed {
            Some(_) => Arc::make_mut(node).place(pod.clone()),
            None => Arc::make_mut(node).nominate(pod.clone()),
        }
    }
    found
}

#[test]
fn incremental_updates_match_a_rebuild() {
    // A deterministic linear congruential generator.
    let mut state = 1_u64;
    let mut below = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (state >> 33) as usize % bound
    };
    let mut nodes = BTreeMap::<String, Arc<Node>>::new();
    let mut pods = BTreeMap::<ObjectKey, Arc<Pod>>::new();
    let mut assumed = BTreeMap::<String, String>::new();
    let mut cluster = SchedulerCache::default();
    for step in 0..2000 {
        let name = ["a", "b", "c"][below(3)].to_owned();
        if below(8) == 0 {
            let new = if below(3) == 0 { None } else { Some(node(&name, 1 + below(3))) };
            let old = match &new {
                Some(new) => nodes.insert(name, new.clone()),
                None => nodes.remove(&name),
            };
            cluster.node_changed(&Change { old, new });
        } else {
            let key = ObjectKey::new("ns", ["p", "q", "r", "s"][below(4)]);
            let old = pods.remove(&key);
            let fresh = pod(&key.name, &step.to_string(), 1 + below(3));
            let new = next(old.as_ref(), fresh, &name, below(8));
            cluster.pod_changed(&Change { old, new: new.clone() });
            if let Some(pod) = new {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                if is_waiting(&pod) {
                    match below(4) {
                        0 => {
                            cluster.assume(&pod, None);
                            assumed.remove(&uid);
                        }
                        1 => {
                            cluster.assume(&pod, Some(Assumed::Bound(name.clone())));
                            assumed.insert(uid, name);
                        }
                        2 => {
                            cluster.assume(&pod, Some(Assumed::Reserved(name.clone())));
                            assumed.insert(uid, name);
                        }
                        _ => {}
                    }
                }
                pods.insert(key, pod);
            }
            let waits = |uid: &String| {
                pods.values().any(|pod| pod.metadata.uid.as_ref() == Some(uid) && is_waiting(pod))
            };
            assumed.retain(|uid, _| waits(uid));
        }
        let (view, expected) = (cluster.view(), rebuild(&nodes, &pods, &assumed));
        assert_eq!(*view.nodes, expected, "step {step}");
        let with_affinity = expected.keys().filter(|name| !expected[*name].with_affinity.is_empty());
        assert!(view.with_affinity.iter().eq(with_affinity), "step {step}");
    }
    for pod in pods.into_values() {
        cluster.pod_changed(&Change { old: Some(pod), new: None });
    }
    assert!(cluster.pods.is_empty() && cluster.tried.is_empty(), "deleted pods must leave no state");
    assert_eq!(cluster.nodes.unknown, BTreeSet::new());
}

#[test]
fn assumed_pods_reserve_resources() {
    let mut cluster = SchedulerCache::default();
    cluster.node_changed(&Change { old: None, new: Some(node("n", 1)) });
    let first = read(pod("first", "1", 1));
    for pod in [first.clone(), read(pod("second", "2", 1))] {
        cluster.pod_changed(&Change { old: None, new: Some(pod) });
    }
    let fits = |cluster: &mut SchedulerCache| {
        ["first", "second"].map(|name| {
            let attempt = cluster.attempt(&ObjectKey::new("ns", name));
            attempt.is_some_and(|(pod, view)| schedule(&pod, &view, &mut Rotation::default()).is_ok())
        })
    };
    let mut check = |assumed: Option<Assumed>, expected: [bool; 2]| {
        cluster.assume(&first, assumed.clone());
        assert_eq!(fits(&mut cluster), expected, "{assumed:?}");
    };
    check(None, [true, true]);
    check(Some(Assumed::Reserved("n".to_owned())), [true, false]);
    check(None, [true, true]);
    check(Some(Assumed::Bound("n".to_owned())), [false, false]);
    // A new pod with the same name does not inherit the binding.
    let next = read(pod("first", "3", 1));
    cluster.pod_changed(&Change { old: Some(first), new: Some(next) });
    assert_eq!(fits(&mut cluster), [true, true]);
}

#[test]
fn snapshots_are_immutable() {
    let mut cluster = SchedulerCache::default();
    cluster.node_changed(&Change { old: None, new: Some(node("n", 1)) });
    let before = cluster.view();
    let mut bound_pod = pod("p", "1", 1);
    bound_pod["spec"]["nodeName"] = json!("n");
    cluster.pod_changed(&Change { old: None, new: Some(read(bound_pod)) });
    assert_eq!((before.nodes["n"].pods.len(), cluster.view().nodes["n"].pods.len()), (0, 1));
}
