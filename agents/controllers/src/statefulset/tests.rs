use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::*;

struct Play {
    set: Value,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    log: Vec<String>,
}

fn play(replicas: i32, policy: &str, strategy: Value) -> Play {
    let set = json!({
        "metadata": {"name": "db", "namespace": "ns", "uid": "db", "generation": 1},
        "spec": {
            "replicas": replicas, "podManagementPolicy": policy, "updateStrategy": strategy,
            "serviceName": "db", "selector": {"matchLabels": {"app": "a"}},
            "template": {
                "metadata": {"labels": {"app": "a"}},
                "spec": {"containers": [{"name": "c", "image": "one"}]},
            },
        },
    });
    Play { set, pods: Vec::new(), revisions: Vec::new(), claims: BTreeMap::new(), log: Vec::new() }
}

impl Play {
    /// Plays until nothing is left to do; the answer is what happened to pods.
    fn settle(&mut self) -> Vec<String> {
        for _ in 0..60 {
            let set: StatefulSet = serde_json::from_value(self.set.clone()).expect("a StatefulSet");
            let planned = plan(&View {
                set: &set,
                pods: self.pods.clone(),
                claims: self.claims.clone(),
                revisions: self.revisions.clone(),
                collisions: None,
                now: Timestamp::UNIX_EPOCH,
            });
            if planned.actions.is_empty() {
                return std::mem::take(&mut self.log);
            }
            planned.actions.into_iter().for_each(|action| self.apply(action));
        }
        panic!("does not settle: {:?}", self.log);
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::CreateNew { at, object } if at.plural == "controllerrevisions" => {
                self.revisions.push(Arc::new(serde_json::from_value(object).expect("a revision")));
            }
            Action::CreateNew { mut object, .. } => {
                let name = object["metadata"]["name"].as_str().expect("a name").to_owned();
                let image = object["spec"]["containers"][0]["image"].as_str().expect("an image");
                self.log.push(format!("+{name} {image}"));
                object["metadata"]["uid"] = json!(format!("uid of {name}"));
                object["status"] =
                    json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
                self.pods.push(Arc::new(serde_json::from_value(object).expect("a Pod")));
            }
            Action::Delete { at, .. } => {
                self.log.push(format!("-{}", at.name));
                self.pods.retain(|pod| pod.metadata.name.as_deref() != Some(&at.name));
            }
            Action::Create { object, .. } => {
                let name = object["metadata"]["name"].as_str().expect("a name").to_owned();
                let claim = serde_json::from_value(object).expect("a claim");
                self.claims.insert(name, Arc::new(claim));
            }
            Action::Patch { at, patch, .. } if at.plural == "controllerrevisions" => {
                let named =
                    self.revisions.iter_mut().find(|one| one.metadata.name.as_ref() == Some(&at.name));
                Arc::make_mut(named.expect("it is there")).metadata.owner_references =
                    serde_json::from_value(patch["metadata"]["ownerReferences"].clone()).expect("owners");
            }
            Action::Patch { at, patch, .. } => {
                let mut claim = json!(self.claims[&at.name]);
                claim["metadata"]["ownerReferences"] = patch["metadata"]["ownerReferences"].clone();
                self.claims.insert(at.name, Arc::new(serde_json::from_value(claim).expect("a claim")));
            }
            Action::Update { object, .. } => self.set["status"] = object["status"].clone(),
            other => panic!("not expected: {other:?}"),
        }
    }
}

#[test]
fn pods_come_in_order_and_go_in_reverse() {
    let mut play = play(3, "OrderedReady", Value::Null);
    assert_eq!(play.settle(), ["+db-0 one", "+db-1 one", "+db-2 one"]);
    assert_eq!(play.set["status"]["readyReplicas"], 3);
    play.set["spec"]["replicas"] = json!(1);
    assert_eq!(play.settle(), ["-db-2", "-db-1"]);
}

#[test]
fn what_is_broken_goes_once_all_below_it_works() {
    let mut play = play(3, "OrderedReady", Value::Null);
    play.settle();
    let set_ready = |play: &mut Play, index: usize, ready: &str| {
        let mut pod = json!(play.pods[index]);
        pod["status"]["conditions"][0]["status"] = json!(ready);
        play.pods[index] = Arc::new(serde_json::from_value(pod).expect("a Pod"));
    };
    set_ready(&mut play, 1, "False");
    set_ready(&mut play, 2, "False");
    play.set["spec"]["replicas"] = json!(1);
    assert_eq!(play.settle(), [] as [String; 0]);
    set_ready(&mut play, 2, "True");
    assert_eq!(play.settle(), ["-db-2", "-db-1"]);
}

#[test]
fn a_pod_names_its_revision_and_one_with_the_hash_alone_stays() {
    let mut play = play(2, "OrderedReady", Value::Null);
    play.settle();
    let labels = play.pods[0].metadata.labels.clone().unwrap_or_default();
    assert_eq!(json!(labels[REVISION_HASH]), play.set["status"]["updateRevision"]);
    for pod in &mut play.pods {
        let labels = Arc::make_mut(pod).metadata.labels.get_or_insert_default();
        labels.insert(REVISION_HASH.to_owned(), hash_of(&play.revisions[0]));
    }
    assert_eq!(play.settle(), [] as [String; 0]);
    assert_eq!(play.set["status"]["updatedReplicas"], 2);
}

fn owners(play: &Play) -> Vec<(&str, Vec<&str>)> {
    play.claims
        .iter()
        .map(|(name, claim)| {
            let owners = claim.metadata.owner_references.iter().flatten();
            (name.as_str(), owners.map(|owner| owner.uid.as_str()).collect())
        })
        .collect()
}

#[test]
fn claims_go_with_whom_the_policy_says() {
    let check = |when_deleted: &str, when_scaled: &str, whole: &[&str], surplus: &[&str]| {
        let mut play = play(2, "OrderedReady", Value::Null);
        play.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
        play.set["spec"]["persistentVolumeClaimRetentionPolicy"] =
            json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
        play.settle();
        assert_eq!(owners(&play), [("data-db-0", whole.to_vec()), ("data-db-1", whole.to_vec())]);
        play.set["spec"]["replicas"] = json!(1);
        assert_eq!(play.settle(), ["-db-1"]);
        assert_eq!(owners(&play), [("data-db-0", whole.to_vec()), ("data-db-1", surplus.to_vec())]);
    };
    check("Retain", "Retain", &[], &[]);
    check("Delete", "Retain", &["db"], &["db"]);
    check("Retain", "Delete", &[], &["uid of db-1"]);
    check("Delete", "Delete", &["db"], &["uid of db-1"]);
}

fn check_update(strategy: Value, expected: &[&str], complete: bool) {
    let mut play = play(2, "OrderedReady", strategy);
    play.settle();
    play.set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("two");
    assert_eq!(play.settle(), expected);
    let status = &play.set["status"];
    assert_eq!(status["currentRevision"] == status["updateRevision"], complete);
}

#[test]
fn a_new_template_replaces_pods_from_the_highest() {
    check_update(Value::Null, &["-db-1", "+db-1 two", "-db-0", "+db-0 two"], true);
    let partition = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}});
    check_update(partition, &["-db-1", "+db-1 two"], false);
    check_update(json!({"type": "OnDelete"}), &[], false);
    let two = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
    check_update(two, &["-db-1", "-db-0", "+db-0 two", "+db-1 two"], true);
}

#[test]
fn a_pod_that_waits_for_a_claim_that_is_gone_gets_another() {
    let mut play = play(2, "OrderedReady", Value::Null);
    play.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    play.settle();
    play.claims.clear();
    assert_eq!(play.settle(), [] as [String; 0]);
    assert!(play.claims.is_empty(), "what runs has its volume");
    let mut pending = play.pods[1].as_ref().clone();
    pending.status.get_or_insert_default().phase = Some("Pending".to_owned());
    play.pods[1] = Arc::new(pending);
    play.settle();
    assert_eq!(play.claims.keys().collect::<Vec<_>>(), ["data-db-1"]);
}

#[test]
fn no_pod_begins_with_a_claim_that_leaves() {
    let mut play = play(2, "OrderedReady", Value::Null);
    play.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    play.set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    play.settle();
    play.set["spec"]["replicas"] = json!(1);
    assert_eq!(play.settle(), ["-db-1"]);
    // The claim is still there, and goes with the pod that is gone.
    play.set["spec"]["replicas"] = json!(2);
    assert_eq!(play.settle(), [] as [String; 0]);
    play.claims.remove("data-db-1");
    assert_eq!(play.settle(), ["+db-1 one"]);

    let mut leaving = play.claims["data-db-0"].as_ref().clone();
    leaving.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    play.claims.insert("data-db-0".to_owned(), Arc::new(leaving));
    play.pods.retain(|pod| pod.metadata.name.as_deref() != Some("db-0"));
    assert_eq!(play.settle(), [] as [String; 0]);
    play.claims.remove("data-db-0");
    assert_eq!(play.settle(), ["+db-0 one"]);
}

#[test]
fn what_is_orphaned_is_left_alone_and_adopted_by_the_next_set() {
    let mut play = play(1, "OrderedReady", Value::Null);
    play.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    play.set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    play.settle();
    play.set["metadata"]["deletionTimestamp"] = json!(Timestamp::UNIX_EPOCH);
    play.claims.values_mut().for_each(|claim| Arc::make_mut(claim).metadata.owner_references = None);
    play.settle();
    assert_eq!(owners(&play), [("data-db-0", Vec::new())]);
    Arc::make_mut(&mut play.revisions[0]).metadata.owner_references = None;
    play.settle();
    play.set["metadata"]["deletionTimestamp"] = Value::Null;
    assert_eq!((play.settle().len(), play.revisions.len()), (0, 1));
}

#[test]
fn a_broken_pod_does_not_hold_up_the_template_that_mends_it() {
    let mut play = play(2, "Parallel", json!({"rollingUpdate": {"maxUnavailable": 1}}));
    play.settle();
    Arc::make_mut(&mut play.pods[0]).status = None;
    play.set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("two");
    assert_eq!(play.settle(), ["-db-0", "+db-0 two", "-db-1", "+db-1 two"]);
}
