//! Request body decoding, pruning and server-side field validation (KEP-2885).

use std::collections::HashSet;

use apimachinery::decode::{self, FieldValidation};
use apimachinery::{ApiError, FieldErrors, GroupVersionKind, object};
use axum::body::Body;
use bytes::Bytes;
use serde_json::Value;

use crate::handlers::scope::ResourceRequest;
use crate::request::negotiate::{self, BodyEncoding, Encoding};
use crate::request::{body, duplicate_keys};

/// Decodes the body of a create or update as `expected`, validates it against the schema and prunes unknown
/// fields.
pub(crate) async fn body(
    resource: &ResourceRequest<'_>,
    expected: &GroupVersionKind,
    body: Body,
) -> Result<Value, ApiError> {
    let encoding = negotiate::body_encoding(&resource.call.headers)?;
    let bytes = body::read_body(body, None).await?;
    resource.call.check_options(FieldErrors::new())?;
    let object = object_from(resource, expected, &bytes, encoding)?;
    resource.call.account.require_for(&object)?;
    Ok(object)
}

/// Decodes an object from bytes. See [`body`].
pub(crate) fn object_from(
    resource: &ResourceRequest<'_>,
    expected: &GroupVersionKind,
    bytes: &Bytes,
    encoding: BodyEncoding,
) -> Result<Value, ApiError> {
    let (mut value, duplicates) = match encoding {
        BodyEncoding::Text(Encoding::Json) => decode::from_slice(bytes).map_err(|error| {
            ApiError::bad_request(format!(
                "the request body is not valid JSON for a {}: {error}",
                expected.kind
            ))
        })?,
        BodyEncoding::Text(encoding) => {
            let value = body::parse_value(bytes, encoding)?;
            check_duplicate_keys(resource, bytes)?;
            (value, Vec::new())
        }
        BodyEncoding::Protobuf => (body::parse_protobuf(bytes, expected)?, Vec::new()),
    };
    set_type(&mut value, expected)?;
    check(resource, expected, &mut value, &duplicates, &|_, reason| {
        decode::cannot_be_handled(expected, reason)
    })?;
    dedup_owner_references(resource, &mut value);
    Ok(value)
}

/// Reports the duplicate keys of a YAML body as `fieldValidation` asks.
pub(super) fn check_duplicate_keys(resource: &ResourceRequest<'_>, body: &[u8]) -> Result<(), ApiError> {
    let validation =
        resource.call.query.get("fieldValidation").and_then(FieldValidation::parse).unwrap_or_default();
    // JSON is written by programs, and parsing it a second time would slow down most apply requests.
    if validation == FieldValidation::Ignore || body.starts_with(b"{") {
        return Ok(());
    }
    let duplicates = duplicate_keys::find(body);
    if validation == FieldValidation::Strict && !duplicates.is_empty() {
        return Err(ApiError::bad_request(format!(
            "error strict decoding YAML: error converting YAML to JSON: yaml: unmarshal errors:\n  {}",
            duplicates.join("\n  ")
        )));
    }
    duplicates.into_iter().for_each(|duplicate| resource.call.warn(duplicate));
    Ok(())
}

/// Drops repeated owner references, with a warning.
pub(crate) fn dedup_owner_references(resource: &ResourceRequest<'_>, object: &mut Value) {
    let owners = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut);
    let Some(owners) = owners.filter(|owners| owners.len() > 1) else { return };
    let (mut seen, mut repeated) = (HashSet::new(), Vec::new());
    owners.retain(|owner| {
        let is_first = seen.insert(owner.clone());
        if !is_first {
            repeated.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
        is_first
    });
    if !repeated.is_empty() {
        resource.call.warn(format!(
                ".metadata.ownerReferences contains duplicate entries; API server dedups owner references in \
             1.20+, and may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) \
             observed: {}", repeated.join(", ")));
    }
}

/// Validates `value` against the schema of `kind` and prunes it. Unknown fields become warnings or an error,
/// depending on `fieldValidation`. `reject` builds the error from the object and the reason.
pub(crate) fn check(
    resource: &ResourceRequest<'_>,
    kind: &GroupVersionKind,
    value: &mut Value,
    duplicates: &[apimachinery::schema::DecodeIssue],
    reject: &dyn Fn(&Value, String) -> ApiError,
) -> Result<(), ApiError> {
    let validation = resource.call.query.get("fieldValidation").and_then(FieldValidation::parse);
    let Some(schema) = resource.call.catalog.body_schema(kind) else {
        return Err(ApiError::internal(format_args!("no schema found for {kind}")));
    };
    let definition = resource.kind.definition.as_ref().filter(|_| *kind == resource.kind.gvk);
    let mut issues = definition.map(|definition| definition.prune(value)).unwrap_or_default();
    issues.extend_from_slice(duplicates);
    let schema = definition.map_or(schema, |definition| definition.decoding_schema());
    let is_update = resource.call.info.verb != "create"
        && !negotiate::content_type(&resource.call.headers).contains("apply");
    let resets_managers =
        is_update && value["metadata"]["managedFields"].as_array().is_some_and(Vec::is_empty);
    let checked = decode::check_and_prune(value, &issues, schema, validation.unwrap_or_default());
    for warning in checked.map_err(|error| reject(value, error.to_string()))? {
        resource.call.warn(warning);
    }
    // An empty list is pruned like any zero value, so pass the reset on in its other form.
    if resets_managers && let Some(metadata) = value.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.insert("managedFields".to_owned(), serde_json::json!([{}]));
    }
    Ok(())
}

/// Checks that `apiVersion` and `kind` match `expected`, and fills them in if they are absent.
fn set_type(value: &mut Value, expected: &GroupVersionKind) -> Result<(), ApiError> {
    if !value.is_object() {
        return Err(decode::cannot_be_handled(expected, "the request body is not an object"));
    }
    let api_version = expected.group_version().to_string();
    let (found_version, found_kind) = (object::api_version(value), object::kind(value));
    // Older clients send the beta Eviction, which has the same fields.
    let is_beta_eviction =
        expected.kind == "Eviction" && expected.group == "policy" && found_version == "policy/v1beta1";
    if !found_version.is_empty() && found_version != api_version && !is_beta_eviction {
        return Err(ApiError::bad_request(format!(
            "the API version in the data ({found_version}) does not match the expected API version ({api_version})"
        )));
    }
    if !found_kind.is_empty() && found_kind != expected.kind {
        return Err(ApiError::bad_request(format!(
            "{found_kind} in version {:?} cannot be handled as a {}",
            expected.version, expected.kind
        )));
    }
    object::set_type_meta(value, &api_version, &expected.kind);
    Ok(())
}

/// Checks that the namespace in the body, if set, matches the one in the path. That of a cluster-scoped object,
/// which templates often set, is dropped by the registry.
pub(crate) fn check_namespace(resource: &ResourceRequest<'_>, value: &Value) -> Result<(), ApiError> {
    let found = object::namespace(value);
    if found.is_empty() || !resource.kind.namespaced() || found == resource.namespace() {
        return Ok(());
    }
    Err(ApiError::bad_request(
        "the namespace of the provided object does not match the namespace sent on the request",
    ))
}

/// Checks that the name in the body matches the one in the path.
pub(crate) fn check_name(resource: &ResourceRequest<'_>, value: &Value) -> Result<(), ApiError> {
    let (found, wanted) = (object::name(value), resource.name());
    if found.is_empty() {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({wanted} based on URL) was undeterminable: name must be provided"
        )));
    }
    if found != wanted {
        return Err(ApiError::bad_request(format!(
            "the name of the object ({found}) does not match the name on the URL ({wanted})"
        )));
    }
    Ok(())
}
