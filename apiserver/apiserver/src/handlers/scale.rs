//! The `scale` subresource: the replicas of whatever can be scaled.

use admission::Operation;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, GroupVersionKind, Path, object, time};
use axum::body::Body;
use http::StatusCode;
use jiff::Timestamp;
use kinds::Kind;
use registry::{ReadAt, Update, UpdatePart};
use serde_json::{Value, json};

use super::gate::AdmissionGate;
use super::patch::Patch;
use super::{Resource, decode};
use crate::encode;
use crate::negotiate::View;
use crate::response::Answer;

pub(super) async fn get(resource: &Resource<'_>) -> Answer {
    let registry = &resource.server.registry;
    let stored = registry.get(resource.kind, resource.namespace(), resource.name(), ReadAt::Newest).await?;
    let mut scale = scale_of(resource.kind, &registry.decode(resource.kind, &stored)?)?;
    if resource.call.format()?.view == View::Table {
        scale = table(&scale, resource.call.now);
    }
    Ok(encode::plain(resource.call, StatusCode::OK, &scale))
}

/// What `kubectl get --subresource=scale` shows.
fn table(scale: &Value, now: Timestamp) -> Value {
    let headings = [("Name", "string"), ("Desired", "integer"), ("Available", "integer"), ("Age", "string")];
    let definitions = headings.map(
        |(name, cells)| json!({"name": name, "type": cells, "format": "", "description": "", "priority": 0}),
    );
    let metadata = &scale["metadata"];
    let created = metadata["creationTimestamp"].as_str().and_then(time::parse_time);
    let age = created.map(|created| kinds::table::human_duration(now.as_second() - created));
    json!({
        "kind": "Table",
        "apiVersion": "meta.k8s.io/v1",
        "metadata": {"resourceVersion": metadata["resourceVersion"]},
        "columnDefinitions": definitions,
        "rows": [{
            "cells": [metadata["name"], scale["spec"]["replicas"], scale["status"]["replicas"], age],
            "object": {"kind": "PartialObjectMetadata", "apiVersion": "meta.k8s.io/v1", "metadata": metadata},
        }],
    })
}

pub(super) async fn update(resource: &Resource<'_>, body: Body) -> Answer {
    let scale = decode::body(resource, &scale_kind(resource.kind), body).await?;
    decode::check_name(resource, &scale)?;
    decode::check_namespace(resource, &scale)?;
    set(resource, &|_| Ok(scale.clone())).await
}

pub(super) async fn patch(resource: &Resource<'_>, body: Body) -> Answer {
    let patch = Patch::read(resource, body).await?;
    let kind = scale_kind(resource.kind);
    let change = |current: &Value| -> Result<Value, ApiError> {
        let mut scale = match &patch {
            Patch::Apply { .. } => return Err(ApiError::bad_request("apply is not served for scale")),
            // A Scale has no lists that merge, so both merges are the same.
            Patch::Strategic(changes) | Patch::Merge(changes) => {
                apimachinery::patch::merge_patch::apply(current, changes)
            }
            Patch::Json(_) => patch.to(resource, current)?,
        };
        patch.check(resource, &kind, &mut scale)?;
        decode::check_name(resource, &scale).map(|()| scale)
    };
    set(resource, &change).await
}

/// Sets the replicas to what `change` makes of the present Scale.
async fn set(
    resource: &Resource<'_>,
    change: &(dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
) -> Answer {
    let (server, kind) = (resource.server, resource.kind);
    let context = resource.context();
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
        object["spec"]["replicas"] = json!(replicas);
        let version = object::resource_version(&scale);
        if !version.is_empty() {
            object::set_resource_version(&mut object, version);
        }
        let uid = object::uid(&scale);
        if !uid.is_empty() {
            object::set_uid(&mut object, uid);
        }
        Ok(object)
    };
    let update = Update {
        namespace: resource.namespace(),
        name: resource.name(),
        subresource: "scale",
        part: UpdatePart::Main,
        change: &change_object,
    };
    let gate = AdmissionGate::new(resource, Operation::Update, None);
    let stored = server.registry.update(&context, kind, &update, &gate).await?;
    let scale = scale_of(kind, &server.registry.decode(kind, &stored)?)?;
    Ok(encode::plain(resource.call, StatusCode::OK, &scale))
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
    let selector = selector_text(object::get_path(object, paths.selector.as_deref().unwrap_or_default()));
    if !selector.is_empty() {
        status["selector"] = json!(selector);
    }
    Ok(json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": metadata,
        "spec": {"replicas": number(&paths.spec_replicas)},
        "status": status,
    }))
}

/// A selector as text, be it an object or a bare map of labels.
fn selector_text(selector: Option<&Value>) -> String {
    use apimachinery::selector::LabelSelector;
    let Some(Value::Object(fields)) = selector else { return String::new() };
    if fields.contains_key("matchLabels") || fields.contains_key("matchExpressions") {
        return LabelSelector::from_value(selector).map(|selector| selector.to_string()).unwrap_or_default();
    }
    LabelSelector::from_match_labels(fields).to_string()
}
