//! The cost of a request is linear in its size, or the request is rejected at a bound. Cost is measured in bytes
//! allocated. The clock is paused, so that no background task adds to it.

use apimachinery::schema::{Format, ScalarType, Schema, SchemaNode};
use http::Method;
use serde_json::{Value, json};

use crate::allocations::measured;
use crate::api::Api;

const MIB: usize = 1024 * 1024;
const PODS: &str = "/api/v1/namespaces/cost/pods";
const STRATEGIC: &str = "application/strategic-merge-patch+json";

async fn start() -> Api {
    let api = Api::start().await;
    api.with_namespace("cost").await;
    api
}

/// Asserts that, above the cost of the smallest input, four times the input costs about four times as much.
#[track_caller]
fn assert_linear(what: &str, [base, small, large]: [usize; 3]) {
    let (small, large) = (small.saturating_sub(base), large.saturating_sub(base));
    assert!(large <= 6 * small + MIB / 4, "{what}: {small} bytes grew to {large}");
}

fn list(size: usize, item: impl Fn(usize) -> Value) -> Value {
    (0..size).map(item).collect()
}

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i:1"}]}})
}

/// Returns the value at a path, creating it if necessary. The segment `0` is the first item of a list.
fn slot<'a>(value: &'a mut Value, path: &[&str]) -> &'a mut Value {
    path.iter().fold(value, |value, segment| {
        if *segment != "0" {
            return &mut value[segment];
        }
        if value.is_null() {
            *value = json!([null]);
        }
        &mut value[0]
    })
}

/// Collects the lists, maps and integers below `schema`, except those below the fields in `skipped`.
fn growable<'a>(
    schema: Schema<'a>,
    path: &[&'a str],
    skipped: &[&str],
    found: &mut Vec<(Vec<&'a str>, Schema<'a>)>,
) {
    match schema.node() {
        SchemaNode::Object(object) => {
            for field in object.fields.iter().filter(|field| !skipped.contains(&&*field.name)) {
                growable(schema.at(field.schema), &[path, &[&field.name]].concat(), skipped, found);
            }
        }
        SchemaNode::List(list) => {
            found.push((path.to_vec(), schema));
            growable(schema.at(list.item), &[path, &["0"]].concat(), skipped, found);
        }
        SchemaNode::Scalar(scalar) if scalar.scalar_type != ScalarType::Integer => {}
        SchemaNode::Map(_) | SchemaNode::Scalar(_) | SchemaNode::IntOrString => {
            found.push((path.to_vec(), schema))
        }
        SchemaNode::Quantity | SchemaNode::Any => {}
    }
}

/// Returns the `n`th distinct value of a type. An object has only its required fields.
fn sample(schema: Schema<'_>, n: usize) -> Value {
    match schema.node() {
        SchemaNode::Object(object) => {
            let required = object.fields.iter().filter(|field| field.required);
            required.map(|field| (field.name.to_string(), sample(schema.at(field.schema), n))).collect()
        }
        SchemaNode::Scalar(scalar) if scalar.scalar_type == ScalarType::String => json!(format!("a{n:04}")),
        SchemaNode::Scalar(scalar) if scalar.scalar_type == ScalarType::Boolean => json!(true),
        SchemaNode::List(_) => json!([]),
        SchemaNode::Map(_) | SchemaNode::Any => json!({}),
        _ => json!(n + 1),
    }
}

const SIZES: [usize; 3] = [1, 32, 128];

/// Returns a list or map of `size` items, or an integer that is the largest of its type at the largest size.
fn grown(schema: Schema<'_>, size: usize) -> Value {
    match schema.node() {
        SchemaNode::List(items) => list(size, |n| sample(schema.at(items.item), n)),
        SchemaNode::Map(map) => {
            (0..size).map(|n| (format!("a.b/k{n:04}"), sample(schema.at(map.value), n))).collect()
        }
        _ if size < SIZES[2] => json!(size),
        SchemaNode::Scalar(scalar) if scalar.format == Format::Int64 => json!(i64::MAX),
        _ => json!(i32::MAX),
    }
}

#[tokio::test(start_paused = true)]
async fn every_list_map_and_integer_of_the_workload_kinds_has_linear_cost() {
    let api = start().await;
    let catalog = api.catalog.snapshot();
    let samples: Vec<Value> =
        yaml_serde::from_str(include_str!("../../../kinds/tests/objects.yaml")).expect("YAML");
    let (mut fields, mut accepted) = (0, 0);
    for name in [
        "Pod",
        "ReplicationController",
        "ReplicaSet",
        "Deployment",
        "StatefulSet",
        "DaemonSet",
        "Job",
        "CronJob",
    ] {
        let mut object = samples.iter().find(|sample| sample["kind"] == name).expect(name).clone();
        object["metadata"]["name"] = json!("a");
        let version = object["apiVersion"].as_str().expect("a version");
        let (root, group) = version.split_once('/').map_or(("api", ""), |(group, _)| ("apis", group));
        let kind = catalog.kind(group, "v1", name).expect(name);
        let url = format!("/{root}/{version}/namespaces/cost/{}?dryRun=All", kind.plural);
        // The Pod stands for the pod templates and the metadata of the other kinds, which share its code.
        let skipped: &[&str] = if name == "Pod" { &["status"] } else { &["status", "template", "metadata"] };
        let mut found = Vec::new();
        growable(kind.schema(), &[], skipped, &mut found);
        for (path, schema) in found {
            let mut costs = [0; 3];
            for (cost, size) in costs.iter_mut().zip(SIZES) {
                let mut object = object.clone();
                *slot(&mut object, &path) = grown(schema, size);
                let (reply, bytes) = measured(api.post(&url, &object)).await;
                assert!(reply.code < 500, "{name} {path:?}: {}", reply.json());
                assert!(bytes < 16 * MIB, "{name} {path:?}: {bytes} bytes");
                accepted += usize::from(reply.code == 201 && size == SIZES[2]);
                // The server's startup ends on another thread, and what follows it can fall into one measurement.
                *cost = bytes.min(measured(api.post(&url, &object)).await.1);
            }
            assert_linear(&format!("{name} {path:?}"), costs);
            fields += 1;
        }
    }
    assert!(fields > 200 && accepted > 30, "{accepted} of {fields} fields were accepted");
}

/// A case of [`combinations_of_lists_have_linear_cost`]: for a size, the fields of a Pod and a patch of it.
type Case = fn(usize) -> (Value, Value);

#[tokio::test(start_paused = true)]
async fn combinations_of_lists_have_linear_cost() {
    fn containers(size: usize, prefix: &str) -> Value {
        list(size, |n| json!({"name": format!("{prefix}{n}"), "image": "i:1"}))
    }
    let cases: [(&str, &str, u16, Case); 6] = [
        ("controllers", "", 422, |size| {
            let owner = |n: usize| json!({"apiVersion": "v1", "kind": "A", "name": "a", "uid": n.to_string(), "controller": true});
            (json!({}), json!({"metadata": {"ownerReferences": list(size, owner)}}))
        }),
        ("targets", "/ephemeralcontainers", 200, |size| {
            let debugger = |n| json!({"name": format!("e{n}"), "image": "i:1", "targetContainerName": "c0"});
            (
                json!({"containers": containers(size, "c")}),
                json!({"spec": {"ephemeralContainers": list(size, debugger)}}),
            )
        }),
        ("sidecars", "", 200, |size| {
            let limits: Value = (0..size).map(|n| (format!("a.b/r{n}"), json!("1"))).collect();
            let mut init = containers(size, "i");
            init[0]["restartPolicy"] = json!("Always");
            init[0]["resources"] = json!({"limits": limits});
            (json!({"initContainers": init, "resources": {"limits": {"cpu": "1"}}}), json!({}))
        }),
        ("tolerations", "", 200, |size| {
            let tolerations = list(size, |n| json!({"key": format!("k{n}"), "operator": "Exists"}));
            (json!({"tolerations": tolerations}), json!({"metadata": {"labels": {"a": "b"}}}))
        }),
        ("managers", "", 200, |size| {
            let manager = |n: usize| json!({"manager": "m", "operation": "Update", "apiVersion": n.to_string(), "fieldsV1": {"f:a": {}}});
            (json!({}), json!({"metadata": {"managedFields": list(size, manager)}}))
        }),
        ("resize", "/resize", 200, |size| (json!({"containers": containers(size, "c")}), json!({}))),
    ];
    let api = start().await;
    for (what, subresource, code, case) in cases {
        let mut costs = [0; 3];
        for (cost, size) in costs.iter_mut().zip([2, 100, 400]) {
            let ((spec, patch), name) = (case(size), format!("{what}-{size}"));
            let object = apimachinery::patch::merge_patch::apply(&pod(&name), &json!({"spec": spec}));
            let requests = async {
                api.post(PODS, &object).await.expect(201);
                api.patch(&format!("{PODS}/{name}{subresource}"), STRATEGIC, &patch).await.expect(code);
            };
            *cost = measured(requests).await.1;
        }
        assert_linear(what, costs);
    }
}

/// Asserts that a request is rejected for `reason`, having allocated less than `mib` in total.
async fn assert_bounded(
    api: &Api,
    (method, path): (Method, &str),
    media_type: &str,
    body: String,
    reason: &str,
    mib: usize,
) {
    let (reply, bytes) = measured(api.send(method, path, &[("content-type", media_type)], &body)).await;
    let message = reply.json()["message"].as_str().unwrap_or_default().to_owned();
    assert!(
        (400..500).contains(&reply.code) && message.contains(reason),
        "{reason}: {} {message:.300}",
        reply.code
    );
    assert!(bytes < mib * MIB, "{reason}: {bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn hostile_yaml_is_rejected_early() {
    let api = start().await;
    let doubling: String = (1..60).map(|n| format!("a{n}: &a{n} [*a{0}, *a{0}]\n", n - 1)).collect();
    let deepening: String = (1..500).map(|n| format!("a{n}: &a{n} [[[*a{}]]]\n", n - 1)).collect();
    let tags: String = (0..5000).map(|n| format!("%TAG !a{n}! x\n")).collect();
    for (body, reason) in [
        ("{a: ".repeat(700_000), "not valid YAML"),
        ("[".repeat(3_000_000), "not valid YAML"),
        ("- ".repeat(1_500_000), "not valid YAML"),
        (tags + "---\n1", "not an object"),
        (format!("a0: &a0 x\n{doubling}"), "excessive aliasing"),
        (format!("a0: &a0 x\n{deepening}"), "exceeded max depth"),
        (format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(10_000)), "excessive aliasing"),
    ] {
        assert_bounded(&api, (Method::POST, PODS), "application/yaml", body, reason, 16).await;
    }
}

#[tokio::test(start_paused = true)]
async fn bodies_that_expand_are_rejected() {
    let api = start().await;
    let create = || (Method::POST, PODS);
    let with_containers =
        |count: usize| format!(r#"{{"spec":{{"containers":[{}{{}}]}}}}"#, "{},".repeat(count));
    let json = "application/json";
    assert_bounded(&api, create(), json, with_containers(1_000_000), "too many fields", 32).await;
    assert_bounded(&api, create(), json, with_containers(40_000), "too many fields", 96).await;
    assert_bounded(&api, create(), json, with_containers(1000), "Required value", 32).await;

    // Nested as the envelope's raw field, the Pod's spec and the spec's containers.
    let field = |content: Vec<u8>| {
        let length = [0, 7, 14].map(|shift| (content.len() >> shift) as u8 | 0x80);
        [&[0x12][..], &length, &[0], &content].concat()
    };
    let body = [b"k8s\0".to_vec(), field(field([0x12, 0].repeat(500_000)))].concat();
    let decoded =
        kinds::protobuf::messages().decode(&body, &apimachinery::GroupVersionKind::new("", "v1", "Pod"));
    assert!(decoded.is_err_and(|error| error.to_string().contains("too many fields")));

    let mut mounted = pod("a");
    mounted["spec"]["containers"] = list(500, |n| json!({"name": format!("c{n}"), "image": "i:1"}));
    mounted["spec"]["volumes"] = json!([{"name": format!("kube-api-access-{}", "x".repeat(200_000))}]);
    assert_bounded(&api, create(), json, mounted.to_string(), "must be no more than 63", 48).await;
}

#[tokio::test(start_paused = true)]
async fn app_armor_annotation_is_not_copied_to_containers_that_repeat_a_name() {
    let api = start().await;
    let mut object = pod("a");
    object["metadata"]["annotations"] = json!({"container.apparmor.security.beta.kubernetes.io/c": format!("localhost/{}", "x".repeat(200_000))});
    object["spec"]["containers"] = list(1000, |_| json!({"name": "c", "image": "i:1"}));
    let (reply, bytes) = measured(api.post(PODS, &object)).await;
    assert_eq!(reply.code, 422);
    assert!(bytes < 128 * MIB, "{bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn patches_that_repeat_work_are_rejected() {
    let api = start().await;
    let mut object = pod("a");
    object["spec"]["containers"][0]["args"] = list(20_000, |_| json!(""));
    api.post(PODS, &object).await.expect(201);
    let path = format!("{PODS}/a");
    let insert = json!({"op": "add", "path": "/spec/containers/0/args/0", "value": ""});
    let inserts = list(4000, |_| insert.clone()).to_string();
    assert_bounded(
        &api,
        (Method::PATCH, &path),
        "application/json-patch+json",
        inserts,
        "shift more than",
        96,
    )
    .await;
    let repeats = json!({"spec": {"containers": list(1000, |_| json!({"name": "c"}))}}).to_string();
    assert_bounded(&api, (Method::PATCH, &path), STRATEGIC, repeats, "too often", 96).await;
}
