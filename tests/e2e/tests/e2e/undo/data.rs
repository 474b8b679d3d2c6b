//! An undo saves the data that it can, and reports the rest. The cluster has no workers, so a claim counts as having its
//! data when it is bound to its old volume. Each volume has the name of its scenario's namespace.

use anyhow::{Result, ensure};
use e2e::eventually;
use serde_json::{Value, json};

use super::{DEFINITION, Shop};
use crate::fixtures::TIMEOUT;

const INCOMPLETE: i32 = 1;
const DATA_MISSING: i32 = 3;
/// A pod on a node that never answers. It keeps its claim in use until it is deleted by force.
const POD: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: user}, spec: {nodeName: absent, containers: [{name: main, image: absent.invalid/a}],
  volumes: [{name: data, persistentVolumeClaim: {claimName: data}}]}}
";

impl Shop {
    /// Applies an object, and returns the owner references for its dependents.
    fn add(&self, object: &Value) -> Result<Value> {
        let arguments = ["apply", "--server-side", "-o=jsonpath={.metadata.uid}", "-f", "-"];
        let uid = self.kubectl.run_with_input(&arguments, &object.to_string())?.ok()?;
        Ok(json!([{
            "apiVersion": object["apiVersion"], "kind": object["kind"], "name": object["metadata"]["name"],
            "uid": uid, "controller": true,
        }]))
    }

    fn add_volume(&self, policy: &str) -> Result<()> {
        self.add(&json!({
            "apiVersion": "v1", "kind": "PersistentVolume",
            "metadata": {"name": self.name, "annotations": {"pv.kubernetes.io/provisioned-by": "undo.example/absent"}},
            "spec": {
                "storageClassName": self.name, "capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"],
                "persistentVolumeReclaimPolicy": policy, "hostPath": {"path": "/absent"},
            },
        }))?;
        Ok(())
    }

    fn claim(&self, name: &str, owners: &Value) -> Value {
        json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "ownerReferences": owners},
            "spec": {"storageClassName": self.name, "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
        })
    }

    fn add_claim(&self, name: &str, owners: &Value) -> Result<()> {
        self.add(&self.claim(name, owners))?;
        self.expect_bound(name)
    }

    /// Creates `database/main`, which owns `secret/password`, and through `database/shard` also `pvc/data`.
    fn add_database(&self, policy: &str) -> Result<()> {
        self.helm(&DEFINITION.replace("widget", "database").replace("Widget", "Database"))?;
        let database = |name: &str, owners: &Value| json!({"apiVersion": "undo.example/v1", "kind": "Database", "metadata": {"name": name, "ownerReferences": owners}});
        let main = eventually("the kind is served", TIMEOUT, || self.add(&database("main", &json!([]))))?;
        self.add(&json!({
            "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "password", "ownerReferences": main},
            "data": {"password": "b2xk"},
        }))?;
        self.add_volume(policy)?;
        self.add_claim("data", &self.add(&database("shard", &main))?)
    }

    fn delete_database(&self) -> Result<()> {
        self.kubectl("delete database/main")?;
        self.expect_gone("pvc/data secret/password")
    }

    fn field(&self, object: &str, path: &str) -> Result<String> {
        self.kubectl(&format!("get {object} -o jsonpath={{{path}}}"))
    }

    fn policy(&self) -> Result<String> {
        self.field(&format!("pv/{}", self.name), ".spec.persistentVolumeReclaimPolicy")
    }

    fn expect_bound(&self, claim: &str) -> Result<()> {
        eventually("the claim is bound to the volume", TIMEOUT, || {
            let claim = self.kubectl.json(&["get", "pvc", claim])?;
            ensure!(
                claim["status"]["phase"] == "Bound" && claim["spec"]["volumeName"] == self.name,
                "{claim}"
            );
            Ok(())
        })
    }

    fn expect_gone(&self, objects: &str) -> Result<()> {
        eventually("the objects are gone", TIMEOUT, || {
            let left = self.kubectl(&format!("get {objects} --ignore-not-found -o name"))?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    }

    fn expect_database(&self) -> Result<()> {
        ensure!(self.field("secret/password", ".data.password")? == "b2xk");
        let owner = self.field("secret/password", ".metadata.ownerReferences[0].uid")?;
        ensure!(owner == self.field("database/main", ".metadata.uid")?);
        self.expect_bound("data")
    }

    /// Runs an undo that must exit with `code`, and have `text` in the first line of its preview.
    fn expect_refusal(&self, line: &str, code: i32, text: &str) -> Result<()> {
        let output = self.try_undo(line)?;
        let first = output.out.lines().next().unwrap_or_default();
        ensure!(output.code == code && first.contains(text), "xebec undo {line}: {output:?}");
        Ok(())
    }
}

pub(super) fn claim_in_use() -> Result<()> {
    let shop = Shop::create("undo-in-use")?;
    shop.add_volume("Delete")?;
    shop.add_claim("data", &json!([]))?;
    let revision = shop.revision()?;
    shop.helm(POD)?;
    shop.kubectl("delete pvc/data pv/undo-in-use --wait=false")?;
    shop.expect_refusal("pvc data --dry-run", INCOMPLETE, "Retain")?;
    shop.expect_refusal("pv undo-in-use --dry-run", INCOMPLETE, "Retain")?;
    shop.expect_refusal("pvc data --yes --as ann", INCOMPLETE, "until an administrator has run")?;
    shop.expect_refusal(&format!("pods,pvc --to {revision} --yes --as ann"), INCOMPLETE, "Retain")?;
    ensure!(shop.field("pod/user", ".metadata.deletionTimestamp")?.is_empty());
    ensure!(shop.policy()? == "Delete");
    shop.expect_refusal("pvc data --yes", INCOMPLETE, "Retain")?;
    ensure!(shop.policy()? == "Retain");

    shop.kubectl("delete pod/user --force")?;
    shop.expect_gone("pvc/data pv/undo-in-use")?;
    shop.expect_refusal(
        "pvc data --yes",
        INCOMPLETE,
        "run `xebec undo persistentvolumes/undo-in-use` first",
    )?;
    shop.undo("persistentvolumes/undo-in-use")?;
    shop.undo("pvc data")?;
    shop.expect_bound("data")
}

pub(super) fn deletion_that_has_not_reached_the_claim() -> Result<()> {
    let shop = Shop::create("undo-doomed")?;
    shop.add_database("Delete")?;
    shop.kubectl(r#"patch database/main --type=merge -p {"metadata":{"finalizers":["undo.example/hold"]}}"#)?;
    shop.kubectl("delete database/main --wait=false")?;
    shop.expect_refusal("database main --dry-run", INCOMPLETE, "Retain")?;
    shop.helm(POD)?;
    shop.kubectl(r#"patch database/main --type=merge -p {"metadata":{"finalizers":null}}"#)?;
    let preview = shop.try_undo("database main --dry-run")?;
    ensure!(preview.out.contains("main: it waits for persistentvolumeclaims/data"), "{preview:?}");

    let shop = Shop::create("undo-closing")?;
    shop.add_database("Delete")?;
    shop.helm(POD)?;
    shop.kubectl("delete namespace undo-closing --wait=false")?;
    shop.expect_refusal("namespace undo-closing --yes", INCOMPLETE, "Retain")?;
    shop.kubectl("delete pod/user --force")?;
    shop.expect_gone("namespace/undo-closing")?;
    shop.undo("namespace undo-closing")?;
    shop.expect_database()
}

pub(super) fn owner_with_data() -> Result<()> {
    let shop = Shop::create("undo-owner")?;
    shop.add_database("Retain")?;
    shop.delete_database()?;
    let output = shop.undo("database main")?;
    let (earlier, _) = output.split_once("/main created").unwrap_or_default();
    ensure!(earlier.contains("/data created") && earlier.contains("/password created"), "{output}");
    ensure!(!output.contains("b2xk") && !output.contains("/shard created"), "{output}");
    shop.expect_database()?;
    ensure!(shop.undo("database main")?.contains("unchanged"));

    shop.kubectl("delete secret/password")?;
    shop.undo("secret password")?;
    shop.expect_database()?;

    shop.kubectl("delete database/main")?;
    shop.expect_gone("secret/password")?;
    shop.helm(
        "\n{apiVersion: undo.example/v1, kind: Database, metadata: {name: main}, spec: {other: true}}",
    )?;
    shop.expect_refusal("database main --yes", INCOMPLETE, "no longer the object that owned it")?;
    shop.undo("database main --force")?;
    shop.expect_database()
}

pub(super) fn owner_for_a_tenant() -> Result<()> {
    let shop = Shop::create("undo-tenant")?;
    shop.add_database("Retain")?;
    shop.kubectl("create role databases --verb=* --resource=databases.undo.example")?;
    shop.kubectl("create rolebinding databases --role=databases --user=ann --user=eve")?;
    shop.delete_database()?;
    shop.expect_refusal("database main --yes --as ann", INCOMPLETE, "let an administrator")?;
    shop.expect_gone("database/main pvc/data")?;
    shop.expect_refusal("database main --yes --as eve", DATA_MISSING, "persistentvolumeclaims and secrets")?;
    shop.undo("database main")?;
    shop.expect_database()
}

pub(super) fn volume_that_cannot_return() -> Result<()> {
    let shop = Shop::create("undo-lost")?;
    shop.add_database("Delete")?;
    let revision = shop.revision()?;
    shop.delete_database()?;
    let output = shop.try_undo("database main --dry-run -o json")?;
    let report: Value = serde_json::from_str(&output.out)?;
    ensure!(
        output.code == DATA_MISSING && report["cannotReturn"][0]["object"] == "persistentvolumeclaim/data",
        "{output:?}"
    );

    let free_volume = r#"patch pv/undo-lost --type=merge -p {"spec":{"claimRef":null}}"#;
    shop.kubectl(free_volume)?;
    shop.add_claim("other", &json!([]))?;
    shop.expect_refusal("database main --yes --force", DATA_MISSING, "another claim")?;
    ensure!(shop.field("secret/password", ".data.password")? == "b2xk");
    shop.expect_refusal(
        &format!("pv undo-lost --to {revision} --yes --force"),
        INCOMPLETE,
        "bound it since",
    )?;
    shop.expect_bound("other")?;

    // The volume is free again, but has the other claim's data.
    shop.kubectl("delete pvc/other")?;
    shop.kubectl(free_volume)?;
    shop.expect_refusal("pvc data --yes", DATA_MISSING, "another claim")?;
    shop.expect_gone("pvc/data")
}

pub(super) fn stateful_set_that_deletes_claims() -> Result<()> {
    let shop = Shop::create("undo-stateful")?;
    shop.add_volume("Retain")?;
    shop.add(&json!({
        "apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {
            "selector": {"matchLabels": {"app": "db"}},
            "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "db", "image": "absent.invalid/db"}]}},
            "volumeClaimTemplates": [shop.claim("data", &json!([]))],
            "persistentVolumeClaimRetentionPolicy": {"whenDeleted": "Delete", "whenScaled": "Delete"},
        },
    }))?;
    shop.expect_bound("data-db-0")?;
    for mistake in ["scale statefulset/db --replicas=0", "delete statefulset/db"] {
        shop.kubectl(
            "wait --for=jsonpath={.metadata.ownerReferences[0].kind}=StatefulSet pvc/data-db-0 --timeout=90s",
        )?;
        shop.kubectl(mistake)?;
        shop.expect_gone("pvc/data-db-0")?;
        shop.undo("statefulset db")?;
        shop.expect_bound("data-db-0")?;
    }
    Ok(())
}

pub(super) fn recreated_object() -> Result<()> {
    let shop = Shop::create("undo-recreated")?;
    shop.add_volume("Retain")?;
    shop.add_claim("data", &json!([]))?;
    for selection in ["configmap settings --force", "configmaps"] {
        let revision = shop.revision()?;
        shop.kubectl("delete configmap/settings")?;
        let uid =
            shop.kubectl("create configmap settings --from-literal=mode=new -o jsonpath={.metadata.uid}")?;
        shop.expect_refusal("configmap settings --yes", INCOMPLETE, "another object")?;
        shop.expect_refusal(
            &format!("configmap settings --to {revision} --yes"),
            INCOMPLETE,
            "another object",
        )?;
        ensure!(shop.field("configmap/settings", ".data.mode")? == "new");
        shop.undo(&format!("{selection} --to {revision}"))?;
        ensure!(shop.field("configmap/settings", ".data.mode")? == "good");
        ensure!(shop.field("configmap/settings", ".metadata.uid")? != uid);
    }

    let revision = shop.revision()?;
    shop.kubectl("delete pvc/data")?;
    shop.add(&shop.claim("data", &json!([])))?;
    shop.expect_refusal("pvc data --yes --force", INCOMPLETE, "the old data is in the volume")?;
    shop.kubectl("delete pvc/data")?;
    shop.undo(&format!("pvc data --force --to {revision}"))?;
    shop.expect_bound("data")
}
