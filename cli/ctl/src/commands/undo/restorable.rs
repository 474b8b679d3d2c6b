//! Decides which objects an undo writes, and in what form. Everything here is pure.

use serde_json::{Value, json};

use crate::api::{items, remove, text};
use crate::discovery::Resource;

/// Metadata that the server and controllers maintain, and that an update therefore takes from the live object.
const MAINTAINED: [&str; 9] = [
    "uid",
    "resourceVersion",
    "generation",
    "creationTimestamp",
    "deletionTimestamp",
    "deletionGracePeriodSeconds",
    "managedFields",
    "ownerReferences",
    "finalizers",
];

pub(super) fn is_terminating(object: &Value) -> bool {
    !object["metadata"]["deletionTimestamp"].is_null()
}

/// Returns the display name of the object's owner.
pub(super) fn owner(object: &Value) -> Option<String> {
    items(&object["metadata"]["ownerReferences"]).first().map(crate::printers::title)
}

/// Returns what an object declares, without its status and the maintained metadata.
pub(super) fn intent(object: &Value) -> Value {
    let mut object = object.clone();
    remove(&mut object, "/status");
    for field in MAINTAINED {
        remove(&mut object, &format!("/metadata/{field}"));
    }
    object
}

/// Returns whether a namespace is restored with the objects of this type.
pub(super) fn is_content(resource: &Resource) -> bool {
    resource.namespaced && resource.allows("list") && resource.allows("create") && resource.kind != "Event"
}

/// Returns whether a controller creates the object again, or it was on its way out.
pub(super) fn is_derived(resource: &Resource, object: &Value) -> bool {
    let metadata = &object["metadata"];
    owner(object).is_some()
        || is_terminating(object)
        || (resource.is("", "endpoints")
            && !metadata["labels"]["endpoints.kubernetes.io/managed-by"].is_null())
        || (resource.is("", "configmaps") && metadata["name"] == "kube-root-ca.crt")
}

/// Returns the position of an object in the order of creation: what others refer to comes first. A new quota
/// rejects everything until its usage has been calculated, so it comes last.
pub(super) fn order(resource: &Resource, object: &Value) -> u8 {
    match resource.plural.as_str() {
        "serviceaccounts" | "limitranges" => 0,
        _ if object["spec"].is_null() && object["roleRef"].is_null() => 1,
        "resourcequotas" => 4,
        "persistentvolumeclaims" | "services" | "networkpolicies" => 2,
        _ => 3,
    }
}

/// Returns the object to write so that `live`, which is `null` if it does not exist, declares what `old` did.
pub(super) fn restored(resource: &Resource, old: &Value, live: &Value) -> Value {
    let mut object = intent(old);
    if live.is_null() {
        unbind(resource, &mut object);
        return object;
    }
    for field in MAINTAINED.into_iter().filter(|field| !live["metadata"][field].is_null()) {
        object["metadata"][field] = live["metadata"][field].clone();
    }
    if !live["status"].is_null() {
        object["status"] = live["status"].clone();
    }
    object
}

/// Removes what tied an object to its old UID, node or volume.
fn unbind(resource: &Resource, object: &mut Value) {
    let stale: &[&str] = match (resource.group.as_str(), resource.plural.as_str()) {
        ("", "pods") => &["/spec/nodeName", "/spec/ephemeralContainers"],
        ("", "persistentvolumeclaims") => &[
            "/spec/volumeName",
            "/metadata/annotations/pv.kubernetes.io~1bind-completed",
            "/metadata/annotations/pv.kubernetes.io~1bound-by-controller",
            "/metadata/annotations/volume.kubernetes.io~1selected-node",
        ],
        ("", "secrets") if object["type"] == "kubernetes.io/service-account-token" => {
            &["/data", "/metadata/annotations/kubernetes.io~1service-account.uid"]
        }
        ("batch", "jobs") if object["spec"]["manualSelector"] != true => &[
            "/spec/selector",
            "/metadata/labels/controller-uid",
            "/metadata/labels/batch.kubernetes.io~1controller-uid",
            "/spec/template/metadata/labels/controller-uid",
            "/spec/template/metadata/labels/batch.kubernetes.io~1controller-uid",
        ],
        _ => &[],
    };
    for pointer in stale {
        remove(object, pointer);
    }
}

/// Removes the cluster IP or node ports of a Service if `causes` reject them, and returns whether it had any.
pub(super) fn release_addresses(service: &mut Value, causes: &[Value]) -> bool {
    let rejects = |name: &str| causes.iter().any(|cause| text(&cause["field"]).contains(name));
    let mut pointers = Vec::new();
    if rejects("clusterIP") {
        pointers.extend(["/spec/clusterIP".to_owned(), "/spec/clusterIPs".to_owned()]);
    }
    if rejects("nodePort") || rejects("healthCheckNodePort") {
        pointers.extend(
            (0..items(&service["spec"]["ports"]).len()).map(|at| format!("/spec/ports/{at}/nodePort")),
        );
        pointers.push("/spec/healthCheckNodePort".to_owned());
    }
    let is_service = [&service["apiVersion"], &service["kind"]] == [&json!("v1"), &json!("Service")];
    is_service && pointers.iter().filter_map(|pointer| remove(service, pointer)).count() > 0
}
