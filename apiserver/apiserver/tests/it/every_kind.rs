//! Exercises every built-in kind that supports create and list: its verbs, subresources, field selectors and
//! Table output.
//!
//! Table output is compared with the golden file `tables.txt`. Set `WRITE_GOLDEN=1` to regenerate it, and
//! check any differences against upstream's printers.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures::FutureExt;
use http::Method;
use kinds::{Catalog, Kind};
use serde_json::{Value, json};

use crate::api::{Api, Lines, eventually};

const NAMESPACE: &str = "kinds";
const MERGE: &str = "application/merge-patch+json";

/// Returns each kind with its example object from the `kinds` crate's tests.
fn examples() -> Vec<(Arc<Kind>, Value)> {
    let objects: Vec<Value> =
        yaml_serde::from_str(include_str!("../../../kinds/tests/objects.yaml")).expect("YAML");
    let key = |object: &Value| format!("{} {}", object["apiVersion"], object["kind"]);
    let mut objects: BTreeMap<String, Value> =
        objects.into_iter().map(|object| (key(&object), object)).collect();
    let mut found = Vec::new();
    for kind in Catalog::builtin().kinds() {
        if !(kind.has_verb("create") && kind.has_verb("list")) {
            continue;
        }
        let wanted = json!({"apiVersion": kind.api_version(), "kind": kind.gvk.kind});
        let mut object =
            objects.remove(&key(&wanted)).unwrap_or_else(|| panic!("no example of {}", kind.gvk));
        if object["metadata"]["name"].is_null() {
            object["metadata"]["name"] = json!("example");
        }
        found.push((Arc::clone(kind), object));
    }
    assert!(objects.is_empty(), "examples of unknown kinds: {:?}", objects.keys());
    found
}

/// One kind under test.
struct KindTest<'a> {
    api: &'a Api,
    kind: &'a Kind,
    object: Value,
    collection: String,
    path: String,
}

impl<'a> KindTest<'a> {
    fn new(api: &'a Api, kind: &'a Kind, object: Value) -> KindTest<'a> {
        let collection = collection(kind);
        let path = format!("{collection}/{}", object["metadata"]["name"].as_str().unwrap_or_default());
        KindTest { api, kind, object, collection, path }
    }

    fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap_or_default()
    }

    async fn get(&self) -> Value {
        self.api.get(&self.path).await.expect(200)
    }

    async fn select(&self, query: &str) -> Vec<Value> {
        let list = self.api.get(&format!("{}?{query}", self.collection)).await.expect(200);
        assert_eq!(list["kind"], self.kind.list_kind.as_str(), "{}", self.kind.gvk);
        let named = |item: &&Value| item["metadata"]["name"] == self.object["metadata"]["name"];
        list["items"].as_array().expect("items").iter().filter(named).cloned().collect()
    }

    async fn run(&self) -> String {
        let mut watch = self.watch().await;
        let created = self.api.post(&self.collection, &self.object).await.expect(201);
        assert_eq!(self.get().await, created, "{}", self.kind.gvk);
        assert_eq!(next_of(&mut watch, "ADDED").await["metadata"]["uid"], created["metadata"]["uid"]);
        assert_eq!(self.select("limit=500").await.len(), 1, "{}", self.kind.gvk);
        // For a duplicate Service, IP allocation fails before the name conflict is detected.
        let code = if self.kind.gvk.kind == "Service" { 422 } else { 409 };
        self.api.post(&self.collection, &self.object).await.expect(code);

        self.change(&created).await;
        self.patch().await;
        if self.kind.has_status() {
            self.status().await;
        }
        if self.kind.scale.is_some() {
            self.scale().await;
        }
        self.field_selectors().await;
        let rows = self.table().await;
        self.delete().await;
        next_of(&mut watch, "MODIFIED").await;
        next_of(&mut watch, "DELETED").await;
        if self.kind.has_verb("deletecollection") {
            self.delete_collection().await;
        }
        rows
    }

    async fn watch(&self) -> Lines {
        let list = self.api.get(&format!("{}?limit=1", self.collection)).await.expect(200);
        let revision = list["metadata"]["resourceVersion"].as_str().expect("a revision");
        let name = self.name();
        let query = format!("watch=1&resourceVersion={revision}&fieldSelector=metadata.name%3D{name}");
        self.api.watch(&format!("{}?{query}", self.collection)).await
    }

    /// Checks that PUT stores changes, preserves server-owned metadata and rejects a stale resourceVersion.
    async fn change(&self, created: &Value) {
        let mut changed = created.clone();
        changed["metadata"]["labels"]["put"] = json!("yes");
        let updated = self.api.put(&self.path, &changed).await.expect(200);
        assert_eq!(updated["metadata"]["labels"]["put"], "yes", "{}", self.kind.gvk);
        for field in ["uid", "creationTimestamp", "generation"] {
            // Label changes increment the generation of an EndpointSlice.
            let counts_labels = self.kind.gvk.kind == "EndpointSlice" && field == "generation";
            let same = updated["metadata"][field] == created["metadata"][field];
            assert_eq!(same, !counts_labels, "{} {field}", self.kind.gvk);
        }
        changed["metadata"]["labels"]["put"] = json!("late");
        self.api.put(&self.path, &changed).await.expect(409);
        let mut other = updated.clone();
        other["metadata"]["name"] = json!("other");
        self.api.put(&self.path, &other).await.expect(400);
    }

    async fn patch(&self) {
        let operations = json!([{"op": "add", "path": "/metadata/labels/json", "value": "yes"}]);
        let labels = |name: &str| json!({"metadata": {"labels": {name: "yes"}}});
        self.api.patch(&self.path, "application/json-patch+json", &operations).await.expect(200);
        self.api.patch(&self.path, MERGE, &labels("merge")).await.expect(200);
        let strategic = "application/strategic-merge-patch+json";
        self.api.patch(&self.path, strategic, &labels("strategic")).await.expect(200);
        let mut config = labels("apply");
        config["apiVersion"] = json!(self.kind.api_version());
        config["kind"] = json!(self.kind.gvk.kind);
        config["metadata"]["name"] = json!(self.name());
        let path = format!("{}?fieldManager=tester", self.path);
        let applied = self.api.patch(&path, "application/apply-patch+yaml", &config).await.expect(200);
        for name in ["put", "json", "merge", "strategic", "apply"] {
            assert_eq!(applied["metadata"]["labels"][name], "yes", "{} {name}", self.kind.gvk);
        }
        let managers = applied["metadata"]["managedFields"].as_array().expect("managers");
        assert!(managers.iter().any(|entry| entry["manager"] == "tester"), "{}", self.kind.gvk);
        // Applying again without the label removes it.
        config["metadata"]["labels"] = json!({});
        let applied = self.api.patch(&path, "application/apply-patch+yaml", &config).await.expect(200);
        assert_eq!(applied["metadata"]["labels"].get("apply"), None, "{}", self.kind.gvk);
    }

    /// Checks that the status can be changed through its subresource but not through the main resource.
    async fn status(&self) {
        let wanted = &self.object["status"];
        let path = format!("{}/status", self.path);
        let mut object = self.api.get(&path).await.expect(200);
        object["status"] = wanted.clone();
        object["metadata"]["finalizers"] = json!(["example.com/by-status"]);
        let replaced = self.api.put(&path, &object).await.expect(200);
        assert_contains(&replaced["status"], wanted, &format!("{} status", self.kind.gvk));
        let patched = self.api.merge(&path, &json!({"metadata": {"annotations": {"a": "b"}}})).await;
        assert_contains(&patched["status"], wanted, &format!("{} patched status", self.kind.gvk));

        let mut object = self.get().await;
        object["metadata"]["finalizers"] = json!([]);
        object["status"] = json!({});
        let kept = self.api.put(&self.path, &object).await.expect(200);
        assert_contains(&kept["status"], wanted, &format!("{} kept status", self.kind.gvk));
        assert_eq!(self.get().await["metadata"].get("finalizers"), None, "{}", self.kind.gvk);
    }

    async fn scale(&self) {
        let path = format!("{}/scale", self.path);
        let mut scale = self.api.get(&path).await.expect(200);
        assert_eq!((&scale["kind"], &scale["apiVersion"]), (&json!("Scale"), &json!("autoscaling/v1")));
        assert_eq!(scale["status"]["replicas"], self.object["status"]["replicas"], "{}", self.kind.gvk);
        let selector = match self.kind.gvk.kind.as_str() {
            "Deployment" => "app=web,tier notin (db)",
            "ReplicaSet" => "app=web,track=blue",
            _ => "app=web",
        };
        assert_eq!(scale["status"]["selector"], selector, "{}", self.kind.gvk);
        scale["spec"]["replicas"] = json!(7);
        assert_eq!(self.api.put(&path, &scale).await.expect(200)["spec"]["replicas"], 7);
        assert_eq!(self.get().await["spec"]["replicas"], 7, "{}", self.kind.gvk);
        let replicas = |count: i64| json!({"spec": {"replicas": count}});
        assert_eq!(self.api.merge(&path, &replicas(3)).await["spec"]["replicas"], 3);
        self.api.patch(&path, MERGE, &replicas(-1)).await.expect(422);
        self.api.put(&path, &scale).await.expect(409);
    }

    async fn field_selectors(&self) {
        let object = self.get().await;
        for (field, value) in self.kind.field_set(&object) {
            assert!(self.kind.is_selectable(&field), "{} {field}", self.kind.gvk);
            let selected = self.select(&format!("fieldSelector={field}%3D{value}")).await;
            assert_eq!(selected.len(), 1, "{} {field}={value}", self.kind.gvk);
            let others = self.select(&format!("fieldSelector={field}!%3D{value}")).await;
            assert!(others.is_empty(), "{} {field}!={value}", self.kind.gvk);
        }
        let rejected = self.api.get(&format!("{}?fieldSelector=spec.nothing%3Da", self.collection)).await;
        assert_eq!(rejected.expect(400)["message"], "field label not supported: spec.nothing");
    }

    /// Returns the object's Table columns and cells in the format of `tables.txt`.
    async fn table(&self) -> String {
        let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io,application/json")];
        let table = self.api.send(Method::GET, &self.path, &accept, "").await.expect(200);
        let columns = table["columnDefinitions"].as_array().expect("columns");
        let cells = table["rows"][0]["cells"].as_array().expect("cells");
        assert_eq!(columns.len(), cells.len(), "{}", self.kind.gvk);
        let mut text = format!("{} {}\n", self.kind.api_version(), self.kind.gvk.kind);
        for (column, cell) in columns.iter().zip(cells) {
            let of = |field: &str| column[field].as_str().unwrap_or_default();
            let shown = match of("name") {
                // These cells depend on the current time.
                "Age" | "Created At" | "Last Seen" | "First Seen" | "Duration" | "TimeAdded" => {
                    "(time)".to_owned()
                }
                // A Job's selector contains its UID.
                "Selector" if self.kind.gvk.kind == "Job" => "(uid)".to_owned(),
                _ => cell.as_str().map_or_else(|| cell.to_string(), str::to_owned),
            };
            let mut form = of("type").to_owned();
            if !of("format").is_empty() {
                let _ = write!(form, "/{}", of("format"));
            }
            let wide = if column["priority"] == 0 { "" } else { " wide" };
            let line = format!("  {} [{form}{wide}]: {shown}", of("name"));
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    async fn delete(&self) {
        self.api.delete(&format!("{}?propagationPolicy=Background", self.path)).await.expect(200);
        if self.kind.gvk.kind == "Namespace" {
            let mut terminating = self.get().await;
            assert_eq!(terminating["status"]["phase"], "Terminating");
            terminating["spec"]["finalizers"] = json!([]);
            self.api.put(&format!("{}/finalize", self.path), &terminating).await.expect(200);
        }
        if self.kind.gvk.kind == "VolumeAttributesClass" {
            // The protection controller does not run here.
            self.api.merge(&self.path, &json!({"metadata": {"finalizers": null}})).await;
        }
        self.wait_for_cleanup().await;
        let gone = self.api.get(&self.path).await.expect(404);
        let resource = self.kind.group_resource();
        assert_eq!(gone["message"], format!("{resource} {:?} not found", self.name()));
    }

    /// Waits for the server to remove its own finalizer, if the kind has one.
    async fn wait_for_cleanup(&self) {
        if self.kind.deletion == kinds::Deletion::FinalizeInstances {
            eventually("the cleanup", async || self.api.get(&self.path).await.code == 404).await;
        }
    }

    async fn delete_collection(&self) {
        let mut marked = self.object.clone();
        marked["metadata"]["labels"]["doomed"] = json!("yes");
        self.api.post(&self.collection, &marked).await.expect(201);
        let query = "propagationPolicy=Background&labelSelector=doomed%3D";
        self.api.delete(&format!("{}?{query}no", self.collection)).await.expect(200);
        self.get().await;
        self.api.delete(&format!("{}?{query}yes", self.collection)).await.expect(200);
        self.wait_for_cleanup().await;
        let left = self.api.get(&self.path).await;
        if left.code == 404 {
            return;
        }
        // Volumes and claims have a protection finalizer.
        assert!(left.json()["metadata"]["deletionTimestamp"].is_string(), "{}", self.kind.gvk);
        let free = json!({"metadata": {"finalizers": null}});
        self.api.patch(&self.path, MERGE, &free).await.expect(200);
    }
}

fn collection(kind: &Kind) -> String {
    let version = kind.api_version();
    let root = if kind.gvk.group.is_empty() { "api" } else { "apis" };
    let namespace = if kind.namespaced() { format!("/namespaces/{NAMESPACE}") } else { String::new() };
    format!("/{root}/{version}{namespace}/{}", kind.plural)
}

/// Returns the object of the next event of type `wanted`, skipping other events.
async fn next_of(watch: &mut Lines, wanted: &str) -> Value {
    loop {
        let event = watch.next().await.unwrap_or_else(|| panic!("the watch ended before {wanted}"));
        if event["type"] == wanted {
            return event["object"].clone();
        }
    }
}

/// Asserts that `found` contains all fields of `wanted`. The server may have added others.
fn assert_contains(found: &Value, wanted: &Value, field_path: &str) {
    match (found, wanted) {
        (Value::Object(_), Value::Object(fields)) => {
            for (name, value) in fields {
                assert_contains(&found[name], value, &format!("{field_path}.{name}"));
            }
        }
        (Value::Array(items), Value::Array(all)) => {
            assert_eq!(items.len(), all.len(), "{field_path}: {found}");
            for (index, (item, value)) in items.iter().zip(all).enumerate() {
                assert_contains(item, value, &format!("{field_path}[{index}]"));
            }
        }
        _ => assert_eq!(found, wanted, "{field_path}"),
    }
}

/// The clock is paused so that the server's periodic status updates do not conflict with the test's writes.
#[tokio::test(start_paused = true)]
async fn every_kind_supports_its_verbs_and_has_upstream_columns() {
    let api = Api::start_follower().await;
    api.with_namespace(NAMESPACE).await;
    let mut tables = String::new();
    let mut failed = Vec::new();
    for (kind, object) in examples() {
        // Catch panics so that one failing kind does not hide the others.
        match AssertUnwindSafe(KindTest::new(&api, &kind, object).run()).catch_unwind().await {
            Ok(rows) => tables.push_str(&rows),
            Err(_) => failed.push(kind.gvk.to_string()),
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/it/every_kind/tables.txt");
        std::fs::write(path, &tables).expect("writes");
        return;
    }
    let expected = include_str!("every_kind/tables.txt");
    for (found, expected) in tables.lines().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(tables.lines().count(), expected.lines().count());
}

#[tokio::test]
async fn read_only_kinds_can_be_listed_but_not_created() {
    let api = Api::start_follower().await;
    for kind in
        Catalog::builtin().kinds().iter().filter(|kind| kind.has_verb("list") && !kind.has_verb("create"))
    {
        assert_eq!(kind.gvk.kind, "ComponentStatus");
        let list = api.get(&collection(kind)).await.expect(200);
        assert_eq!(list["kind"], "ComponentStatusList");
        let store = api.get(&format!("{}/etcd-0", collection(kind))).await.expect(200);
        assert_eq!(store["conditions"][0]["status"], "True");
        assert_eq!(list["items"][1]["conditions"], store["conditions"]);
        api.get(&format!("{}/other", collection(kind))).await.expect(404);
        api.post(&collection(kind), &json!({"metadata": {"name": "a"}})).await.expect(405);
    }
}
