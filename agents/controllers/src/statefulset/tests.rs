//! Tests of the StatefulSet controller.

use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::*;

struct Cluster {
    set: Value,
    pods: Vec<Arc<Pod>>,
    revisions: Vec<Arc<ControllerRevision>>,
    claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    log: Vec<String>,
}

fn cluster(replicas: i32, policy: &str, strategy: Value) -> Cluster {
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
    Cluster { set, pods: Vec::new(), revisions: Vec::new(), claims: BTreeMap::new(), log: Vec::new() }
}

impl Cluster {
    fn plan(&self) -> Plan {
        let set: StatefulSet = serde_json::from_value(self.set.clone()).expect("valid StatefulSet");
        plan(&View {
            set: &set,
            pods: self.pods.clone(),
            claims: self.claims.clone(),
            revisions: self.revisions.clone(),
            collisions: None,
            now: Timestamp::UNIX_EPOCH,
        })
    }

    /// Applies plans until there are no more actions, and returns the pod creations and deletions.
    fn converge(&mut self) -> Vec<String> {
        for _ in 0..60 {
            let planned = self.plan();
            if planned.actions.is_empty() {
                return std::mem::take(&mut self.log);
            }
            planned.actions.into_iter().for_each(|action| self.apply(action));
        }
        panic!("did not converge: {:?}", self.log);
    }

    fn apply(&mut self, action: Action) {
        match action {
            Action::Batch(all) => all.into_iter().for_each(|action| self.apply(action)),
            Action::CreateNew { target, object } if target.plural == "controllerrevisions" => {
                self.revisions.push(Arc::new(serde_json::from_value(object).expect("valid revision")));
            }
            Action::CreateNew { mut object, .. } => {
                let name = object["metadata"]["name"].as_str().expect("valid name").to_owned();
                let image = object["spec"]["containers"][0]["image"].as_str().expect("valid image");
                self.log.push(format!("+{name} {image}"));
                object["metadata"]["uid"] = json!(format!("uid of {name}"));
                object["status"] =
                    json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
                self.pods.push(Arc::new(serde_json::from_value(object).expect("valid Pod")));
            }
            Action::Delete { target, .. } => {
                self.log.push(format!("-{}", target.name));
                self.pods.retain(|pod| pod.metadata.name.as_deref() != Some(&target.name));
            }
            Action::Create { object, .. } => {
                let name = object["metadata"]["name"].as_str().expect("valid name").to_owned();
                let claim = serde_json::from_value(object).expect("valid claim");
                self.claims.insert(name, Arc::new(claim));
            }
            Action::Patch { target, patch, .. } if target.plural == "controllerrevisions" => {
                let named =
                    self.revisions.iter_mut().find(|one| one.metadata.name.as_ref() == Some(&target.name));
                Arc::make_mut(named.expect("revision exists")).metadata.owner_references =
                    serde_json::from_value(patch["metadata"]["ownerReferences"].clone())
                        .expect("valid owners");
            }
            Action::Patch { target, patch, .. } => {
                let mut claim = json!(self.claims[&target.name]);
                claim["metadata"]["ownerReferences"] = patch["metadata"]["ownerReferences"].clone();
                self.claims
                    .insert(target.name, Arc::new(serde_json::from_value(claim).expect("valid claim")));
            }
            Action::Update { object, .. } => self.set["status"] = object["status"].clone(),
            Action::VerifyUnchanged { .. } => {}
            other => panic!("unexpected action: {other:?}"),
        }
    }
}

#[test]
fn pods_are_created_in_order_and_deleted_in_reverse() {
    let mut cluster = cluster(3, "OrderedReady", Value::Null);
    assert_eq!(cluster.converge(), ["+db-0 one", "+db-1 one", "+db-2 one"]);
    assert_eq!(cluster.set["status"]["readyReplicas"], 3);
    cluster.set["spec"]["replicas"] = json!(1);
    assert_eq!(cluster.converge(), ["-db-2", "-db-1"]);
}

#[test]
fn unhealthy_condemned_pod_waits_for_lower_ordinals() {
    let mut cluster = cluster(3, "OrderedReady", Value::Null);
    cluster.converge();
    let set_ready = |cluster: &mut Cluster, index: usize, ready: &str| {
        let mut pod = json!(cluster.pods[index]);
        pod["status"]["conditions"][0]["status"] = json!(ready);
        cluster.pods[index] = Arc::new(serde_json::from_value(pod).expect("valid Pod"));
    };
    set_ready(&mut cluster, 1, "False");
    set_ready(&mut cluster, 2, "False");
    cluster.set["spec"]["replicas"] = json!(1);
    assert_eq!(cluster.converge(), [] as [String; 0]);
    set_ready(&mut cluster, 2, "True");
    assert_eq!(cluster.converge(), ["-db-2", "-db-1"]);
}

#[test]
fn revision_label_is_the_name_of_the_revision() {
    let mut cluster = cluster(2, "OrderedReady", Value::Null);
    cluster.converge();
    let labels = cluster.pods[0].metadata.labels.clone().unwrap_or_default();
    assert_eq!(json!(labels[REVISION_HASH]), cluster.set["status"]["updateRevision"]);
    assert_eq!(cluster.set["status"]["updatedReplicas"], 2);
}

fn owners(cluster: &Cluster) -> Vec<(&str, Vec<&str>)> {
    cluster
        .claims
        .iter()
        .map(|(name, claim)| {
            let owners = claim.metadata.owner_references.iter().flatten();
            (name.as_str(), owners.map(|owner| owner.uid.as_str()).collect())
        })
        .collect()
}

#[test]
fn claim_owners_follow_the_retention_policy() {
    let check = |when_deleted: &str, when_scaled: &str, whole: &[&str], surplus: &[&str]| {
        let mut cluster = cluster(2, "OrderedReady", Value::Null);
        cluster.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
        cluster.set["spec"]["persistentVolumeClaimRetentionPolicy"] =
            json!({"whenDeleted": when_deleted, "whenScaled": when_scaled});
        cluster.converge();
        assert_eq!(owners(&cluster), [("data-db-0", whole.to_vec()), ("data-db-1", whole.to_vec())]);
        cluster.set["spec"]["replicas"] = json!(1);
        assert_eq!(cluster.converge(), ["-db-1"]);
        assert_eq!(owners(&cluster), [("data-db-0", whole.to_vec()), ("data-db-1", surplus.to_vec())]);
    };
    check("Retain", "Retain", &[], &[]);
    check("Delete", "Retain", &["db"], &["db"]);
    check("Retain", "Delete", &[], &["uid of db-1"]);
    check("Delete", "Delete", &["db"], &["uid of db-1"]);
}

#[test]
fn claim_with_another_controller_does_not_block_scaling() {
    let mut cluster = cluster(2, "OrderedReady", Value::Null);
    cluster.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    cluster.set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    cluster.converge();
    let mut claim = json!(cluster.claims["data-db-1"]);
    claim["metadata"]["ownerReferences"] = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "other", "uid": "other", "controller": true}]);
    cluster
        .claims
        .insert("data-db-1".to_owned(), Arc::new(serde_json::from_value(claim).expect("valid claim")));
    cluster.set["spec"]["replicas"] = json!(1);
    let actions = cluster.plan().actions;
    assert!(
        matches!(actions.last(), Some(Action::Delete { target, .. }) if target.name == "db-1"),
        "{actions:?}"
    );
    assert!(format!("{actions:?}").contains("ConflictingController"));
}

fn check_update(strategy: Value, expected: &[&str], complete: bool) {
    let mut cluster = cluster(2, "OrderedReady", strategy);
    cluster.converge();
    cluster.set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("two");
    assert_eq!(cluster.converge(), expected);
    let status = &cluster.set["status"];
    assert_eq!(status["currentRevision"] == status["updateRevision"], complete);
}

#[test]
fn rolling_update_starts_at_the_highest_ordinal() {
    check_update(Value::Null, &["-db-1", "+db-1 two", "-db-0", "+db-0 two"], true);
    let partition = json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 1}});
    check_update(partition, &["-db-1", "+db-1 two"], false);
    check_update(json!({"type": "OnDelete"}), &[], false);
    let two = json!({"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 2}});
    check_update(two, &["-db-1", "-db-0", "+db-0 two", "+db-1 two"], true);
}

#[test]
fn deleted_claim_is_recreated_for_a_pending_pod() {
    let mut cluster = cluster(2, "OrderedReady", Value::Null);
    cluster.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    cluster.converge();
    cluster.claims.clear();
    assert_eq!(cluster.converge(), [] as [String; 0]);
    assert!(cluster.claims.is_empty(), "claims must not be recreated for running pods");
    let mut pending = cluster.pods[1].as_ref().clone();
    pending.status.get_or_insert_default().phase = Some("Pending".to_owned());
    cluster.pods[1] = Arc::new(pending);
    cluster.converge();
    assert_eq!(cluster.claims.keys().collect::<Vec<_>>(), ["data-db-1"]);
}

#[test]
fn pod_creation_waits_for_terminating_claim() {
    let mut cluster = cluster(2, "OrderedReady", Value::Null);
    cluster.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    cluster.set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    cluster.converge();
    cluster.set["spec"]["replicas"] = json!(1);
    assert_eq!(cluster.converge(), ["-db-1"]);
    // The claim still exists but is owned by the deleted pod.
    cluster.set["spec"]["replicas"] = json!(2);
    assert_eq!(cluster.converge(), [] as [String; 0]);
    cluster.claims.remove("data-db-1");
    assert_eq!(cluster.converge(), ["+db-1 one"]);

    let mut terminating = cluster.claims["data-db-0"].as_ref().clone();
    terminating.metadata.deletion_timestamp = Some(Time(Timestamp::UNIX_EPOCH));
    cluster.claims.insert("data-db-0".to_owned(), Arc::new(terminating));
    cluster.pods.retain(|pod| pod.metadata.name.as_deref() != Some("db-0"));
    assert_eq!(cluster.converge(), [] as [String; 0]);
    cluster.claims.remove("data-db-0");
    assert_eq!(cluster.converge(), ["+db-0 one"]);
}

#[test]
fn terminating_set_does_not_readopt_orphans() {
    let mut cluster = cluster(1, "OrderedReady", Value::Null);
    cluster.set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}, "spec": {}}]);
    cluster.set["spec"]["persistentVolumeClaimRetentionPolicy"] = json!({"whenDeleted": "Delete"});
    cluster.converge();
    cluster.set["metadata"]["deletionTimestamp"] = json!(Timestamp::UNIX_EPOCH);
    cluster.claims.values_mut().for_each(|claim| Arc::make_mut(claim).metadata.owner_references = None);
    cluster.converge();
    assert_eq!(owners(&cluster), [("data-db-0", Vec::new())]);
    Arc::make_mut(&mut cluster.revisions[0]).metadata.owner_references = None;
    cluster.converge();
    cluster.set["metadata"]["deletionTimestamp"] = Value::Null;
    assert_eq!((cluster.converge().len(), cluster.revisions.len()), (0, 1));
}

#[test]
fn unhealthy_pod_does_not_block_an_update() {
    let mut cluster = cluster(2, "Parallel", json!({"rollingUpdate": {"maxUnavailable": 1}}));
    cluster.converge();
    Arc::make_mut(&mut cluster.pods[0]).status = None;
    cluster.set["spec"]["template"]["spec"]["containers"][0]["image"] = json!("two");
    assert_eq!(cluster.converge(), ["-db-0", "+db-0 two", "-db-1", "+db-1 two"]);
}

#[test]
fn largest_set_is_created_in_bursts() {
    let mut cluster = cluster(0, "Parallel", json!({"rollingUpdate": {"maxUnavailable": "100%"}}));
    cluster.converge();
    cluster.set["spec"]["replicas"] = json!(i32::MAX);
    let sync = |cluster: &mut Cluster| {
        cluster.plan().actions.into_iter().for_each(|action| cluster.apply(action));
        cluster.pods.len()
    };
    assert!(matches!(cluster.plan().actions.last(), Some(Action::Batch(_))), "creation starts slowly");
    assert_eq!([sync(&mut cluster), sync(&mut cluster)], [pod::BURST_REPLICAS, 2 * pod::BURST_REPLICAS]);
    cluster.pods.clear();
    cluster.set["spec"]["ordinals"] = json!({"start": i32::MAX - 2});
    assert_eq!(sync(&mut cluster), 2);
}

#[test]
fn claims_that_exceed_a_burst_precede_their_pod() {
    let mut cluster = cluster(0, "Parallel", Value::Null);
    cluster.converge();
    let templates = (0..=pod::BURST_REPLICAS).map(|n| json!({"metadata": {"name": format!("v{n}")}}));
    cluster.set["spec"]["volumeClaimTemplates"] = templates.collect();
    cluster.set["spec"]["replicas"] = json!(1);
    let planned = cluster.plan();
    assert!(planned.requeue_after.is_some());
    planned.actions.into_iter().for_each(|action| cluster.apply(action));
    assert_eq!((cluster.claims.len(), cluster.pods.len()), (pod::BURST_REPLICAS, 0));
    assert_eq!(cluster.converge(), ["+db-0 one"]);
}
