use std::time::Duration;

use serde_json::{Value, json};

use super::*;
use crate::eviction::thresholds;
use crate::pod::spec::CRITICAL_PRIORITY;
use crate::stats::Holdings;
use crate::stats::machine::{DiskUsage, FileSystem, MachineUsage};

fn pod(name: &str, priority: i32, request: &str, volumes: Value) -> Arc<Pod> {
    let container = json!({ "name": "c", "resources": {
        "requests": { "memory": request }, "limits": { "ephemeral-storage": "1Gi" },
    } });
    let pod = json!({
        "metadata": { "name": name, "uid": name },
        "spec": { "priority": priority, "containers": [container], "volumes": volumes },
    });
    Arc::new(serde_json::from_value(pod).expect("valid pod"))
}

fn uses(name: &str, memory_mi: u64, volume_mi: u64) -> (String, PodUsage) {
    let container = ContainerUsage {
        name: "c".to_owned(),
        working_set_bytes: memory_mi << 20,
        ..ContainerUsage::default()
    };
    let volumes = [("v".to_owned(), DiskUsage { bytes: volume_mi << 20, inodes: 1 })].into();
    (name.to_owned(), PodUsage { containers: vec![container], volumes, ..PodUsage::default() })
}

fn snapshot(used_mi: u64, pods: Vec<(String, PodUsage)>) -> Snapshot {
    Snapshot {
        machine: MachineUsage {
            memory_capacity_bytes: 1000 << 20,
            working_set_bytes: used_mi << 20,
            ..MachineUsage::default()
        },
        node_fs: FileSystem { capacity_bytes: 100, available_bytes: 50, inodes: 100, inodes_free: 50 },
        pods: pods.into_iter().collect(),
        ..Snapshot::default()
    }
}

#[test]
fn pods_exceeding_their_requests_are_evicted_first() {
    let pods = [
        pod("modest", 0, "500Mi", json!([])),
        pod("greedy", 0, "10Mi", json!([])),
        pod("greedier", 0, "10Mi", json!([])),
        pod("important", 5, "0", json!([])),
        pod("critical", CRITICAL_PRIORITY, "0", json!([])),
    ];
    let used =
        ["modest", "greedy", "greedier", "important", "critical"].into_iter().zip([400, 100, 200, 300, 400]);
    let snapshot = snapshot(950, used.map(|(name, mi)| uses(name, mi, 0)).collect());
    let thresholds = thresholds::parse("memory.available<100Mi").expect("valid thresholds");
    let met = met(&thresholds, &snapshot);
    let (threshold, available) = met[0];
    let mut evicted = BTreeSet::new();
    let mut order = Vec::new();
    while let Some(victim) = choose(threshold, available, &pods, &snapshot, &evicted) {
        if order.is_empty() {
            assert_eq!(
                victim.message,
                "The node was low on resource: memory. Threshold quantity: 100Mi, available: 50Mi. \
                 Container c was using 200Mi, request is 10Mi, has larger consumption of memory. "
            );
        }
        evicted.insert(victim.uid.clone());
        order.push(victim.uid);
    }
    assert_eq!(order, ["greedier", "greedy", "important", "modest"]);
}

#[test]
fn pods_are_ranked_by_the_resource_that_is_short() {
    let held = [("large", 1 << 30, 1, 1), ("many-files", 1, 9000, 1), ("many-threads", 1, 1, 500)];
    let pods = held.map(|(name, ..)| pod(name, 0, "0", json!([])));
    // The pod with the files has crashed.
    let mut snapshot = snapshot(0, vec![uses("large", 1, 0), uses("many-threads", 1, 0)]);
    snapshot.machine.processes_max = 1000;
    for (name, bytes, inodes, processes) in held {
        let holdings: &mut Holdings = snapshot.holdings.entry(name.to_owned()).or_default();
        holdings.disk = DiskUsage { bytes, inodes };
        holdings.processes = processes;
    }
    let thresholds = thresholds::parse("nodefs.available<1,nodefs.inodesFree<1,pid.available<1");
    let victim = |threshold: Threshold| Some(choose(&threshold, 0, &pods, &snapshot, &BTreeSet::new())?.uid);
    let victims: Vec<_> = thresholds.expect("valid thresholds").into_iter().filter_map(victim).collect();
    assert_eq!(victims, ["large", "many-files", "many-threads"]);
}

#[test]
fn pods_near_their_common_limit_meet_the_memory_threshold() {
    let thresholds = thresholds::parse("memory.available<100Mi").expect("valid thresholds");
    for (available_mi, expected) in [(99, 1), (100, 0)] {
        let pods_memory_available_bytes = Some(available_mi << 20);
        let snapshot = Snapshot { pods_memory_available_bytes, ..snapshot(500, Vec::new()) };
        assert_eq!(met(&thresholds, &snapshot).len(), expected);
    }
}

#[test]
fn threshold_is_met_only_below_its_minimum() {
    let thresholds = thresholds::parse(crate::config::DEFAULT_EVICTION_HARD).expect("valid thresholds");
    assert!(met(&thresholds, &snapshot(900, Vec::new())).is_empty());
    assert_eq!(met(&thresholds, &snapshot(901, Vec::new())).len(), 1);
}

#[test]
fn soft_threshold_grace_period_restarts_after_recovery() {
    let soft = "memory.available<100Mi";
    let thresholds =
        thresholds::all("memory.available<10Mi", soft, "memory.available=1m").expect("valid thresholds");
    let mut timers = ThresholdTimers::default();
    let start = Instant::now();
    let mut due = |used_mi, seconds| {
        let met = met(&thresholds, &snapshot(used_mi, Vec::new()));
        let due = timers.due(&met, start + Duration::from_secs(seconds));
        due.iter().map(|(threshold, _)| threshold.is_hard()).collect::<Vec<_>>()
    };
    assert_eq!(due(950, 0), [] as [bool; 0]);
    assert_eq!(due(950, 59), [] as [bool; 0]);
    assert_eq!(due(950, 60), [false]);
    assert_eq!(due(995, 70), [true, false], "a hard threshold is due immediately");
    assert_eq!(due(800, 80), [] as [bool; 0]);
    assert_eq!(due(950, 90), [] as [bool; 0], "the grace period restarts");
}

#[test]
fn exceeding_a_storage_limit_evicts_the_pod() {
    let volumes = json!([{ "name": "v", "emptyDir": { "sizeLimit": "10Mi" } }]);
    let pods = [pod("within", 0, "0", volumes.clone()), pod("above", 0, "0", volumes)];
    let snapshot = snapshot(0, vec![uses("within", 0, 10), uses("above", 0, 11)]);
    let victims = over_storage_limits(&pods, &snapshot);
    let message = "Usage of EmptyDir volume \"v\" exceeds the limit \"10Mi\". ".to_owned();
    assert_eq!(victims, [Victim { uid: "above".to_owned(), message, cause: Cause::Hard }]);
    let plain = [pod("above", 0, "0", json!([{ "name": "v", "emptyDir": {} }]))];
    let snapshot = Snapshot { pods: [uses("above", 0, 1025)].into(), ..Snapshot::default() };
    let message = "Pod ephemeral local storage usage exceeds the total limit of containers 1Gi. ".to_owned();
    assert_eq!(
        over_storage_limits(&plain, &snapshot),
        [Victim { uid: "above".to_owned(), message, cause: Cause::Hard }]
    );
}

#[test]
fn limits_of_init_containers_and_sidecars_count_toward_the_pods() {
    for (restart_policy, total_mi) in [(Value::Null, 2048), (json!("Always"), 3072)] {
        let mut pod = json!(pod("p", 0, "0", json!([{ "name": "v", "emptyDir": {} }])));
        let resources = json!({ "limits": { "ephemeral-storage": "2Gi" } });
        pod["spec"]["initContainers"] =
            json!([{ "name": "i", "restartPolicy": restart_policy, "resources": resources }]);
        let pods = [serde_json::from_value(pod).expect("valid pod")];
        let victims = |used_mi| over_storage_limits(&pods, &snapshot(0, vec![uses("p", 0, used_mi)])).len();
        assert_eq!([total_mi, total_mi + 1].map(victims), [0, 1]);
    }
}

#[test]
fn critical_pod_is_not_evicted_for_its_storage_limit() {
    let pods =
        [pod("p", CRITICAL_PRIORITY, "0", json!([{ "name": "v", "emptyDir": { "sizeLimit": "10Mi" } }]))];
    assert_eq!(over_storage_limits(&pods, &snapshot(0, vec![uses("p", 0, 11)])), []);
}
