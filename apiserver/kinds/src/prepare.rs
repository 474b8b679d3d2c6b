//! What happens to an object before it is defaulted and validated: fields that the writer may not set
//! are dropped or brought back.
//!
//! The order is: read, default, admit, default again, prepare, validate. The name, UID and time of creation in the
//! metadata are set before [`for_create`]; the rest of the system's metadata is the registry's.

mod job;

mod qos;

mod service;

use apimachinery::object;
use serde_json::{Value, json};

use crate::Kind;
use crate::json::{Fields, at, ensure, list, same, text};

pub use qos::qos_class;

/// Before an object is created: the status goes, and the generation starts at 1.
pub fn for_create(kind: &Kind, object: &mut Value) {
    if kind.generation {
        object::set_generation(object, 1);
    }
    let Some(fields) = object.as_object_mut() else { return };
    match kind.gvk.kind.as_str() {
        // A kubelet registers its Node together with the status.
        "Node" => {}
        "Namespace" => {
            fields.insert("status".into(), json!({"phase": "Active"}));
            namespace_finalizer(fields);
        }
        "Pod" => {
            let spec = fields.get("spec").unwrap_or(&Value::Null);
            let mut status = json!({"phase": "Pending", "qosClass": qos_class(spec)});
            if !list(spec, &["schedulingGates"]).is_empty() {
                let created = fields.get("metadata").map(|metadata| at(metadata, &["creationTimestamp"]));
                status["conditions"] = json!([{
                    "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                    "message": "Scheduling is blocked due to non-empty scheduling gates",
                    "lastTransitionTime": created,
                }]);
            }
            fields.insert("status".into(), status);
        }
        "PersistentVolume" | "PersistentVolumeClaim" => {
            fields.insert("status".into(), json!({"phase": "Pending"}));
        }
        "Service" => {
            fields.insert("status".into(), json!({"loadBalancer": {}}));
            if let Some(spec) = ensure(fields, &["spec"]) {
                service::list_cluster_ip(spec);
            }
        }
        "Ingress" => {
            fields.insert("status".into(), json!({"loadBalancer": {}}));
        }
        "CustomResourceDefinition" => {
            let stored = stored_versions(fields, &[]);
            fields.insert(
                "status".into(),
                json!({"conditions": [], "acceptedNames": {"kind": "", "plural": ""}, "storedVersions": stored}),
            );
        }
        "Job" => {
            fields.insert("status".into(), json!({}));
            job::select_own_pods(fields);
        }
        _ if kind.has_status() => {
            fields.insert("status".into(), json!({}));
        }
        _ => {}
    }
}

/// Before an object is replaced through its main resource: the status stays what it was, and the
/// generation counts if the desired state changed.
pub fn for_update(kind: &Kind, new: &mut Value, old: &Value) {
    if kind.has_status() {
        bring_back(new, old, "status");
    }
    match kind.gvk.kind.as_str() {
        "Namespace" | "CertificateSigningRequest" => bring_back(new, old, "spec"),
        "Service" => service::keep_allocated(new, old),
        "CustomResourceDefinition" => {
            let before: Vec<&str> =
                list(old, &["status", "storedVersions"]).iter().filter_map(Value::as_str).collect();
            if let Some(fields) = new.as_object_mut() {
                let stored = stored_versions(fields, &before);
                if let Some(status) = ensure(fields, &["status"]) {
                    status.insert("storedVersions".into(), stored);
                }
            }
        }
        _ => {}
    }
    count_generation(kind, new, old);
}

/// Before an object is replaced through its status subresource: everything but the status stays what it
/// was.
pub fn for_status_update(kind: &Kind, new: &mut Value, old: &Value) {
    keep_all_but(new, old, &["status", "metadata"]);
    bring_back_generation(new, old);
    match kind.gvk.kind.as_str() {
        "Deployment" => bring_back_metadata(new, old, "labels"),
        "Pod" => pod_status(new, old),
        "CertificateSigningRequest" => keep_decisions(new, old),
        "CustomResourceDefinition" => keep_metadata(new, old),
        _ => {}
    }
}

/// Who may write only a part of an object does not decide who selects it, owns it or holds up its end.
fn keep_metadata(new: &mut Value, old: &Value) {
    for name in ["labels", "annotations", "finalizers", "ownerReferences"] {
        bring_back_metadata(new, old, name);
    }
}

/// Whoever signs certificates does not edit who approved them, or why.
fn keep_decisions(new: &mut Value, old: &Value) {
    let conditions = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten() {
        let name = text(condition, &["type"]);
        let is_decision = matches!(name, "Approved" | "Denied");
        let before = list(old, &["status", "conditions"]).iter().find(|old| text(old, &["type"]) == name);
        if let Some(before) = before.filter(|_| is_decision) {
            condition.clone_from(before);
        }
    }
}

/// Before an object is replaced through another subresource that has its own kind: `approval` of a
/// CertificateSigningRequest, `finalize` of a Namespace, `ephemeralcontainers` and `resize` of a Pod.
pub fn for_subresource_update(kind: &Kind, subresource: &str, new: &mut Value, old: &Value) {
    match subresource {
        "status" => for_status_update(kind, new, old),
        "finalize" => {
            bring_back(new, old, "status");
            bring_back_generation(new, old);
        }
        "approval" => {
            let conditions = at(new, &["status", "conditions"]).clone();
            keep_all_but(new, old, &["metadata"]);
            if let Some(status) = new.as_object_mut().and_then(|fields| ensure(fields, &["status"])) {
                status.insert("conditions".into(), conditions);
            }
        }
        "ephemeralcontainers" => {
            keep_metadata(new, old);
            let containers = at(new, &["spec", "ephemeralContainers"]).clone();
            keep_all_but(new, old, &["metadata"]);
            if let Some(spec) = new.as_object_mut().and_then(|fields| ensure(fields, &["spec"])) {
                spec.insert("ephemeralContainers".into(), containers);
            }
            count_generation(kind, new, old);
        }
        "resize" => {
            keep_metadata(new, old);
            resize(new, old);
            count_generation(kind, new, old);
        }
        _ => {}
    }
}

/// The generation is the old one, or one more if the desired state changed: whatever is neither metadata
/// nor status. Deployments also count their annotations, EndpointSlices also their labels.
fn count_generation(kind: &Kind, new: &mut Value, old: &Value) {
    let state = |object: &Value| -> Fields {
        let mut fields = object.as_object().cloned().unwrap_or_default();
        for name in ["apiVersion", "kind", "metadata", "status"] {
            fields.remove(name);
        }
        fields
    };
    let mut changed = kind.generation && !same(&Value::Object(state(new)), &Value::Object(state(old)));
    let metadata: &[&str] = match kind.gvk.kind.as_str() {
        "Deployment" => &["annotations"],
        "EndpointSlice" => &["labels", "annotations"],
        _ => &[],
    };
    for name in metadata {
        changed |= !same(at(new, &["metadata", name]), at(old, &["metadata", name]));
    }
    bring_back_generation(new, old);
    if changed {
        object::set_generation(new, object::generation(old) + 1);
    }
}

fn bring_back_generation(new: &mut Value, old: &Value) {
    bring_back_metadata(new, old, "generation");
}

fn bring_back(new: &mut Value, old: &Value, name: &str) {
    let Some(fields) = new.as_object_mut() else { return };
    match old.get(name) {
        Some(value) => {
            fields.insert(name.to_owned(), value.clone());
        }
        None => {
            fields.remove(name);
        }
    }
}

fn bring_back_metadata(new: &mut Value, old: &Value, name: &str) {
    let Some(metadata) = object::metadata_mut(new) else { return };
    match old.get("metadata").and_then(|metadata| metadata.get(name)) {
        Some(value) => {
            metadata.insert(name.to_owned(), value.clone());
        }
        None => {
            metadata.remove(name);
        }
    }
}

fn keep_all_but(new: &mut Value, old: &Value, own: &[&str]) {
    let Some(fields) = new.as_object_mut() else { return };
    // What did not change, as nearly always, is not copied.
    fields.retain(|name, value| match old.get(name) {
        _ if own.contains(&name.as_str()) => true,
        Some(before) => *before == *value,
        None => name == "apiVersion" || name == "kind",
    });
    for (name, value) in old.as_object().into_iter().flatten() {
        if !own.contains(&name.as_str()) && !fields.contains_key(name) {
            fields.insert(name.clone(), value.clone());
        }
    }
}

/// Every Namespace is kept until its contents are gone.
fn namespace_finalizer(fields: &mut Fields) {
    let Some(spec) = ensure(fields, &["spec"]) else { return };
    let finalizers = spec.entry("finalizers").or_insert_with(|| json!([]));
    if finalizers.is_null() {
        *finalizers = json!([]);
    }
    if let Some(items) = finalizers.as_array_mut()
        && !items.iter().any(|item| item == "kubernetes")
    {
        items.push(json!("kubernetes"));
    }
}

fn stored_versions(fields: &Fields, before: &[&str]) -> Value {
    let mut stored: Vec<Value> = before.iter().map(|name| Value::from(*name)).collect();
    let versions = fields.get("spec").map_or(&[][..], |spec| list(spec, &["versions"]));
    for version in versions.iter().filter(|version| version["storage"] == true) {
        let name = Value::from(text(version, &["name"]));
        if !stored.contains(&name) {
            stored.push(name);
        }
    }
    Value::Array(stored)
}

fn pod_status(new: &mut Value, old: &Value) {
    bring_back_metadata(new, old, "ownerReferences");
    let qos = at(old, &["status", "qosClass"]).clone();
    let Some(status) = new.as_object_mut().and_then(|fields| ensure(fields, &["status"])) else { return };
    if status.get("qosClass").is_none_or(Value::is_null) && !qos.is_null() {
        status.insert("qosClass".into(), qos);
    }
    for (one, many) in [("podIP", "podIPs"), ("hostIP", "hostIPs")] {
        let first = status.get(many).and_then(|ips| ips.get(0)).and_then(|ip| ip.get("ip")).cloned();
        match (status.get(one).and_then(Value::as_str).map(str::to_owned), first) {
            (Some(ip), None) if !ip.is_empty() && one == "podIP" => {
                status.insert(many.into(), json!([{"ip": ip}]));
            }
            (None, Some(ip)) => {
                status.insert(one.into(), ip);
            }
            _ => {}
        }
    }
}

/// Takes only the resources from the new Pod: its own, and those of the containers with their resize
/// policies. Containers stay in the order in which they come, for validation to see.
fn resize(new: &mut Value, old: &Value) {
    let wanted = new.clone();
    keep_all_but(new, old, &["metadata"]);
    let Some(spec) = new.get_mut("spec").and_then(Value::as_object_mut) else { return };
    if let Some(resources) = wanted["spec"].get("resources") {
        spec.insert("resources".into(), resources.clone());
    }
    for name in ["containers", "initContainers"] {
        let before = list(old, &["spec", name]);
        let containers = list(&wanted, &["spec", name]).iter().map(|container| {
            let Some(same) = before.iter().find(|item| item["name"] == container["name"]) else {
                return container.clone();
            };
            let mut merged = same.clone();
            for field in ["resources", "resizePolicy"] {
                if let Some(value) = container.get(field) {
                    merged[field] = value.clone();
                }
            }
            merged
        });
        spec.insert(name.into(), Value::Array(containers.collect()));
    }
}
