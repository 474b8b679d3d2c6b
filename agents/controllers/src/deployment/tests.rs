//! A Deployment is played through to its end: plans are applied to its objects as a server would,
//! and pods become available at once where ReplicaSets ask for them.

use serde_json::{Value, json};

use super::*;

/// A Deployment and its ReplicaSets, as a server would hold them.
struct Play {
    deployment: Value,
    sets: Vec<Value>,
    events: Vec<String>,
    /// How many pods of the new set become available at most.
    healthy_max: i64,
    /// The fewest pods available, and the most there were, while it played.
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

impl Play {
    fn of(deployment: Value) -> Play {
        Play {
            deployment,
            sets: Vec::new(),
            events: Vec::new(),
            healthy_max: i64::MAX,
            available_min: i64::MAX,
            pods_max: 0,
            now: Timestamp::UNIX_EPOCH,
        }
    }

    /// Plans and applies until nothing is left to do.
    fn settle(&mut self) {
        for _ in 0..200 {
            let deployment: Deployment =
                serde_json::from_value(self.deployment.clone()).expect("a Deployment");
            let sets: Vec<Arc<ReplicaSet>> = self
                .sets
                .iter()
                .map(|set| Arc::new(serde_json::from_value(set.clone()).expect("a ReplicaSet")))
                .collect();
            let planned = plan(&View { deployment: &deployment, sets, pods: Vec::new(), now: self.now });
            let settled = planned.actions.is_empty();
            planned.actions.into_iter().for_each(|action| self.apply(action));
            if !self.pods_follow() && settled {
                return;
            }
        }
        panic!("does not settle: {} {:?}", self.deployment, self.sets);
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::CreateNew { mut object, .. } => {
                object["metadata"]["uid"] = json!(format!("rs{}", self.sets.len()));
                object["metadata"]["creationTimestamp"] =
                    json!(format!("2026-01-01T00:00:{:02}Z", self.sets.len()));
                self.sets.push(object);
            }
            Action::Patch { at, patch, .. } => merge(self.object(&at), &patch),
            Action::Update { object, .. } => self.deployment["status"] = object["status"].clone(),
            Action::Delete { at, .. } => self.sets.retain(|set| set["metadata"]["name"] != at.name),
            Action::Event { message, .. } => self.events.push(message),
            other => panic!("not expected: {other:?}"),
        }
    }

    fn object(&mut self, at: &Target) -> &mut Value {
        if at.plural == "deployments" {
            return &mut self.deployment;
        }
        self.sets.iter_mut().find(|set| set["metadata"]["name"] == at.name).expect("the set is there")
    }

    /// Every set gets the pods it asks for; those of the newest become available up to the limit.
    fn pods_follow(&mut self) -> bool {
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

    /// From now on the numbers of pods are watched.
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
        let conditions = self.deployment["status"]["conditions"].as_array().expect("conditions");
        let found = conditions.iter().find(|condition| condition["type"] == type_);
        found.map(|condition| condition["reason"].as_str().unwrap_or("").to_owned()).unwrap_or_default()
    }

    fn revisions(&self) -> Vec<String> {
        let revision =
            |set: &Value| set["metadata"]["annotations"][sets::REVISION].as_str().map(str::to_owned);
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
fn a_new_deployment_gets_one_set_and_completes() {
    let mut play = Play::of(deployment(3, rolling(json!("25%"), json!("25%")), "a"));
    play.settle();
    assert_eq!(play.sizes(), [3]);
    assert_eq!(play.reason("Progressing"), "NewReplicaSetAvailable");
    assert_eq!(play.reason("Available"), "MinimumReplicasAvailable");
    assert_eq!(play.deployment["metadata"]["annotations"][sets::REVISION], "1");
    assert_eq!(play.deployment["status"]["updatedReplicas"], 3);
}

fn check_rollout(replicas: i32, surge: Value, unavailable: Value, available_min: i64, pods_max: i64) {
    let mut play = Play::of(deployment(replicas, rolling(surge, unavailable), "a"));
    play.settle();
    play.measure();
    play.set_image("b");
    play.settle();
    assert_eq!(play.sizes(), [0, i64::from(replicas)]);
    assert_eq!(play.reason("Progressing"), "NewReplicaSetAvailable");
    assert!(play.available_min >= available_min, "{} available", play.available_min);
    assert!(play.pods_max <= pods_max, "{} pods", play.pods_max);
}

#[test]
fn a_rolling_update_keeps_its_bounds() {
    check_rollout(10, json!("25%"), json!("25%"), 8, 13);
    check_rollout(4, json!(1), json!(0), 4, 5);
    check_rollout(4, json!(0), json!(1), 3, 4);
    check_rollout(1, json!("25%"), json!("25%"), 1, 2);
    check_rollout(3, json!("100%"), json!("100%"), 0, 6);
}

#[test]
fn recreate_empties_the_old_set_first() {
    let mut play = Play::of(deployment(3, json!({"type": "Recreate"}), "a"));
    play.settle();
    play.measure();
    play.set_image("b");
    play.settle();
    assert_eq!((play.sizes(), play.pods_max), (vec![0, 3], 3));
}

#[test]
fn going_back_takes_the_old_set_and_the_next_revision() {
    let mut play = Play::of(deployment(2, rolling(json!(1), json!(1)), "a"));
    for image in ["a", "b", "a"] {
        play.set_image(image);
        play.settle();
    }
    assert_eq!(play.sizes(), [2, 0]);
    assert_eq!(play.revisions(), ["3", "2"]);
    assert_eq!(play.deployment["metadata"]["annotations"][sets::REVISION], "3");
}

#[test]
fn a_rollout_that_stands_still_times_out() {
    let mut play = Play::of(deployment(2, rolling(json!(1), json!(0)), "a"));
    play.settle();
    play.set_image("b");
    play.healthy_max = 0;
    play.settle();
    assert_eq!(play.sizes(), [2, 1]);
    play.now = Timestamp::from_second(601).expect("a time");
    play.settle();
    assert_eq!(play.reason("Progressing"), "ProgressDeadlineExceeded");
}

#[test]
fn scaling_during_a_rollout_is_shared() {
    let mut play = Play::of(deployment(10, rolling(json!(3), json!(2)), "a"));
    play.settle();
    play.set_image("b");
    play.healthy_max = 0;
    play.settle();
    assert_eq!(play.sizes(), [8, 5]);
    play.deployment["spec"]["replicas"] = json!(15);
    // Just the scaling: plans after it go on with the rollout.
    let before = play.sizes().iter().sum::<i64>();
    play.settle();
    assert_eq!((before, play.sizes().iter().sum::<i64>()), (13, 18));
    assert!(play.sizes()[1] > 5, "{:?}", play.sizes());
}

#[test]
fn a_paused_deployment_scales_but_does_not_roll() {
    let mut play = Play::of(deployment(2, rolling(json!(1), json!(1)), "a"));
    play.settle();
    play.deployment["spec"]["paused"] = json!(true);
    play.deployment["spec"]["replicas"] = json!(4);
    play.set_image("b");
    play.settle();
    assert_eq!(play.sizes(), [4]);
    assert_eq!(play.reason("Progressing"), "DeploymentPaused");
    play.deployment["spec"]["paused"] = json!(false);
    play.settle();
    assert_eq!(play.sizes(), [0, 4]);
}

#[test]
fn only_so_much_history_is_kept() {
    let mut play = Play::of(deployment(1, rolling(json!(1), json!(0)), "a"));
    play.deployment["spec"]["revisionHistoryLimit"] = json!(1);
    for image in ["a", "b", "c", "d"] {
        play.set_image(image);
        play.settle();
    }
    assert_eq!(play.revisions(), ["3", "4"]);
}

#[test]
fn a_taken_name_is_avoided() {
    let mut play = Play::of(deployment(1, rolling(json!(1), json!(0)), "a"));
    let wanted: Deployment = serde_json::from_value(play.deployment.clone()).expect("a Deployment");
    let taken = sets::new_set(&wanted, &Sets::default(), 1).name;
    play.sets.push(json!({
        "metadata": {
            "name": taken, "namespace": "ns", "uid": "x",
            "ownerReferences": [{"apiVersion": "apps/v1", "kind": "Deployment", "name": "other", "uid": "o",
                "controller": true}],
        },
        "spec": {"replicas": 0, "selector": {"matchLabels": {"app": "a"}}},
    }));
    play.settle();
    assert_eq!(play.sets.len(), 2);
    assert_eq!(play.deployment["status"]["collisionCount"], 1);
}

#[test]
fn pods_that_are_about_to_go_are_not_counted_on() {
    let strategy = json!({"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
    let deployment = serde_json::from_value(deployment(4, strategy, "two")).expect("a Deployment");
    let set = |replicas: i32, available: i32| -> Arc<ReplicaSet> {
        let set = json!({"spec": {"replicas": replicas}, "status": {"availableReplicas": available}});
        Arc::new(serde_json::from_value(set).expect("a ReplicaSet"))
    };
    let sets = sets::Sets { new: Some(set(1, 0)), old: vec![set(4, 10)] };
    assert_eq!(amounts::shrink_old(&deployment, &set(1, 0), &sets), [(set(4, 10), 3)]);
}
