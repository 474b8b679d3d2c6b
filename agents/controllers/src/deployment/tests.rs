//! Deployment controller tests against a fake cluster that applies each plan and makes pods available
//! immediately.

use serde_json::{Value, json};

use super::*;

/// A Deployment and its ReplicaSets, as stored by the API server.
struct Cluster {
    deployment: Value,
    sets: Vec<Value>,
    events: Vec<String>,
    /// The maximum number of available pods in the newest ReplicaSet.
    healthy_max: i64,
    /// The lowest available count and the highest pod count observed.
    available_min: i64,
    pods_max: i64,
    now: Timestamp,
}

fn deployment(replicas: i32, strategy: Value, image: &str) -> Value {
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"name": "web", "namespace": "ns", "uid": "d", "generation": 1, "resourceVersion": "1"},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": "a"}}, "strategy": strategy,
            "progressDeadlineSeconds": 600, "revisionHistoryLimit": 10,
            "template": {
                "metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "c", "image": image}]},
            },
        },
    })
}

impl Cluster {
    fn of(deployment: Value) -> Cluster {
        Cluster {
            deployment,
            sets: Vec::new(),
            events: Vec::new(),
            healthy_max: i64::MAX,
            available_min: i64::MAX,
            pods_max: 0,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    /// Applies plans until there are no more actions.
    fn converge(&mut self) {
        for _ in 0..200 {
            let deployment: Deployment =
                serde_json::from_value(self.deployment.clone()).expect("valid Deployment");
            let sets: Vec<Arc<ReplicaSet>> = self
                .sets
                .iter()
                .map(|set| Arc::new(serde_json::from_value(set.clone()).expect("valid ReplicaSet")))
                .collect();
            let is_name_taken = &|name: &str| self.sets.iter().any(|set| set["metadata"]["name"] == name);
            let planned =
                plan(&View { deployment: &deployment, sets, is_name_taken, pods: Vec::new(), now: self.now });
            let settled = planned.actions.is_empty();
            planned.actions.into_iter().for_each(|action| self.apply(action));
            if !self.update_statuses() && settled {
                return;
            }
        }
        panic!("did not converge: {} {:?}", self.deployment, self.sets);
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::CreateNew { mut object, .. } => {
                object["metadata"]["uid"] = json!(format!("rs{}", self.sets.len()));
                object["metadata"]["creationTimestamp"] =
                    json!(format!("2026-01-01T00:00:{:02}Z", self.sets.len()));
                self.sets.push(object);
            }
            Action::Patch { target, patch, .. } => merge(self.object(&target), &patch),
            Action::Update { object, .. } => self.deployment["status"] = object["status"].clone(),
            Action::Delete { target, .. } => self.sets.retain(|set| set["metadata"]["name"] != target.name),
            Action::Event { message, .. } => self.events.push(message),
            other => panic!("unexpected action: {other:?}"),
        }
    }

    fn object(&mut self, target: &Target) -> &mut Value {
        if target.plural == "deployments" {
            return &mut self.deployment;
        }
        self.sets.iter_mut().find(|set| set["metadata"]["name"] == target.name).expect("ReplicaSet exists")
    }

    /// Updates each ReplicaSet's status to match its spec, subject to `healthy_max`.
    fn update_statuses(&mut self) -> bool {
        let count = self.sets.len();
        let mut changed = false;
        for (index, set) in self.sets.iter_mut().enumerate() {
            let pods = set["spec"]["replicas"].as_i64().unwrap_or(0);
            let healthy = if index + 1 == count { pods.min(self.healthy_max) } else { pods };
            let status = json!({
                "replicas": pods, "readyReplicas": healthy, "availableReplicas": healthy,
                "terminatingReplicas": 0,
            });
            changed |= set["status"] != status;
            set["status"] = status;
        }
        let sum = |field: &str| -> i64 {
            self.sets.iter().map(|set| set["status"][field].as_i64().unwrap_or(0)).sum()
        };
        if self.available_min < i64::MAX {
            self.available_min = self.available_min.min(sum("availableReplicas"));
        }
        self.pods_max = self.pods_max.max(sum("replicas"));
        changed
    }

    /// Starts tracking `available_min` and `pods_max`.
    fn measure(&mut self) {
        (self.available_min, self.pods_max) = (i64::MAX - 1, 0);
    }

    fn set_image(&mut self, image: &str) {
        self.deployment["spec"]["template"]["spec"]["containers"][0]["image"] = json!(image);
    }

    fn sizes(&self) -> Vec<i64> {
        self.sets.iter().map(|set| set["spec"]["replicas"].as_i64().unwrap_or(0)).collect()
    }

    fn reason(&self, type_: &str) -> String {
        let conditions = self.deployment["status"]["conditions"].as_array().expect("valid conditions");
        let found = conditions.iter().find(|condition| condition["type"] == type_);
        found.map(|condition| condition["reason"].as_str().unwrap_or("").to_owned()).unwrap_or_default()
    }

    fn revisions(&self) -> Vec<String> {
        let revision =
            |set: &Value| set["metadata"]["annotations"][replica_sets::REVISION].as_str().map(str::to_owned);
        self.sets.iter().filter_map(revision).collect()
    }
}

fn merge(object: &mut Value, patch: &Value) {
    match patch {
        Value::Object(fields) => {
            if !object.is_object() {
                *object = json!({});
            }
            for (key, value) in fields {
                merge(&mut object[key], value);
            }
        }
        value => *object = value.clone(),
    }
}

fn rolling(surge: Value, unavailable: Value) -> Value {
    json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": surge, "maxUnavailable": unavailable}})
}

#[test]
fn new_deployment_creates_one_replica_set_and_completes() {
    let mut cluster = Cluster::of(deployment(3, rolling(json!("25%"), json!("25%")), "a"));
    cluster.converge();
    assert_eq!(cluster.sizes(), [3]);
    assert_eq!(cluster.reason("Progressing"), "NewReplicaSetAvailable");
    assert_eq!(cluster.reason("Available"), "MinimumReplicasAvailable");
    assert_eq!(cluster.deployment["metadata"]["annotations"][replica_sets::REVISION], "1");
    assert_eq!(cluster.deployment["status"]["updatedReplicas"], 3);
}

fn check_rollout(replicas: i32, surge: Value, unavailable: Value, available_min: i64, pods_max: i64) {
    let mut cluster = Cluster::of(deployment(replicas, rolling(surge, unavailable), "a"));
    cluster.converge();
    cluster.measure();
    cluster.set_image("b");
    cluster.converge();
    assert_eq!(cluster.sizes(), [0, i64::from(replicas)]);
    assert_eq!(cluster.reason("Progressing"), "NewReplicaSetAvailable");
    assert!(cluster.available_min >= available_min, "{} available", cluster.available_min);
    assert!(cluster.pods_max <= pods_max, "{} pods", cluster.pods_max);
}

#[test]
fn rolling_update_respects_max_surge_and_max_unavailable() {
    check_rollout(10, json!("25%"), json!("25%"), 8, 13);
    check_rollout(4, json!(1), json!(0), 4, 5);
    check_rollout(4, json!(0), json!(1), 3, 4);
    check_rollout(1, json!("25%"), json!("25%"), 1, 2);
    check_rollout(3, json!("100%"), json!("100%"), 0, 6);
}

#[test]
fn recreate_scales_down_old_replica_set_first() {
    let mut cluster = Cluster::of(deployment(3, json!({"type": "Recreate"}), "a"));
    cluster.converge();
    cluster.measure();
    cluster.set_image("b");
    cluster.converge();
    assert_eq!((cluster.sizes(), cluster.pods_max), (vec![0, 3], 3));
}

#[test]
fn rollback_reuses_replica_set_with_new_revision() {
    let mut cluster = Cluster::of(deployment(2, rolling(json!(1), json!(1)), "a"));
    for image in ["a", "b", "a"] {
        cluster.set_image(image);
        cluster.converge();
    }
    assert_eq!(cluster.sizes(), [2, 0]);
    assert_eq!(cluster.revisions(), ["3", "2"]);
    assert_eq!(cluster.deployment["metadata"]["annotations"][replica_sets::REVISION], "3");
}

#[test]
fn stalled_rollout_exceeds_progress_deadline() {
    let mut cluster = Cluster::of(deployment(2, rolling(json!(1), json!(0)), "a"));
    cluster.converge();
    cluster.set_image("b");
    cluster.healthy_max = 0;
    cluster.converge();
    assert_eq!(cluster.sizes(), [2, 1]);
    cluster.now = Timestamp::from_second(601).expect("valid timestamp");
    cluster.converge();
    assert_eq!(cluster.reason("Progressing"), "ProgressDeadlineExceeded");
}

#[test]
fn scaling_during_rollout_is_proportional() {
    let mut cluster = Cluster::of(deployment(10, rolling(json!(3), json!(2)), "a"));
    cluster.converge();
    cluster.set_image("b");
    cluster.healthy_max = 0;
    cluster.converge();
    assert_eq!(cluster.sizes(), [8, 5]);
    cluster.deployment["spec"]["replicas"] = json!(15);
    // Compare only the totals, because the rollout continues after the scaling.
    let before = cluster.sizes().iter().sum::<i64>();
    cluster.converge();
    assert_eq!((before, cluster.sizes().iter().sum::<i64>()), (13, 18));
    assert!(cluster.sizes()[1] > 5, "{:?}", cluster.sizes());
}

#[test]
fn paused_deployment_scales_but_does_not_roll_out() {
    let mut cluster = Cluster::of(deployment(2, rolling(json!(1), json!(1)), "a"));
    cluster.converge();
    cluster.deployment["spec"]["paused"] = json!(true);
    cluster.deployment["spec"]["replicas"] = json!(4);
    cluster.set_image("b");
    cluster.converge();
    assert_eq!(cluster.sizes(), [4]);
    assert_eq!(cluster.reason("Progressing"), "DeploymentPaused");
    cluster.deployment["spec"]["paused"] = json!(false);
    cluster.converge();
    assert_eq!(cluster.sizes(), [0, 4]);
}

#[test]
fn revision_history_limit_is_enforced() {
    let mut cluster = Cluster::of(deployment(1, rolling(json!(1), json!(0)), "a"));
    cluster.deployment["spec"]["revisionHistoryLimit"] = json!(1);
    for image in ["a", "b", "c", "d"] {
        cluster.set_image(image);
        cluster.converge();
    }
    assert_eq!(cluster.revisions(), ["3", "4"]);
}

#[test]
fn name_collision_increments_collision_count() {
    let mut cluster = Cluster::of(deployment(1, rolling(json!(1), json!(0)), "a"));
    let wanted: Deployment = serde_json::from_value(cluster.deployment.clone()).expect("valid Deployment");
    let taken = replica_sets::new_set(&wanted, &ReplicaSets::default(), 1).name;
    cluster.sets.push(json!({
        "metadata": {
            "name": taken, "namespace": "ns", "uid": "x",
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "other", "uid": "o",
                "controller": true}],
        },
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "a"}}},
    }));
    cluster.converge();
    assert_eq!(cluster.sets.len(), 2);
    assert_eq!(cluster.deployment["status"]["collisionCount"], 1);
}

#[test]
fn scale_down_ignores_stale_available_count() {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
    let deployment = serde_json::from_value(deployment(4, strategy, "two")).expect("valid Deployment");
    let set = |replicas: i32, available: i32| -> Arc<ReplicaSet> {
        let set = json!({"spec": {"replicas": replicas}, "status": {"availableReplicas": available}});
        Arc::new(serde_json::from_value(set).expect("valid ReplicaSet"))
    };
    let sets = replica_sets::ReplicaSets { new: Some(set(1, 0)), old: vec![set(4, 10)] };
    assert_eq!(rolling_update::scale_down_old(&deployment, &set(1, 0), &sets), [(set(4, 10), 3)]);
}

#[test]
fn largest_replica_count_does_not_overflow() {
    let deployment =
        serde_json::from_value(deployment(i32::MAX, Value::Null, "one")).expect("valid Deployment");
    assert_eq!(
        rolling_update::new_set_size(&deployment, &ReplicaSets::of(&deployment, Vec::new()), 0),
        i32::MAX
    );
}
