//! The `delete` and `deletecollection` verbs.

use admission::Operation;
use apimachinery::status::success_status;
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, Path, object};
use axum::body::Body;
use http::StatusCode;
use registry::options::Propagation;
use registry::{DeleteOptions, Deleted, DeletedCollection};
use serde_json::{Value, json};

use crate::handlers::admit::RequestAdmission;
use crate::handlers::scope::ResourceRequest;
use crate::handlers::{get, history};
use crate::request::{body, negotiate};
use crate::response::HandlerResult;
use crate::response::encode::{self, Encoder};
use crate::response::items::Items;

pub(crate) async fn delete(resource: &ResourceRequest<'_>, body: Body) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let encoder = Encoder::new(resource.call, kind)?;
    let (options, raw_options, dry_run) = delete_options(resource, body).await?;
    let mut context = resource.context();
    context.dry_run |= dry_run;
    // Upstream returns 202 for a pending deletion only if the client sent the legacy
    // `orphanDependents=false`.
    let wants_accepted = raw_options["orphanDependents"] == false;
    let admission_hook = RequestAdmission::new(resource, Operation::Delete, Some(raw_options));
    let deleted = server
        .registry
        .delete(&context, kind, resource.namespace(), resource.name(), &options, &admission_hook)
        .await?;
    let code = if !deleted.removed && wants_accepted { StatusCode::ACCEPTED } else { StatusCode::OK };
    respond(resource, &encoder, code, &deleted).await
}

async fn respond(
    resource: &ResourceRequest<'_>,
    encoder: &Encoder,
    code: StatusCode,
    deleted: &Deleted,
) -> HandlerResult {
    let kind = resource.kind;
    if !deleted.removed || resource.policy.returns_deleted_object {
        return encoder.object(code, &deleted.object).await;
    }
    let value = deleted.object.to_untyped_value().map_err(ApiError::internal)?;
    let status = success_status(&kind.group_resource(), resource.name(), object::uid(&value));
    Ok(encode::plain(resource.call, code, &status))
}

pub(crate) async fn delete_collection(resource: &ResourceRequest<'_>, body: Body) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let encoder = Encoder::new(resource.call, kind)?;
    let list = get::list_options(&resource.call.query)?;
    history::authorize_list(resource, &list).await?;
    let (options, raw_options, dry_run) = delete_options(resource, body).await?;
    let mut context = resource.context();
    context.dry_run |= dry_run;
    let admission_hook = RequestAdmission::new(resource, Operation::Delete, Some(raw_options));
    let DeletedCollection { items, bytes, omitted, revision } = server
        .registry
        .delete_collection(&context, kind, resource.namespace(), &list, &options, &admission_hook)
        .await?;
    if omitted > 0 {
        resource
            .call
            .warn(format!("the response would be too large, so it omits {omitted} of the deleted objects"));
    }
    resource.call.account.finish_handler(Some(bytes));
    encoder.list(json!({"resourceVersion": revision.to_string()}), Items::held(items)).await
}

/// Reads DeleteOptions from the body, or from the query if the body is empty. Returns the parsed options,
/// their raw JSON and whether they request a dry run.
async fn delete_options(
    resource: &ResourceRequest<'_>,
    body: Body,
) -> Result<(DeleteOptions, Value, bool), ApiError> {
    let call = resource.call;
    let bytes = body::read_body(body, None).await?;
    call.check_options(FieldErrors::new())?;
    let in_body = if bytes.is_empty() {
        None
    } else {
        body::parse_delete_options(&bytes, negotiate::body_encoding(&call.headers)?)?
    };
    if let Some(kind) =
        in_body.as_ref().map(object::kind).filter(|kind| !["", "DeleteOptions"].contains(kind))
    {
        return Err(ApiError::bad_request(format!(
            "the body of a delete request must be DeleteOptions, not {kind}"
        )));
    }
    let value = in_body.map_or_else(|| options_of_query(resource), Ok)?;
    let dry_run = value["dryRun"].as_array().is_some_and(|list| !list.is_empty());
    let options = parse(&value)?;
    if options.propagation.is_none()
        && let Some(warning) = resource.kind.default_propagation_warning()
    {
        call.warn(warning);
    }
    Ok((options, value, dry_run))
}

fn options_of_query(resource: &ResourceRequest<'_>) -> Result<Value, ApiError> {
    let query = &resource.call.query;
    let mut value = json!({});
    if let Some(seconds) = query.get("gracePeriodSeconds").filter(|text| !text.is_empty()) {
        let seconds: i64 = seconds
            .parse()
            .map_err(|_| ApiError::bad_request(format!("invalid gracePeriodSeconds: {seconds:?}")))?;
        value["gracePeriodSeconds"] = json!(seconds);
    }
    if let Some(policy) = query.get("propagationPolicy").filter(|text| !text.is_empty()) {
        value["propagationPolicy"] = json!(policy);
    }
    if query.get("orphanDependents").is_some_and(|text| !text.is_empty()) {
        value["orphanDependents"] = json!(query.flag("orphanDependents"));
    }
    Ok(value)
}

/// Parses and validates DeleteOptions.
pub(crate) fn parse(value: &Value) -> Result<DeleteOptions, ApiError> {
    if !value.is_object() {
        return Err(ApiError::bad_request("the body of a delete request must be a DeleteOptions object"));
    }
    let policy = value["propagationPolicy"].as_str();
    let orphan = value["orphanDependents"].as_bool();
    let path = Path::new("propagationPolicy");
    let mut errors = FieldErrors::new();
    if let (Some(policy), Some(_)) = (policy, orphan) {
        let reason = "orphanDependents and deletionPropagation cannot be both set";
        errors.push(FieldError::invalid(&path, policy, reason));
    }
    let propagation = match (policy, orphan) {
        (Some("Background"), _) | (None, Some(false)) => Some(Propagation::Background),
        (Some("Foreground"), _) => Some(Propagation::Foreground),
        (Some("Orphan"), _) | (None, Some(true)) => Some(Propagation::Orphan),
        (Some(other), _) => {
            let supported = ["Foreground", "Background", "Orphan", "nil"];
            errors.push(FieldError::not_supported(&path, other, &supported));
            None
        }
        (None, None) => None,
    };
    let dry_run = &value["dryRun"];
    if dry_run.as_array().into_iter().flatten().any(|value| value != "All") {
        errors.push(FieldError::not_supported(&Path::new("dryRun"), dry_run.clone(), &["All"]));
    }
    errors.aggregate(&GroupKind::new("meta.k8s.io", "DeleteOptions"), "")?;
    let text = |value: &Value| value.as_str().map(str::to_owned);
    Ok(DeleteOptions {
        grace_period_seconds: value["gracePeriodSeconds"].as_i64(),
        propagation,
        uid: text(&value["preconditions"]["uid"]),
        resource_version: text(&value["preconditions"]["resourceVersion"]),
    })
}
