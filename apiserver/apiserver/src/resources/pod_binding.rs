//! The `pods/binding` subresource and the legacy `bindings` resource. The upstream counterpart is
//! `BindingREST` in `pkg/registry/core/pod/storage`.

use admission::Operation;
use apimachinery::{ApiError, FieldError, GroupVersionKind, Path, object, time};
use axum::body::Body;
use http::Request;
use kinds::Kind;
use registry::{Update, UpdatePart};
use serde_json::{Value, json};

use crate::handlers::admit::{self, RequestAdmission};
use crate::handlers::decode;
use crate::handlers::scope::ResourceRequest;
use crate::response::{HandlerResult, encode};

/// Assigns a Pod to a node. Fails with 409 if the Pod is already assigned.
pub(super) async fn create(resource: &ResourceRequest<'_>, request: Request<Body>) -> HandlerResult {
    let server = resource.server;
    let pods = resource.stored_kind("", "pods")?;
    let binding =
        admit::body(resource, &GroupVersionKind::new("", "v1", "Binding"), request.into_body()).await?;
    decode::check_namespace(resource, &binding)?;
    let name = object::name(&binding).to_owned();
    if !resource.name().is_empty() && name != resource.name() {
        return Err(ApiError::bad_request("name in URL does not match name in Binding object"));
    }
    let node = binding["target"]["name"].as_str().unwrap_or_default().to_owned();
    if node.is_empty() {
        return Err(ApiError::bad_request("Binding is invalid: target.name: Required value"));
    }
    if let Some(kind) = binding["target"]["kind"].as_str().filter(|kind| !matches!(*kind, "" | "Node")) {
        let error = FieldError::not_supported(&Path::new("target.kind"), kind, &["Node", "<empty>"]);
        return Err(ApiError::bad_request(format!("Binding is invalid: {error}")));
    }
    let stamp = time::format_time(resource.call.now.as_second());
    let change = |current: &Value| bind(pods, current, &binding, &node, &stamp);
    let update = Update {
        namespace: resource.namespace(),
        name: &name,
        subresource: "binding",
        part: UpdatePart::Exact,
        change: &change,
    };
    let on_pods = ResourceRequest { kind: pods, ..*resource };
    let admission_hook = RequestAdmission::new(&on_pods, Operation::Create, None);
    server.registry.update(&resource.context(), pods, &update, &admission_hook).await?;
    Ok(encode::created(resource.call))
}

fn bind(pods: &Kind, current: &Value, binding: &Value, node: &str, stamp: &str) -> Result<Value, ApiError> {
    let (gr, name) = (pods.group_resource(), object::name(current));
    if object::deletion_timestamp(current).is_some() {
        return Err(ApiError::conflict(
            &gr,
            name,
            format_args!("pod {name} is being deleted, cannot be assigned to a host"),
        ));
    }
    let assigned = current["spec"]["nodeName"].as_str().unwrap_or_default();
    if !assigned.is_empty() {
        return Err(ApiError::conflict(
            &gr,
            name,
            format_args!("pod {name} is already assigned to node {assigned:?}"),
        ));
    }
    if current["spec"]["schedulingGates"].as_array().is_some_and(|gates| !gates.is_empty()) {
        return Err(ApiError::conflict(
            &gr,
            name,
            format_args!("pod {name} has non-empty .spec.schedulingGates"),
        ));
    }
    let wanted_uid = object::uid(binding);
    if !wanted_uid.is_empty() && wanted_uid != object::uid(current) {
        return Err(ApiError::uid_mismatch(&gr, name, wanted_uid, object::uid(current)));
    }
    let mut pod = current.clone();
    let version = object::resource_version(binding);
    if !version.is_empty() {
        object::set_resource_version(&mut pod, version);
    }
    pod["spec"]["nodeName"] = json!(node);
    for (key, value) in object::annotations(binding) {
        object::set_annotation(&mut pod, key, value);
    }
    for (key, value) in object::labels(binding) {
        object::set_label(&mut pod, key, value);
    }
    set_scheduled(&mut pod, stamp);
    Ok(pod)
}

fn set_scheduled(pod: &mut Value, stamp: &str) {
    let scheduled = json!({
        "type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": stamp,
    });
    let generation = object::generation(pod);
    let Some(fields) = pod.as_object_mut() else { return };
    let status = fields.entry("status").or_insert_with(|| json!({}));
    if let Some(status) = status.as_object_mut() {
        // The nomination is obsolete once the Pod is bound.
        status.remove("nominatedNodeName");
    }
    let mut conditions = status["conditions"].as_array().cloned().unwrap_or_default();
    conditions.retain(|condition| condition["type"] != "PodScheduled");
    let mut scheduled = scheduled;
    if generation > 0 {
        scheduled["observedGeneration"] = json!(generation);
    }
    conditions.push(scheduled);
    status["conditions"] = Value::Array(conditions);
}
