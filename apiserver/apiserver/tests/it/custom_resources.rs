//! CustomResourceDefinitions and the resources that they define.

use bytes::Bytes;
use http::{Method, Request};
use serde_json::{Value, json};

use crate::api::{Api, eventually};
use crate::https_server::{HttpsServer, create_service, json_response};

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com";
const WIDGETS: &str = "/apis/example.com/v1/namespaces/default/widgets";
const WIDGET: &str = "/apis/example.com/v1/namespaces/default/widgets/a";
const MERGE: &str = "application/merge-patch+json";
const APPLY: &str = "application/apply-patch+yaml";

/// Returns a CRD whose `spec` field has the given properties.
fn crd(properties: Value) -> Value {
    let schema = json!({"type": "object", "properties": {
        "spec": {"type": "object", "properties": properties},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
    }});
    json!({
        "metadata": {"name": "widgets.example.com"},
        "spec": {
            "group": "example.com", "scope": "Namespaced",
            "names": {"kind": "Widget", "plural": "widgets", "shortNames": ["w"]},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    })
}

fn widget(spec: Value) -> Value {
    json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": spec})
}

async fn start(crd: &Value) -> Api {
    let api = Api::start().await;
    api.post(CRDS, crd).await.expect(201);
    api
}

async fn redefine(api: &Api, crd: &Value) {
    api.merge(CRD, &json!({"spec": crd["spec"]})).await;
}

fn condition(crd: &Value, name: &str) -> Value {
    let mut conditions = crd["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == name).cloned().unwrap_or_default()
}

#[track_caller]
fn assert_mentions(status: &Value, expected: &[&str]) {
    let message = status["message"].as_str().unwrap_or_default();
    for text in expected {
        assert!(message.contains(text), "{text} is missing from {message}");
    }
}

#[tokio::test]
async fn every_master_serves_a_crd_as_soon_as_it_is_created() {
    let api = Api::start().await;
    let peer = api.start_peer().await;
    let created = api.post(CRDS, &crd(json!({"size": {"type": "integer"}}))).await.expect(201);
    assert_eq!(condition(&created, "Established")["status"], "True");
    peer.post(WIDGETS, &widget(json!({"size": 1}))).await.expect(201);
    let list = api.get(WIDGETS).await.expect(200);
    assert_eq!((&list["kind"], &list["items"][0]["kind"]), (&json!("WidgetList"), &json!("Widget")));
    assert_eq!(
        peer.get("/apis/example.com/v1").await.expect(200)["resources"][0]["shortNames"],
        json!(["w"])
    );
    let v2 = peer.get("/openapi/v2").await.expect(200);
    let spec = &v2["definitions"]["com.example.v1.Widget"]["properties"]["spec"];
    assert_eq!(spec["properties"]["size"]["type"], "integer");
    let v3 = peer.get("/openapi/v3/apis/example.com/v1").await.expect(200);
    assert!(v3["components"]["schemas"]["com.example.v1.WidgetList"].is_object());
    api.patch(WIDGET, "application/strategic-merge-patch+json", &json!({})).await.expect(415);
}

#[tokio::test]
async fn objects_are_pruned_and_defaulted_on_write_and_on_read() {
    let mut properties = json!({
        "size": {"type": "integer", "default": 3},
        "note": {"type": "string", "nullable": true},
        "color": {"type": "string"},
        "free": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
        "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
    });
    let api = start(&crd(properties.clone())).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"typo": 1}});
    let object = widget(json!({"note": null, "color": null, "free": {"a": null}, "typo": 1, "pod": pod}));
    let strict = api.post(&format!("{WIDGETS}?fieldValidation=Strict"), &object).await.expect(400);
    assert_mentions(&strict, &[r#"unknown field "spec.typo""#, r#"unknown field "spec.pod.metadata.typo""#]);
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}});
    let expected = json!({"size": 3, "note": null, "free": {"a": null}, "pod": pod});
    assert_eq!(api.post(WIDGETS, &object).await.expect(201)["spec"], expected);

    let mut watch = api.watch(&format!("{WIDGETS}?watch=1")).await;
    assert_eq!(watch.summary().await, "ADDED a");
    properties["color"]["default"] = json!("red");
    redefine(&api, &crd(properties)).await;
    assert_eq!(api.get(WIDGET).await.expect(200)["spec"]["color"], "red");
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn validation_reports_every_violation_and_ratchets() {
    let port = json!({"type": "object", "required": ["name"], "properties": {"name": {"type": "string"}}});
    let mut properties = json!({
        "size": {"type": "integer", "maximum": 10},
        "name": {"type": "string", "pattern": "^[a-z]+$"},
        "mode": {"type": "string", "enum": ["a", "b"]},
        "when": {"type": "string", "format": "date-time"},
        "flag": {"type": "boolean"},
        "ports": {"type": "array", "items": port, "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"]},
    });
    let api = start(&crd(properties.clone())).await;
    let ports = json!([{"name": "x"}, {"name": "x"}, {}]);
    let invalid =
        widget(json!({"size": 11, "name": "A", "mode": "c", "when": "now", "flag": 1, "ports": ports}));
    assert_mentions(
        &api.post(WIDGETS, &invalid).await.expect(422),
        &[
            "spec.size: Invalid value: 11: spec.size in body should be less than or equal to 10",
            r#"spec.name: Invalid value: "A": spec.name in body should match '^[a-z]+$'"#,
            r#"spec.mode: Unsupported value: "c": supported values: "a", "b""#,
            r#"spec.when in body must be of type date-time: "now""#,
            r#"spec.flag: Invalid value: "integer": spec.flag in body must be of type boolean: "integer""#,
            r#"spec.ports[1]: Duplicate value: {"name":"x"}"#,
            "spec.ports[2].name: Required value",
        ],
    );
    api.post(WIDGETS, &widget(json!({"size": 9, "when": "2026-01-01T00:00:00Z"}))).await.expect(201);
    properties["size"]["maximum"] = json!(5);
    redefine(&api, &crd(properties)).await;
    api.merge(WIDGET, &json!({"spec": {"flag": true}})).await;
    api.patch(WIDGET, MERGE, &json!({"spec": {"size": 8}})).await.expect(422);

    for name in ["x", "y"] {
        let config = widget(json!({"ports": [{"name": name}]}));
        api.patch(&format!("{WIDGET}?fieldManager={name}"), APPLY, &config).await.expect(200);
    }
    assert_eq!(api.get(WIDGET).await.expect(200)["spec"]["ports"], json!([{"name": "x"}, {"name": "y"}]));
}

#[tokio::test]
async fn schemas_must_be_structural() {
    let api = Api::start().await;
    let invalid = crd(json!({
        "a": {},
        "b": {"type": "array"},
        "c": {"type": "string", "anyOf": [{"type": "string"}]},
        "d": {"type": "integer", "default": "x"},
        "e": {"type": "string", "pattern": "("},
    }));
    assert_mentions(
        &api.post(CRDS, &invalid).await.expect(422),
        &[
            "properties[a].type: Required value: must not be empty for specified object fields",
            "properties[b].items: Required value: must be specified",
            "properties[c].anyOf[0].type: Forbidden: must be empty to be structural",
            "properties[d].default in body must be of type integer",
            "must be a valid regular expression",
        ],
    );
}

#[tokio::test]
async fn subresources_columns_and_selectable_fields_follow_the_definition() {
    let mut definition = crd(json!({"size": {"type": "integer"}}));
    let version = &mut definition["spec"]["versions"][0];
    version["subresources"] = json!({"status": {}, "scale": {"specReplicasPath": ".spec.size", "statusReplicasPath": ".status.size"}});
    version["additionalPrinterColumns"] = json!([{"name": "Ready", "type": "string", "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"}]);
    version["selectableFields"] = json!([{"jsonPath": ".spec.size"}]);
    version["deprecated"] = json!(true);
    let api = start(&definition).await;
    let reply = api.post(WIDGETS, &widget(json!({"size": 1}))).await;
    assert_eq!(reply.headers["warning"], "299 - \"example.com/v1 Widget is deprecated\"");
    let conditions = json!([{"type": "Other", "status": "False"}, {"type": "Ready", "status": "True"}]);
    let updated =
        api.merge(&format!("{WIDGET}/status"), &json!({"status": {"conditions": conditions}})).await;
    assert_eq!(updated["metadata"]["generation"], 1);
    api.merge(&format!("{WIDGET}/scale"), &json!({"spec": {"replicas": 4}})).await;
    let accept = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let table = api.send(Method::GET, &format!("{WIDGETS}?fieldSelector=spec.size%3D4"), &accept, "").await;
    assert_eq!(table.expect(200)["rows"][0]["cells"], json!(["a", "True"]));
}

#[tokio::test]
async fn storage_version_can_change_and_an_update_migrates_the_object() {
    let mut definition = crd(json!({"size": {"type": "integer"}}));
    let api = start(&definition).await;
    let created = api.post(WIDGETS, &widget(json!({"size": 1}))).await.expect(201);
    let mut v2 = definition["spec"]["versions"][0].clone();
    v2["name"] = json!("v2");
    let only_v2 = json!({"spec": {"versions": [v2]}});
    assert_mentions(&api.patch(CRD, MERGE, &only_v2).await.expect(422), &["missing from spec.versions"]);
    definition["spec"]["versions"][0]["storage"] = json!(false);
    definition["spec"]["versions"] = json!([definition["spec"]["versions"][0], v2]);
    redefine(&api, &definition).await;
    assert_eq!(api.get(CRD).await.expect(200)["status"]["storedVersions"], json!(["v1", "v2"]));
    assert_eq!(api.get(&WIDGET.replace("v1", "v2")).await.expect(200)["apiVersion"], "example.com/v2");
    let migrated = api.put(WIDGET, &created).await.expect(200);
    assert_ne!(migrated["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
    assert_eq!(api.put(WIDGET, &migrated).await.expect(200), migrated);
}

#[tokio::test]
async fn deletion_waits_for_the_objects_and_then_frees_the_names() {
    let api = start(&crd(json!({}))).await;
    let mut rival = crd(json!({}));
    rival["metadata"]["name"] = json!("gadgets.example.com");
    rival["spec"]["names"] = json!({"kind": "Gadget", "plural": "gadgets", "shortNames": ["w"]});
    let rival = api.post(CRDS, &rival).await.expect(201);
    assert_eq!(condition(&rival, "NamesAccepted")["reason"], "ShortNamesConflict");
    let gadgets = WIDGETS.replace("widgets", "gadgets");
    api.get(&gadgets).await.expect(404);

    let mut object = widget(json!({}));
    object["metadata"]["finalizers"] = json!(["finalizers.example.com"]);
    api.post(WIDGETS, &object).await.expect(201);
    assert_eq!(condition(&api.delete(CRD).await.expect(200), "Terminating")["status"], "True");
    api.merge(CRD, &json!({"metadata": {"labels": {"a": "b"}}})).await;
    object["metadata"]["name"] = json!("b");
    api.post(WIDGETS, &object).await.expect(403);
    let is_marked = async || api.get(WIDGET).await.expect(200)["metadata"]["deletionTimestamp"].is_string();
    eventually("the object is being deleted", is_marked).await;
    api.merge(WIDGET, &json!({"metadata": {"finalizers": null}})).await;
    eventually("the names are free", async || api.get(&gadgets).await.code == 200).await;
    api.get(CRD).await.expect(404);
    api.get(WIDGETS).await.expect(404);
}

#[tokio::test]
async fn crd_stored_without_accepted_names_becomes_established() {
    let api = Api::start().await;
    let mut stored = crd(json!({}));
    stored["metadata"]["uid"] = json!("1");
    stored["status"] =
        json!({"acceptedNames": {"kind": "", "plural": ""}, "conditions": [], "storedVersions": ["v1"]});
    api.write_stored("/registry/apiextensions.k8s.io/customresourcedefinitions/widgets.example.com", &stored)
        .await;
    eventually("the CRD is served", async || api.get(WIDGETS).await.code == 200).await;
}

#[tokio::test]
async fn crd_named_like_a_builtin_resource_cannot_delete_its_objects() {
    let api = Api::start().await;
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    api.post(leases, &json!({"metadata": {"name": "a"}})).await.expect(201);
    let mut definition = crd(json!({}));
    definition["metadata"]["name"] = json!("leases.coordination.k8s.io");
    definition["spec"]["group"] = json!("coordination.k8s.io");
    definition["spec"]["names"]["plural"] = json!("leases");
    assert_mentions(&api.post(CRDS, &definition).await.expect(422), &["must have approval annotation"]);
    definition["metadata"]["annotations"] = json!({"api-approved.kubernetes.io": "unapproved"});
    api.post(CRDS, &definition).await.expect(201);
    let path = format!("{CRDS}/leases.coordination.k8s.io");
    api.delete(&path).await.expect(200);
    eventually("the CRD is gone", async || api.get(&path).await.code == 404).await;
    api.get(&format!("{leases}/a")).await.expect(200);
}

#[tokio::test]
async fn rules_are_compiled_within_budget_and_evaluated() {
    let api = Api::start().await;
    let with_rule = |mut schema: Value, rule: Value| {
        schema["x-kubernetes-validations"] = json!([rule]);
        schema
    };
    let (integer, strings) =
        (json!({"type": "integer"}), json!({"type": "array", "items": {"type": "string"}}));
    let transition =
        with_rule(integer.clone(), json!({"rule": "self >= oldSelf", "message": "may only grow"}));
    let invalid = crd(json!({
        "a": with_rule(integer.clone(), json!({"rule": "self.missing"})),
        "b": with_rule(strings, json!({"rule": "self.all(x, self.all(y, x.contains(y)))"})),
        "c": {"type": "array", "maxItems": 5, "items": transition},
    }));
    assert_mentions(
        &api.post(CRDS, &invalid).await.expect(422),
        &[
            "compilation failed",
            "estimated rule cost exceeds budget",
            "oldSelf cannot be used on the uncorrelatable",
        ],
    );

    let range = json!({"type": "object", "properties": {"min": integer, "max": integer}});
    let rule = json!({
        "rule": "self.min <= self.max", "messageExpression": "'max is too small'", "fieldPath": ".max",
        "reason": "FieldValueForbidden",
    });
    api.post(CRDS, &crd(json!({"size": transition, "range": with_rule(range, rule)}))).await.expect(201);
    let rejected = api.post(WIDGETS, &widget(json!({"range": {"min": 2, "max": 1}}))).await.expect(422);
    assert_mentions(&rejected, &["spec.range.max: Forbidden: max is too small"]);
    api.post(WIDGETS, &widget(json!({"size": 2}))).await.expect(201);
    api.merge(WIDGET, &json!({"spec": {"size": 3}})).await;
    let rejected = api.patch(WIDGET, MERGE, &json!({"spec": {"size": 1}})).await.expect(422);
    assert_mentions(&rejected, &["spec.size: Invalid value: 1: may only grow"]);
}

#[tokio::test]
async fn strict_apply_rejects_duplicate_and_undeclared_fields() {
    let api = start(&crd(json!({"size": {"type": "integer"}}))).await;
    let path = format!("{WIDGET}?fieldManager=test&fieldValidation=Strict");
    let head = "apiVersion: example.com/v1\nkind: Widget\nmetadata: {name: a}\nspec:\n  size: 1\n";
    for (tail, expected) in [
        ("  size: 2\n", r#"line 6: key "size" already set in map"#),
        ("  typo: 2\n", ".spec.typo: field not declared in schema"),
    ] {
        let reply =
            api.send(Method::PATCH, &path, &[("content-type", APPLY)], &format!("{head}{tail}")).await;
        assert_mentions(&reply.json(), &[expected]);
    }
    api.get(WIDGET).await.expect(404);
}

/// Converts between `spec.size` in v1 and `spec.count` in v2. The old field is left for the server to prune.
fn convert(request: &Request<Bytes>) -> Value {
    let mut review: Value = serde_json::from_slice(request.body()).expect("a review");
    let request = review["request"].take();
    let mut objects = request["objects"].as_array().cloned().expect("objects");
    let mut result = json!({"status": "Success"});
    for object in &mut objects {
        let (from, to) =
            if object["apiVersion"] == "example.com/v1" { ("size", "count") } else { ("count", "size") };
        object["spec"][to] = object["spec"][from].clone();
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        if object["spec"][to] == 13 {
            result = json!({"status": "Failure", "message": "unlucky"});
        }
    }
    review["response"] = json!({"uid": request["uid"], "result": result, "convertedObjects": objects});
    review
}

#[tokio::test]
async fn webhook_converts_objects_stored_in_different_versions() {
    let webhook = HttpsServer::start(None, |request| async move { json_response(&convert(&request)) }).await;
    let mut definition = crd(json!({"size": {"type": "integer"}}));
    let api = start(&definition).await;
    create_service(&api).await;
    api.post(WIDGETS, &widget(json!({"size": 1}))).await.expect(201);

    let mut v2 = crd(json!({"count": {"type": "integer"}}))["spec"]["versions"][0].take();
    v2["name"] = json!("v2");
    definition["spec"]["versions"][0]["storage"] = json!(false);
    definition["spec"]["versions"] = json!([definition["spec"]["versions"][0], v2]);
    let config = json!({"service": webhook.service(), "caBundle": webhook.ca_bundle});
    definition["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"clientConfig": config, "conversionReviewVersions": ["v1"]}});
    redefine(&api, &definition).await;
    let named = |name: &str, size: i64| json!({"metadata": {"name": name}, "spec": {"size": size}});
    api.post(WIDGETS, &named("b", 2)).await.expect(201);
    assert_mentions(
        &api.post(WIDGETS, &named("c", 13)).await.expect(500),
        &["conversion webhook for", "unlucky"],
    );
    for (version, field) in [("v1", "size"), ("v2", "count")] {
        let list = api.get(&WIDGETS.replace("v1", version)).await.expect(200);
        let specs: Value =
            list["items"].as_array().expect("items").iter().map(|item| item["spec"].clone()).collect();
        assert_eq!(specs, json!([{field: 1}, {field: 2}]));
    }
}

#[tokio::test]
async fn namespace_of_a_cluster_scoped_object_is_dropped() {
    let mut definition = crd(json!({}));
    definition["spec"]["scope"] = json!("Cluster");
    let api = start(&definition).await;
    for (collection, api_version, kind) in [
        ("/apis/example.com/v1/widgets", "example.com/v1", "Widget"),
        ("/apis/rbac.authorization.k8s.io/v1/clusterroles", "rbac.authorization.k8s.io/v1", "ClusterRole"),
    ] {
        let named = |name| json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name, "namespace": "default"}});
        let (a, b) = (format!("{collection}/a"), format!("{collection}/b?fieldManager=t"));
        let created = api.post(collection, &named("a")).await.expect(201);
        let mut update = created.clone();
        update["metadata"]["namespace"] = json!("default");
        for stored in [
            created,
            api.put(&a, &update).await.expect(200),
            api.merge(&a, &named("a")).await,
            api.patch(&b, APPLY, &named("b")).await.expect(201),
            api.patch(&b, APPLY, &named("b")).await.expect(200),
        ] {
            assert_eq!(stored["metadata"].get("namespace"), None, "{stored}");
        }
    }
}

#[tokio::test]
async fn protected_group_reports_its_approval() {
    let mut crd = crd(json!({}));
    crd["spec"]["group"] = json!("example.k8s.io");
    let approval = |text: &str| json!({"annotations": {"api-approved.kubernetes.io": text}});
    crd["metadata"] = approval("unapproved, a test");
    crd["metadata"]["name"] = json!("widgets.example.k8s.io");
    let api = Api::start().await;
    let reason = |crd: Value| condition(&crd, "KubernetesAPIApprovalPolicyConformant")["reason"].clone();
    assert_eq!(reason(api.post(CRDS, &crd).await.expect(201)), "UnapprovedAnnotation");
    let patch = json!({"metadata": approval("https://example.com/1")});
    assert_eq!(
        reason(api.merge(&format!("{CRDS}/widgets.example.k8s.io"), &patch).await),
        "ApprovedAnnotation"
    );
}

fn repeated(count: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..count).map(item).collect()
}

#[tokio::test]
async fn validation_that_multiplies_schema_and_object_runs_out_of_budget() {
    let (long, text) = ("x".repeat(100_000), json!("a".repeat(100_000)));
    let list = |items: Value| json!({"type": "array", "items": items});
    let api = start(&crd(json!({
        "enum": list(json!({"type": "string", "enum": [long, "a"]})),
        "junctor": {"type": "string", "anyOf": repeated(2000, |_| json!({"minLength": 200_000}))},
        "pattern": list(json!({"type": "string", "pattern": "a|(b{1000}){20}"})),
    })))
    .await;
    api.post(&format!("{WIDGETS}?dryRun=All"), &widget(json!({"enum": ["a"], "pattern": ["a"]})))
        .await
        .expect(201);
    for spec in
        [json!({"enum": vec!["a"; 10_000]}), json!({"junctor": text}), json!({"pattern": vec!["a"; 20_000]})]
    {
        assert_mentions(&api.post(WIDGETS, &widget(spec)).await.expect(422), &["ran out of cost budget"]);
    }
}

#[tokio::test]
async fn definitions_that_multiply_work_are_rejected() {
    let api = Api::start().await;
    let keyed = json!({
        "type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["key"],
        "items": {"type": "object", "properties": {"key": {"type": "string", "default": "x".repeat(1000)}}},
    });
    let pattern = json!({"type": "string", "pattern": "(a{1000}){1000}"});
    let mut versions = crd(json!({}));
    versions["spec"]["versions"] = repeated(65, |n| json!({"name": format!("v{n}")}));
    for (crd, reason) in [
        (crd(json!({"list": keyed})), "may not exceed 512 bytes"),
        (crd(json!({"text": pattern})), "too expensive to compile"),
        (versions, "must have at most 64 items"),
    ] {
        assert_mentions(&api.post(CRDS, &crd).await.expect(422), &[reason]);
    }
}

#[tokio::test]
async fn defaults_and_columns_cannot_expand_an_object_without_limit() {
    let items = |properties: Value| json!({"list": {"type": "array", "items": {"type": "object", "properties": properties}}});
    let api = start(&crd(items(json!({})))).await;
    let object = widget(json!({"list": vec![json!({}); 1000]}));
    api.post(WIDGETS, &object).await.expect(201);
    let mut hostile = crd(items(json!({"x".repeat(100_000): {"type": "integer", "default": 0}})));
    let column = |n| json!({"name": format!("c{n}"), "type": "string", "jsonPath": ".spec"});
    hostile["spec"]["versions"][0]["additionalPrinterColumns"] = repeated(64, column);
    redefine(&api, &hostile).await;
    api.post(&format!("{WIDGETS}?dryRun=All"), &object).await.expect(413);
    for accept in ["application/json", "application/json;as=Table;v=v1;g=meta.k8s.io"] {
        let reply = api.send(Method::GET, WIDGETS, &[("accept", accept)], "").await;
        assert!(reply.code == 200 && reply.bytes.len() < 2 << 20, "{accept}: {} bytes", reply.bytes.len());
    }
}
