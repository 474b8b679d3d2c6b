//! The `scale` subresource, for any kind that declares scale paths.

use admission::Operation;
use apimachinery::selector::LabelSelector;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, GroupVersionKind, Path, object, time};
use axum::body::Body;
use http::StatusCode;
use jiff::Timestamp;
use kinds::Kind;
use registry::{RequestContext, Update, UpdatePart};
use serde_json::{Value, json};

use crate::handlers::admit::{Projection, RequestAdmission};
use crate::handlers::decode;
use crate::handlers::patch::Patch;
use crate::handlers::scope::ResourceRequest;
use crate::request::negotiate::{Format, View};
use crate::response::{HandlerResult, encode};

pub(crate) async fn get(resource: &ResourceRequest<'_>) -> HandlerResult {
    let mut scale = scale_of(resource.kind, &resource.read(resource.kind, resource.name()).await?)?;
    let is_protobuf = resource.call.protobuf_view(resource.kind).is_some();
    let format = if is_protobuf { Format::JSON } else { resource.call.format()? };
    if format.view == View::Table {
        scale = table(&scale, format.meta_version, resource.call.now);
    }
    Ok(encode::plain(resource.call, StatusCode::OK, &scale))
}

/// Builds the Table that `kubectl get --subresource=scale` prints.
fn table(scale: &Value, api_version: &str, now: Timestamp) -> Value {
    let headings = [("Name", "string"), ("Desired", "integer"), ("Available", "integer"), ("Age", "string")];
    let definitions = headings.map(
        |(name, cells)| json!({"name": name, "type": cells, "format": "", "description": "", "priority": 0}),
    );
    let metadata = &scale["metadata"];
    let created = metadata["creationTimestamp"].as_str().and_then(time::parse_time);
    let age = created.map(|created| kinds::table::human_duration(now.as_second() - created));
    json!({
        "kind": "Table",
        "apiVersion": api_version,
        "metadata": {"resourceVersion": metadata["resourceVersion"]},
        "columnDefinitions": definitions,
        "rows": [{
            "cells": [metadata["name"], scale["spec"]["replicas"].as_i64().unwrap_or(0), scale["status"]["replicas"], age],
            "object": {"kind": "PartialObjectMetadata", "apiVersion": api_version, "metadata": metadata},
        }],
    })
}

pub(crate) async fn update(resource: &ResourceRequest<'_>, body: Body) -> HandlerResult {
    let scale = decode::body(resource, &scale_kind(resource.kind), body).await?;
    decode::check_name(resource, &scale)?;
    decode::check_namespace(resource, &scale)?;
    set(resource, &|_| Ok(scale.clone())).await
}

pub(crate) async fn patch(resource: &ResourceRequest<'_>, body: Body) -> HandlerResult {
    let patch = Patch::read(resource, body).await?;
    if let Patch::Apply { config, force } = &patch {
        return apply(resource, config, *force).await;
    }
    let kind = scale_kind(resource.kind);
    let change = |current: &Value| -> Result<Value, ApiError> {
        let mut scale = match &patch {
            // A Scale has no lists, so a strategic merge patch is equivalent to a merge patch.
            Patch::Strategic(changes) => apimachinery::patch::merge_patch::apply(current, changes),
            _ => patch.patched(resource, current)?,
        };
        patch.check(resource, &kind, &mut scale)?;
        decode::check_name(resource, &scale).map(|()| scale)
    };
    set(resource, &change).await
}

/// Applies a Scale as a configuration of the object itself, so that the replicas have the same owners through
/// both endpoints.
async fn apply(resource: &ResourceRequest<'_>, scale: &Value, force: bool) -> HandlerResult {
    let paths = resource.kind.scale.as_ref().ok_or_else(ApiError::no_such_path)?;
    if !object::name(scale).is_empty() {
        decode::check_name(resource, scale)?;
    }
    let mut config = json!({"apiVersion": resource.kind.api_version(), "kind": resource.kind.gvk.kind});
    copy_preconditions(scale, &mut config);
    if let Some(replicas) = scale["spec"].get("replicas") {
        set_path(&mut config, &paths.spec_replicas, replicas.clone())?;
    }
    let patch = Patch::Apply { config, force };
    let context = RequestContext { is_apply: true, ..resource.context() };
    write(resource, &context, &|current| patch.patched(resource, current)).await
}

/// Sets the object's replicas from the Scale that `change` computes from the current one.
async fn set(
    resource: &ResourceRequest<'_>,
    change: &(dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
) -> HandlerResult {
    let kind = resource.kind;
    let paths = kind.scale.as_ref().ok_or_else(ApiError::no_such_path)?;
    let change_object = |current: &Value| -> Result<Value, ApiError> {
        let scale = change(&scale_of(kind, current)?)?;
        let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
        if replicas < 0 {
            let mut errors = FieldErrors::new();
            let path = Path::new("spec").child("replicas");
            errors.push(FieldError::invalid(&path, replicas, "must be greater than or equal to 0"));
            return Err(ApiError::invalid(&GroupKind::new("autoscaling", "Scale"), resource.name(), &errors));
        }
        let mut object = current.clone();
        set_path(&mut object, &paths.spec_replicas, json!(replicas))?;
        copy_preconditions(&scale, &mut object);
        Ok(object)
    };
    write(resource, &resource.context(), &change_object).await
}

fn copy_preconditions(scale: &Value, object: &mut Value) {
    let (version, uid) = (object::resource_version(scale), object::uid(scale));
    if !version.is_empty() {
        object::set_resource_version(object, version);
    }
    if !uid.is_empty() {
        object::set_uid(object, uid);
    }
}

/// Updates the object and responds with its Scale.
async fn write(
    resource: &ResourceRequest<'_>,
    context: &RequestContext,
    change: &(dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let update = Update {
        namespace: resource.namespace(),
        name: resource.name(),
        subresource: "scale",
        part: UpdatePart::Main,
        change,
    };
    let admission_hook = RequestAdmission::new(resource, Operation::Update, None).through(Projection {
        gvk: scale_kind(kind),
        read: scale_of,
        write: |kind, scale, object| {
            let paths = kind.scale.as_ref().ok_or_else(ApiError::no_such_path)?;
            set_path(object, &paths.spec_replicas, json!(scale["spec"]["replicas"].as_i64().unwrap_or(0)))
        },
    });
    let stored = server.registry.update(context, kind, &update, &admission_hook).await?;
    let scale = scale_of(kind, &registry::decode(kind, &stored).await?)?;
    Ok(encode::plain(resource.call, StatusCode::OK, &scale))
}

/// Sets the field at a dotted path, creating any missing parents.
fn set_path(object: &mut Value, path: &str, value: Value) -> Result<(), ApiError> {
    let mut field = object;
    for name in path.split('.') {
        if !field.is_object() && !field.is_null() {
            return Err(ApiError::bad_request(format!("cannot set {path}: its parent is not an object")));
        }
        field = &mut field[name];
    }
    *field = value;
    Ok(())
}

fn scale_kind(kind: &Kind) -> GroupVersionKind {
    let declared = kind.subresource("scale").and_then(|subresource| subresource.kind.clone());
    declared.unwrap_or_else(|| GroupVersionKind::new("autoscaling", "v1", "Scale"))
}

fn scale_of(kind: &Kind, object: &Value) -> Result<Value, ApiError> {
    let paths = kind.scale.as_ref().ok_or_else(ApiError::no_such_path)?;
    let number = |path: &str| object::get_path(object, path).and_then(Value::as_i64).unwrap_or(0);
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object["metadata"].get(field) {
            metadata[field] = value.clone();
        }
    }
    let mut status = json!({"replicas": number(&paths.status_replicas)});
    let selector = selector_text(paths.selector.as_ref().and_then(|path| object::get_path(object, path)));
    if !selector.is_empty() {
        status["selector"] = json!(selector);
    }
    let replicas = number(&paths.spec_replicas);
    Ok(json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": metadata,
        "spec": if replicas == 0 { json!({}) } else { json!({"replicas": replicas}) },
        "status": status,
    }))
}

/// Returns the string form of a selector given as a `LabelSelector`, a label map or a string.
fn selector_text(selector: Option<&Value>) -> String {
    let fields = match selector {
        Some(Value::Object(fields)) => fields,
        Some(Value::String(text)) => return text.clone(),
        _ => return String::new(),
    };
    if fields.contains_key("matchLabels") || fields.contains_key("matchExpressions") {
        return LabelSelector::from_value(selector).map(|selector| selector.to_string()).unwrap_or_default();
    }
    LabelSelector::from_match_labels(fields).to_string()
}
