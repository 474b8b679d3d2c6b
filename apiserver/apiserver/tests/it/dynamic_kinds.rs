//! Kinds that are registered, replaced and unregistered on a running server.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use apimachinery::{GroupResource, GroupVersionKind};
use async_trait::async_trait;
use http::Method;
use kinds::{
    CatalogError, Conversion, ConversionError, Converter, Kind, KindBuilder, ScalePaths, Scope,
    SelectableField,
};
use serde_json::{Value, json};
use store_api::{KeyRange, Range, StoreLeaseId};

use crate::api::Api;

const GROUP: &str = "example.com";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";
const TABLE: (&str, &str) = ("accept", "application/json;as=Table;v=v1;g=meta.k8s.io");
const AGGREGATED: (&str, &str) =
    ("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");

/// Kind and plural of built-in resources that get special treatment in their own groups.
const BUILTIN_NAMES: [(&str, &str); 12] = [
    ("Binding", "bindings"),
    ("CertificateSigningRequest", "certificatesigningrequests"),
    ("Endpoints", "endpoints"),
    ("Event", "events"),
    ("Job", "jobs"),
    ("PersistentVolume", "persistentvolumes"),
    ("PersistentVolumeClaim", "persistentvolumeclaims"),
    ("Pod", "pods"),
    ("ResourceQuota", "resourcequotas"),
    ("Role", "roles"),
    ("Service", "services"),
    ("TokenReview", "tokenreviews"),
];

fn builder(version: &str, kind: &str, plural: &str) -> KindBuilder {
    Kind::builder(GroupVersionKind::new(GROUP, version, kind), plural)
}

fn collection(version: &str, plural: &str) -> String {
    format!("/apis/{GROUP}/{version}/namespaces/default/{plural}")
}

/// Returns the store lease attached to an object in the `default` namespace.
fn lease_of(api: &Api, group: &str, plural: &str, name: &str) -> StoreLeaseId {
    let key = registry::keys::object_key(&GroupResource::new(group, plural), "default", name);
    api.store.range_local(&Range::now(KeyRange::key(key))).expect("local read").kvs[0].lease
}

/// Returns whether each discovery and OpenAPI index mentions [`GROUP`].
async fn is_advertised(api: &Api) -> [bool; 5] {
    let replies = [
        api.get("/").await,
        api.get("/apis").await,
        api.send(Method::GET, "/apis", &[AGGREGATED], "").await,
        api.get("/openapi/v3").await,
        api.get("/openapi/v2").await,
    ];
    replies.map(|reply| {
        let text = reply.expect(200).to_string();
        text.contains(&format!("apis/{GROUP}/v1")) || text.contains(&format!(r#""name":"{GROUP}""#))
    })
}

#[tokio::test]
async fn kinds_named_like_builtin_ones_are_plain_objects() {
    let api = Api::start_follower().await;
    api.catalog
        .register(BUILTIN_NAMES.map(|(kind, plural)| builder("v1", kind, plural).build()))
        .expect("register");
    for (kind, plural) in BUILTIN_NAMES {
        check_plain_object(&api, kind, plural).await;
    }
    // The built-in Event still expires.
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"kind": "Pod", "namespace": "default"}});
    api.post("/api/v1/namespaces/default/events", &event).await.expect(201);
    assert_ne!(lease_of(&api, "", "events", "a"), StoreLeaseId(0));
}

async fn check_plain_object(api: &Api, kind: &str, plural: &str) {
    let collection = collection("v1", plural);
    let path = format!("{collection}/a");
    let addresses =
        async || api.get("/apis/networking.k8s.io/v1/ipaddresses").await.expect(200)["items"].clone();
    let addresses_before = addresses().await;
    let mut watch = api.watch(&format!("{collection}?watch=1")).await;

    // These fields would be defaulted, allocated, overwritten or acted on in the built-in kinds.
    let spec = json!({
        "type": "NodePort", "ports": [{"port": 80}], "template": {"spec": {}}, "username": "mallory",
        "nodeName": "n", "terminationGracePeriodSeconds": 30,
    });
    let object = json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": {"name": "a"},
        "spec": spec, "status": {"phase": "Running"}, "target": {"name": "n"},
    });
    let reply = api.post(&collection, &object).await;
    assert_eq!(reply.headers.get("warning"), None, "{kind}");
    let created = reply.expect(201);
    let mut expected = object.clone();
    expected["metadata"] = created["metadata"].clone();
    assert_eq!(created, expected);
    for field in ["labels", "annotations", "finalizers"] {
        assert_eq!(created["metadata"].get(field), None, "{kind}");
    }
    assert_eq!(lease_of(api, GROUP, plural, "a"), StoreLeaseId(0), "{kind} must not expire");
    assert_eq!(addresses().await, addresses_before, "{kind} must not get a cluster IP");
    assert_eq!(watch.summary().await, "ADDED a");

    assert_eq!(api.get(&path).await.expect(200), created);
    let list = api.get(&collection).await.expect(200);
    assert_eq!((&list["kind"], &list["items"][0]["spec"]), (&json!(format!("{kind}List")), &spec));
    let table = api.send(Method::GET, &collection, &[TABLE], "").await.expect(200);
    assert_eq!(table["columnDefinitions"].as_array().map(Vec::len), Some(2), "{table}");
    assert_eq!(table["rows"][0]["cells"][0], "a");

    assert_eq!(api.merge(&path, &json!({"spec": {"type": "Other"}})).await["spec"]["type"], "Other");
    assert_eq!(watch.summary().await, "MODIFIED a");
    let config =
        json!({"apiVersion": object["apiVersion"], "kind": kind, "metadata": {"name": "a"}, "size": 3});
    let applied = api.patch(&format!("{path}?fieldManager=test"), APPLY, &config).await.expect(200);
    assert_eq!((&applied["size"], &applied["spec"]["ports"]), (&json!(3), &spec["ports"]));
    assert_eq!(watch.summary().await, "MODIFIED a");

    // No grace period, no orphan finalizer and no warning.
    let reply = api.delete(&path).await;
    assert_eq!(reply.headers.get("warning"), None, "{kind}");
    assert_eq!(reply.expect(200)["kind"], "Status", "{kind}");
    assert_eq!(watch.summary().await, "DELETED a");
    api.get(&path).await.expect(404);
}

#[tokio::test]
async fn discovery_and_openapi_follow_the_catalog() {
    let api = Api::start_follower().await;
    let (resources, openapi) = (format!("/apis/{GROUP}/v1"), format!("/openapi/v3/apis/{GROUP}/v1"));
    assert_eq!(is_advertised(&api).await, [false; 5]);
    api.get(&collection("v1", "events")).await.expect(404);

    api.catalog
        .register(BUILTIN_NAMES.map(|(kind, plural)| builder("v1", kind, plural).build()))
        .expect("register");
    assert_eq!(is_advertised(&api).await, [true; 5]);
    let listed = api.get(&resources).await.expect(200);
    let document = api.get(&openapi).await.expect(200);
    let listed = listed["resources"].as_array().expect("resources");
    for (kind, plural) in BUILTIN_NAMES {
        assert!(
            listed.iter().any(|resource| resource["name"] == plural && resource["kind"] == kind),
            "{plural}"
        );
        assert!(
            document["paths"][format!("{resources}/namespaces/{{namespace}}/{plural}")].is_object(),
            "{plural}"
        );
    }

    for (_, plural) in BUILTIN_NAMES {
        api.catalog.unregister(&GroupResource::new(GROUP, plural)).expect("unregister");
        api.get(&collection("v1", plural)).await.expect(404);
    }
    assert_eq!(is_advertised(&api).await, [false; 5]);
    for path in [resources, openapi, format!("/apis/{GROUP}")] {
        api.get(&path).await.expect(404);
    }
}

#[tokio::test]
async fn watches_end_when_their_kind_is_replaced_or_unregistered() {
    let api = Api::start_follower().await;
    let (widgets, gadgets) = (collection("v1", "widgets"), collection("v1", "gadgets"));
    let widget = || builder("v1", "Widget", "widgets");
    api.catalog.register([widget().build(), builder("v1", "Gadget", "gadgets").build()]).expect("register");
    let mut unaffected = api.watch(&format!("{gadgets}?watch=1")).await;

    let mut watch = api.watch(&format!("{widgets}?watch=1")).await;
    api.catalog.replace([widget().status_subresource().build()]).expect("replace");
    assert_eq!(watch.next().await, None);

    let mut watch = api.watch(&format!("{widgets}?watch=1")).await;
    let unregister = async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        api.catalog.unregister(&GroupResource::new(GROUP, "widgets")).expect("unregister");
    };
    assert_eq!(tokio::join!(watch.next(), unregister).0, None);

    api.post(&gadgets, &json!({"metadata": {"name": "a"}})).await.expect(201);
    assert_eq!(unaffected.summary().await, "ADDED a");
}

#[tokio::test]
async fn scale_uses_the_paths_of_the_kind() {
    let api = Api::start_follower().await;
    let paths = ScalePaths {
        spec_replicas: "spec.pool.size".to_owned(),
        status_replicas: "status.size".to_owned(),
        selector: Some("status.selector".to_owned()),
    };
    api.catalog
        .register([builder("v1", "Widget", "widgets").scale_subresource(paths).build()])
        .expect("register");
    let widgets = collection("v1", "widgets");
    let widget = json!({"metadata": {"name": "a"}, "status": {"size": 2, "selector": "app=a"}});
    api.post(&widgets, &widget).await.expect(201);
    let scale = api.merge(&format!("{widgets}/a/scale"), &json!({"spec": {"replicas": 5}})).await;
    assert_eq!(scale["status"], json!({"replicas": 2, "selector": "app=a"}));
    assert_eq!(api.get(&format!("{widgets}/a")).await.expect(200)["spec"], json!({"pool": {"size": 5}}));

    api.post(&widgets, &json!({"metadata": {"name": "b"}, "spec": "text"})).await.expect(201);
    api.patch(&format!("{widgets}/b/scale"), MERGE, &json!({"spec": {"replicas": 5}})).await.expect(400);
}

/// A stand-in for a conversion webhook: `spec.size` in v1 is `spec.replicas` in v2.
#[derive(Default)]
struct Webhook {
    is_down: AtomicBool,
    calls: AtomicUsize,
}

#[async_trait]
impl Converter for Webhook {
    async fn convert(
        &self,
        mut objects: Vec<Value>,
        target: &GroupVersionKind,
    ) -> Result<Vec<Value>, ConversionError> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        tokio::time::sleep(Duration::from_millis(2)).await;
        if self.is_down.load(Ordering::SeqCst) {
            return Err(ConversionError::Failed("webhook is down".to_owned()));
        }
        let (from, to) = if target.version == "v2" { ("size", "replicas") } else { ("replicas", "size") };
        for object in &mut objects {
            object["spec"] = json!({to: object["spec"][from]});
        }
        Ok(objects)
    }
}

/// Starts a server with widgets in v1 (the storage version) and v2, and creates `a`, `b` and `c` through v2.
async fn with_two_versions() -> (Api, Arc<Webhook>) {
    let api = Api::start_follower().await;
    let webhook = Arc::new(Webhook::default());
    let v2 = builder("v2", "Widget", "widgets")
        .storage_version("v1")
        .conversion(Conversion::External(webhook.clone()))
        .selectable_fields([SelectableField::new("spec.replicas")]);
    api.catalog.register([builder("v1", "Widget", "widgets").build(), v2.build()]).expect("register");
    for (name, replicas) in [("a", 1), ("b", 2), ("c", 2)] {
        let widget = json!({"metadata": {"name": name}, "spec": {"replicas": replicas}});
        assert_eq!(api.post(&collection("v2", "widgets"), &widget).await.expect(201)["spec"], widget["spec"]);
    }
    (api, webhook)
}

#[tokio::test]
async fn asynchronous_conversion_applies_to_reads_writes_and_watches() {
    let (api, webhook) = with_two_versions().await;
    let (v1, v2) = (collection("v1", "widgets"), collection("v2", "widgets"));
    assert_eq!(api.get(&format!("/apis/{GROUP}")).await.expect(200)["preferredVersion"]["version"], "v2");
    assert_eq!(api.get(&format!("{v1}/a")).await.expect(200)["spec"], json!({"size": 1}));
    let converted = api.get(&format!("{v2}/a")).await.expect(200);
    assert_eq!(
        (&converted["apiVersion"], &converted["spec"]),
        (&json!("example.com/v2"), &json!({"replicas": 1}))
    );

    webhook.calls.store(0, Ordering::SeqCst);
    assert_eq!(api.get(&v2).await.expect(200)["items"][2]["spec"], json!({"replicas": 2}));
    assert_eq!(webhook.calls.load(Ordering::SeqCst), 1, "a list is converted in one batch");

    let selected = format!("{v2}?fieldSelector=spec.replicas%3D2");
    assert_eq!(api.get(&selected).await.expect(200)["items"].as_array().map(Vec::len), Some(2));
    let mut watch = api.watch(&format!("{selected}&watch=1")).await;
    api.merge(&format!("{v1}/a"), &json!({"spec": {"size": 2}})).await;
    api.merge(&format!("{v2}/b"), &json!({"spec": {"replicas": 7}})).await;
    // No event may be lost while a conversion is pending.
    for (event_type, name) in [("ADDED", "b"), ("ADDED", "c"), ("ADDED", "a"), ("DELETED", "b")] {
        let event = watch.next().await.expect("watch event");
        assert_eq!(
            (&event["type"], &event["object"]["metadata"]["name"]),
            (&json!(event_type), &json!(name))
        );
        assert_eq!(event["object"]["spec"], json!({"replicas": 2}));
    }
    assert_eq!(api.get(&format!("{v1}/b")).await.expect(200)["spec"], json!({"size": 7}));
}

#[tokio::test]
async fn failed_conversion_is_an_error_and_writes_nothing() {
    let (api, webhook) = with_two_versions().await;
    let (v1, v2) = (collection("v1", "widgets"), collection("v2", "widgets"));
    let path = format!("{v2}/a");
    let current = api.get(&path).await.expect(200);
    let revision = api.store.revision();
    let watch = format!("{v2}?watch=1&resourceVersion={revision}");
    let watches =
        [api.watch(&watch).await, api.watch(&format!("{watch}&fieldSelector=spec.replicas%3D1")).await];

    webhook.is_down.store(true, Ordering::SeqCst);
    for reply in [
        api.get(&path).await,
        api.get(&v2).await,
        api.get(&format!("{v2}?fieldSelector=spec.replicas%3D1")).await,
        api.post(&v2, &json!({"metadata": {"name": "d"}})).await,
        api.put(&path, &current).await,
        api.patch(&path, MERGE, &json!({"spec": {"replicas": 9}})).await,
        api.delete(&path).await,
    ] {
        let status = reply.expect(500);
        assert!(status["message"].as_str().is_some_and(|text| text.contains("webhook is down")), "{status}");
    }
    assert_eq!(api.store.revision(), revision);

    // The storage version needs no conversion.
    api.merge(&format!("{v1}/a"), &json!({"spec": {"size": 4}})).await;
    for mut watch in watches {
        let event = watch.next().await.expect("watch event");
        assert_eq!((&event["type"], &event["object"]["code"]), (&json!("ERROR"), &json!(500)));
        assert_eq!(watch.next().await, None);
    }

    webhook.is_down.store(false, Ordering::SeqCst);
    assert_eq!(api.get(&path).await.expect(200)["spec"], json!({"replicas": 4}));
}

#[tokio::test]
async fn cluster_scoped_kind_named_namespace_is_a_plain_object() {
    let api = Api::start_follower().await;
    let mut kind = builder("v1", "Namespace", "namespaces").build();
    kind.scope = Scope::Cluster;
    api.catalog.register([kind]).expect("register");
    let collection = format!("/apis/{GROUP}/v1/namespaces");
    let path = format!("{collection}/default");
    let created = api.post(&collection, &json!({"metadata": {"name": "default"}})).await.expect(201);
    assert_eq!(api.get(&path).await.expect(200), created);
    api.delete(&path).await.expect(200);
    api.get(&path).await.expect(404);
}

#[tokio::test]
async fn kinds_cannot_share_store_keys_with_other_resources() {
    let api = Api::start_follower().await;
    for (group, plural) in
        [("core", "secrets"), ("ranges", "things"), (GROUP, "widgets/default"), (GROUP, "")]
    {
        let kind = Kind::builder(GroupVersionKind::new(group, "v1", "Thing"), plural).build();
        let expected = CatalogError::InvalidName(GroupResource::new(group, plural));
        assert_eq!(api.catalog.register([kind]).err(), Some(expected));
    }
}

#[tokio::test]
async fn replacement_must_be_able_to_read_stored_objects() {
    let (api, _) = with_two_versions().await;
    let mut cluster_scoped = builder("v1", "Widget", "widgets").build();
    cluster_scoped.scope = Scope::Cluster;
    for kind in [cluster_scoped, builder("v2", "Widget", "widgets").build()] {
        let expected = CatalogError::IncompatibleStorage(GroupResource::new(GROUP, "widgets"));
        assert_eq!(api.catalog.replace([kind]).err(), Some(expected));
    }
}

/// A converter that overwrites `metadata` with the fields of `spec`.
struct MetadataWriter;

#[async_trait]
impl Converter for MetadataWriter {
    async fn convert(
        &self,
        mut objects: Vec<Value>,
        _: &GroupVersionKind,
    ) -> Result<Vec<Value>, ConversionError> {
        for object in &mut objects {
            for (field, value) in object["spec"].as_object().cloned().unwrap_or_default() {
                object["metadata"][field] = value;
            }
        }
        Ok(objects)
    }
}

#[tokio::test]
async fn converter_may_change_only_labels_and_annotations_in_metadata() {
    let api = Api::start_follower().await;
    let conversion = Conversion::External(Arc::new(MetadataWriter));
    let v2 = builder("v2", "Widget", "widgets").storage_version("v1").conversion(conversion);
    api.catalog.register([builder("v1", "Widget", "widgets").build(), v2.build()]).expect("register");
    let widgets = collection("v2", "widgets");
    let widget = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});

    api.post(&widgets, &widget(json!({"namespace": "kube-system"}))).await.expect(500);
    let spec = json!({"labels": {"x": "y"}, "finalizers": ["example.com/f"]});
    let metadata = &api.post(&widgets, &widget(spec)).await.expect(201)["metadata"];
    assert_eq!((&metadata["labels"], metadata.get("finalizers")), (&json!({"x": "y"}), None));
}
