//! Plans for sequences of changes.

use apimachinery::selector::LabelSelector;
use serde_json::json;

use super::super::change::Change;
use super::super::replay::Replay;
use super::super::scope::{Authors, Pattern, Scope};
use super::super::volumes::Volumes;
use super::*;

const CONTROLLER: &str = "system:kube-controller-manager";
const ABSENT: &Value = &Value::Null;

fn core(kind: &str, name: &str, spec: Value) -> Value {
    let namespace = if kind == "Namespace" { "" } else { "shop" };
    json!({"apiVersion": "v1", "kind": kind, "metadata": {"namespace": namespace, "name": name, "uid": name}, "spec": spec})
}

/// Plans the undo of what ann did. A change is a user, and the object before and after.
fn undo_ann(changes: &[(&str, &Value, &Value)], volumes: &Volumes) -> Plan {
    let scope = Scope {
        patterns: vec![Pattern::default()],
        labels: LabelSelector::everything(),
        authors: Authors::Named { user: Some("ann".to_owned()), field_manager: None },
        until: u64::MAX,
        caller: "admin".to_owned(),
        is_forced: false,
    };
    let mut replay = Replay::new(&scope);
    for (revision, (user, before, after)) in (1_u64..).zip(changes) {
        let either = if after.is_null() { before } else { after };
        replay.apply(Change::parse(&json!({
            "revision": revision.to_string(), "user": user, "before": before, "after": after,
            "apiVersion": "v1", "kind": either["kind"], "resource": object::kind(either).to_lowercase() + "s",
            "namespace": object::namespace(either), "name": object::name(either),
        })));
    }
    plan(&replay.finish(), &Facts { volumes: volumes.clone(), ..Facts::default() })
}

fn lines(steps: &[Step]) -> Vec<String> {
    steps.iter().map(|step| format!("{:?} {}", step.action, step.target.name)).collect()
}

#[test]
fn change_of_a_component_is_kept_and_that_of_a_user_is_a_conflict() {
    let web =
        |image: &str, replicas: u32| core("Thing", "web", json!({"image": image, "replicas": replicas}));
    let (good, bad, scaled) = (web("good", 1), web("bad", 1), web("bad", 5));
    let plan = undo_ann(&[("ann", &good, &bad), (CONTROLLER, &bad, &scaled)], &Volumes::new());
    assert_eq!(plan.steps[0].old, web("good", 5));
    let plan = undo_ann(&[("ann", &good, &bad), ("bob", &bad, &scaled)], &Volumes::new());
    assert_eq!((plan.steps.len(), plan.skipped.len()), (0, 1));

    let mut observed = bad.clone();
    observed["status"] = json!({"ready": true});
    let plan = undo_ann(&[("ann", &good, &bad), ("operator", &bad, &observed)], &Volumes::new());
    assert_eq!(lines(&plan.steps), ["Revert web"]);
}

#[test]
fn contents_do_not_return_to_the_namespace_of_someone_else() {
    let (namespace, secret) = (core("Namespace", "shop", json!({})), core("Secret", "key", Value::Null));
    let changes = [("ann", &namespace, ABSENT), (CONTROLLER, &secret, ABSENT), ("bob", ABSENT, &namespace)];
    assert_eq!(lines(&undo_ann(&changes[..2], &Volumes::new()).steps), ["Create shop", "Create key"]);
    let plan = undo_ann(&changes, &Volumes::new());
    assert!(plan.steps.is_empty());
    assert_eq!(lines(&plan.skipped), ["Create key"]);
}

#[test]
fn contents_of_a_terminating_namespace_wait_for_it_without_further_advice() {
    let (namespace, secret) = (core("Namespace", "shop", json!({})), core("Secret", "key", Value::Null));
    let mut terminating = namespace.clone();
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    let plan = undo_ann(&[("ann", &namespace, &terminating), (CONTROLLER, &secret, ABSENT)], &Volumes::new());
    let reasons: BTreeSet<String> =
        plan.skipped.iter().flat_map(|step| &step.skip).map(Skip::to_string).collect();
    let expected = [
        "it can return only with namespaces/shop, which is skipped too",
        "it is still being deleted; run the command again when it is gone",
    ];
    assert_eq!(Vec::from_iter(reasons), expected);
    assert!(plan.steps.is_empty() && plan.skipped.iter().all(Step::is_blocked));
}

#[test]
fn new_namespace_stays_if_it_has_data_or_the_objects_of_others() {
    let (namespace, secret) = (core("Namespace", "shop", json!({})), core("Secret", "key", Value::Null));
    let claim = core("PersistentVolumeClaim", "data", json!({"volumeName": "disk"}));
    let with =
        |user, object| undo_ann(&[("ann", ABSENT, &namespace), (user, ABSENT, object)], &Volumes::new());
    assert_eq!(lines(&with("ann", &secret).steps), ["Delete key", "Delete shop"]);
    assert_eq!(lines(&with("bob", &secret).skipped), ["Delete shop"]);
    assert_eq!(lines(&with("ann", &claim).skipped), ["Delete shop", "Delete data"]);
}

#[test]
fn new_owner_stays_if_it_has_adopted_something() {
    let owned_by = |object: &Value, uid: &str| {
        let mut object = object.clone();
        object["metadata"]["ownerReferences"] = json!([{"kind": "Thing", "uid": uid, "controller": true}]);
        object
    };
    let database = core("Thing", "database", json!({}));
    let set = owned_by(&core("Thing", "set", json!({})), "database");
    for kind in ["PersistentVolumeClaim", "Secret"] {
        let older = core(kind, "older", json!({}));
        let adopted = owned_by(&older, "set");
        let changes =
            [("ann", ABSENT, &database), ("operator", ABSENT, &set), (CONTROLLER, &older, &adopted)];
        assert_eq!(lines(&undo_ann(&changes[..2], &Volumes::new()).steps), ["Delete database"]);
        assert_eq!(lines(&undo_ann(&changes, &Volumes::new()).skipped), ["Delete database"]);
    }
}

#[test]
fn revert_may_retain_data_but_not_release_it() {
    let volume =
        |policy: &str| core("PersistentVolume", "a", json!({"persistentVolumeReclaimPolicy": policy}));
    let policy = json!({"whenScaled": "Delete"});
    let set = |replicas: u32| {
        core("Set", "a", json!({"replicas": replicas, "persistentVolumeClaimRetentionPolicy": policy}))
    };
    for (less, more) in [(volume("Delete"), volume("Retain")), (set(1), set(2))] {
        assert_eq!(lines(&undo_ann(&[("ann", &more, &less)], &Volumes::new()).steps), ["Revert a"]);
        assert_eq!(lines(&undo_ann(&[("ann", &less, &more)], &Volumes::new()).skipped), ["Revert a"]);
    }
}

#[test]
fn claim_gets_only_the_volume_that_was_bound_to_it() {
    let claim = core("PersistentVolumeClaim", "data", json!({"volumeName": "disk"}));
    let released_by = |uid: &str| {
        let reference = json!({"namespace": "shop", "name": "data", "uid": uid});
        core(
            "PersistentVolume",
            "disk",
            json!({"persistentVolumeReclaimPolicy": "Retain", "claimRef": reference}),
        )
    };
    for (volume, is_rebound, note) in [
        (released_by("data"), true, "retained volume disk"),
        (released_by("stranger"), false, "given to another claim"),
        (Value::Null, false, "disk has been deleted"),
    ] {
        let plan = undo_ann(&[("ann", &claim, ABSENT)], &Volumes::from([("disk".to_owned(), volume)]));
        let step = &plan.steps[0];
        assert_eq!(step.volume.is_some(), is_rebound);
        assert_eq!(volumes::name(&step.old) == "disk", is_rebound);
        assert_eq!(step.loss.is_none(), is_rebound);
        assert!(step.loss.iter().chain(&step.notes).any(|text| text.contains(note)), "{note}");
    }
}

#[test]
fn deleted_volume_is_judged_by_its_last_policy() {
    let volume = |policy: &str| {
        let mut volume = core("PersistentVolume", "disk", json!({"persistentVolumeReclaimPolicy": policy}));
        object::set_annotation(&mut volume, "pv.kubernetes.io/provisioned-by", "driver");
        volume
    };
    let (retained, deleted) = (volume("Retain"), volume("Delete"));
    let plan = undo_ann(&[("ann", &retained, &deleted), ("ann", &deleted, ABSENT)], &Volumes::new());
    assert_eq!((plan.steps.len(), plan.losses().count()), (0, 1));
    let plan = undo_ann(&[("ann", &deleted, &retained), ("ann", &retained, ABSENT)], &Volumes::new());
    assert_eq!((&plan.steps[0].old, plan.losses().count()), (&retained, 0));
}

#[test]
fn snapshot_is_neither_taken_again_nor_deleted() {
    let mut snapshot =
        core("VolumeSnapshot", "daily", json!({"source": {"persistentVolumeClaimName": "data"}}));
    snapshot["apiVersion"] = "snapshot.storage.k8s.io/v1".into();
    let plan = undo_ann(&[("ann", &snapshot, ABSENT)], &Volumes::new());
    assert_eq!((plan.steps.len(), plan.losses().count()), (0, 1));
    assert_eq!(lines(&undo_ann(&[("ann", ABSENT, &snapshot)], &Volumes::new()).skipped), ["Delete daily"]);
}

#[test]
fn generated_secret_returns_with_its_latest_password_unless_it_was_temporary() {
    let secret = |password: &str| {
        let mut secret = core("Secret", "key", Value::Null);
        secret["data"] = json!({"password": password});
        secret["metadata"]["ownerReferences"] =
            json!([{"kind": "Thing", "uid": "database", "controller": true}]);
        secret
    };
    let (first, second) = (secret("first"), secret("second"));
    let plan = undo_ann(&[("operator", &first, &second), ("ann", &second, ABSENT)], &Volumes::new());
    assert_eq!(plan.steps[0].old, second);
    assert!(undo_ann(&[("ann", ABSENT, &first), ("ann", &first, ABSENT)], &Volumes::new()).steps.is_empty());
}

const OPERATOR: &str = "system:serviceaccount:shop:operator";

/// Returns a custom resource with a finalizer, before and after the request to delete it.
fn finalized_database() -> (Value, Value) {
    let mut database = core("Database", "orders", json!({}));
    database["apiVersion"] = "example.com/v1".into();
    database["metadata"]["finalizers"] = json!(["example.com/clean-up"]);
    let mut terminating = database.clone();
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    (database, terminating)
}

fn labeled(kind: &str, name: &str, database: &str) -> Value {
    let mut object = core(kind, name, json!({"volumeName": "disk"}));
    object["metadata"]["labels"] = json!({"database": database});
    object
}

#[test]
fn data_that_an_operator_deletes_without_owner_references_returns_first() {
    let (database, terminating) = finalized_database();
    let changes = [
        ("ann", &database, &terminating),
        (OPERATOR, &labeled("PersistentVolumeClaim", "data", "orders"), ABSENT),
        (OPERATOR, &core("Secret", "root.orders", Value::Null), ABSENT),
        (OPERATOR, &labeled("Secret", "preorders", "ledger"), ABSENT),
        (OPERATOR, &terminating, ABSENT),
        (OPERATOR, &labeled("Secret", "late", "orders"), ABSENT),
        (OPERATOR, &labeled("Secret", "orders-2", "orders-2"), ABSENT),
        ("bob", &labeled("Secret", "revoked", "orders"), ABSENT),
    ];
    let plan = undo_ann(&changes, &Volumes::from([("disk".to_owned(), Value::Null)]));
    assert_eq!(lines(&plan.steps), ["Create data", "Create late", "Create root.orders", "Create orders"]);
    assert_eq!(plan.losses().count(), 1);

    let without_access = undo_ann(&changes, &Volumes::new());
    assert_eq!(lines(&without_access.skipped), ["Create orders", "Create data"]);
}

#[test]
fn new_custom_resource_stays_if_its_finalizer_may_delete_a_claim() {
    let (database, _) = finalized_database();
    for (label, skipped) in [("orders", 1), ("ledger", 0)] {
        let claim = labeled("PersistentVolumeClaim", "data", label);
        let plan = undo_ann(&[("ann", ABSENT, &database), (OPERATOR, ABSENT, &claim)], &Volumes::new());
        assert_eq!(plan.skipped.len(), skipped, "{label}");
    }
}
