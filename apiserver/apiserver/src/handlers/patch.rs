//! The `patch` verb: JSON patch, JSON merge patch, strategic merge patch and server-side apply.

use admission::Operation;
use apimachinery::json::go_text;
use apimachinery::patch::{apply, json_patch, merge_patch, strategic};
use apimachinery::{ApiError, FieldError, FieldErrors, GroupKind, GroupVersionKind, Path, object, time};
use axum::body::Body;
use bytes::Bytes;
use http::StatusCode;

use registry::{RequestContext, Update, UpdatePart};
use serde_json::{Value, json};

use crate::handlers::admit::RequestAdmission;
use crate::handlers::decode;
use crate::handlers::scope::ResourceRequest;
use crate::request::body;
use crate::request::negotiate::{self, Encoding};
use crate::response::HandlerResult;
use crate::response::encode::Encoder;

const JSON_PATCH: &str = "application/json-patch+json";
const MERGE_PATCH: &str = "application/merge-patch+json";
const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";
const APPLY_YAML: &str = "application/apply-patch+yaml";

/// A parsed patch.
pub(crate) enum Patch {
    Json(Value),
    Merge(Value),
    Strategic(Value),
    Apply { config: Value, force: bool },
}

impl Patch {
    /// Reads and parses the request body according to its `Content-Type`.
    pub(crate) async fn read(resource: &ResourceRequest<'_>, body: Body) -> Result<Patch, ApiError> {
        let patch = Patch::parse(resource, body::read_body(body, None).await?)?;
        let (Patch::Json(value)
        | Patch::Merge(value)
        | Patch::Strategic(value)
        | Patch::Apply { config: value, .. }) = &patch;
        resource.call.account.require_for(value)?;
        Ok(patch)
    }

    fn parse(resource: &ResourceRequest<'_>, bytes: Bytes) -> Result<Patch, ApiError> {
        let media_type = negotiate::content_type(&resource.call.headers);
        let json = |bytes: &Bytes| -> Result<Value, ApiError> {
            apimachinery::decode::from_slice(bytes)
                .map(|(value, _)| value)
                .map_err(|error| ApiError::bad_request(format!("error decoding patch: {error}")))
        };
        Patch::check_options(resource, media_type == APPLY_YAML)?;
        match media_type.as_str() {
            JSON_PATCH => Ok(Patch::Json(json(&bytes)?)),
            MERGE_PATCH => Ok(Patch::Merge(json(&bytes)?)),
            // Custom resources declare no patch strategies.
            other if resource.kind.definition.is_some() && other != APPLY_YAML => {
                Err(ApiError::unsupported_media_type(&[JSON_PATCH, MERGE_PATCH, APPLY_YAML]))
            }
            STRATEGIC_PATCH => Ok(Patch::Strategic(json(&bytes)?)),
            APPLY_YAML => {
                let config = body::parse_value(&bytes, Encoding::Yaml).map_err(|error| {
                    ApiError::bad_request(format!("error decoding YAML: {}", error.message))
                })?;
                decode::check_duplicate_keys(resource, &bytes)?;
                Patch::apply(resource, config)
            }
            _ => {
                Err(ApiError::unsupported_media_type(&[JSON_PATCH, MERGE_PATCH, STRATEGIC_PATCH, APPLY_YAML]))
            }
        }
    }

    fn check_options(resource: &ResourceRequest<'_>, is_apply: bool) -> Result<(), ApiError> {
        let is_set = |name: &str| resource.call.query.get(name).is_some_and(|text| !text.is_empty());
        let mut errors = FieldErrors::new();
        if is_apply && !is_set("fieldManager") {
            errors.push(FieldError::required(&Path::new("fieldManager"), "is required for apply patch"));
        }
        if !is_apply && is_set("force") {
            let reason = "may not be specified for non-apply patch";
            errors.push(FieldError::forbidden(&Path::new("force"), reason));
        }
        resource.call.check_options(errors)
    }

    fn apply(resource: &ResourceRequest<'_>, mut config: Value) -> Result<Patch, ApiError> {
        if !config.is_object() {
            return Err(ApiError::bad_request("error decoding YAML: the configuration is not an object"));
        }
        let kind = resource.kind;
        let body_kind =
            kind.subresource(&resource.call.info.subresource).and_then(|found| found.kind.as_ref());
        let expected = body_kind.unwrap_or(&kind.gvk);
        let (version, name) = (object::api_version(&config), object::kind(&config));
        if version != expected.group_version().to_string() || name != expected.kind {
            return Err(ApiError::bad_request(format!(
                "Incorrect version specified in apply patch. Specified patch version: {version}, {name}; expected: {}, {}",
                expected.group_version(),
                expected.kind
            )));
        }
        // Undeclared fields cannot have an owner, so upstream rejects them regardless of `fieldValidation`.
        let schema = resource.call.catalog.body_schema(expected).unwrap_or(kind.schema());
        apply::check_declared(&config, schema)?;
        // As upstream, the values of built-in kinds are compared as written, so `1000m` conflicts with `1`.
        let written = kind.is_builtin().then(|| config.clone());
        decode::check(resource, expected, &mut config, &[], &|config, reason| {
            apply::untyped(config, reason).into()
        })?;
        if let Some(written) = written {
            config = written;
            schema.prune(&mut config);
        }
        Ok(Patch::Apply { config, force: resource.call.query.flag("force") })
    }

    /// Applies the patch to `current`. The result is not validated.
    pub(crate) fn patched(&self, resource: &ResourceRequest<'_>, current: &Value) -> Result<Value, ApiError> {
        let schema = resource.kind.schema();
        Ok(match self {
            Patch::Json(operations) => json_patch::apply(current, operations)?,
            Patch::Merge(patch) => merge_patch::apply(current, patch),
            Patch::Strategic(patch) => strategic::apply(current, patch, schema)?,
            Patch::Apply { config, force } => {
                let manager = resource.call.field_manager();
                let stamp = time::format_time(resource.call.now.as_second());
                let subresource = &resource.call.info.subresource;
                let writer = apply::Writer {
                    manager: &manager,
                    api_version: &resource.kind.api_version(),
                    subresource,
                    time: &stamp,
                    reset_fields: resource.kind.reset_fields(subresource),
                };
                apply::apply(current, config, schema, writer, *force)?
            }
        })
    }

    /// Validates and prunes the patched object like a request body. As upstream, the error quotes the patch
    /// for a strategic merge patch and the patched object otherwise.
    pub(crate) fn check(
        &self,
        resource: &ResourceRequest<'_>,
        kind: &GroupVersionKind,
        new: &mut Value,
    ) -> Result<(), ApiError> {
        decode::check(resource, kind, new, &[], &|new, reason| {
            let shown = match self {
                Patch::Strategic(patch) => go_text(patch),
                _ => new.to_string(),
            };
            invalid_patch(shown, reason)
        })
    }

    /// Applies the patch to `current` and validates the result.
    fn change(&self, resource: &ResourceRequest<'_>, current: &Value) -> Result<Value, ApiError> {
        let mut new = self.patched(resource, current)?;
        // As upstream, a strategic merge patch may name any type, which is ignored.
        if let (Patch::Strategic(_), Some(fields)) = (self, new.as_object_mut()) {
            fields.extend(["apiVersion", "kind"].map(|name| (name.to_owned(), current[name].clone())));
        }
        if object::api_version(&new) != object::api_version(current)
            || object::kind(&new) != object::kind(current)
        {
            return Err(invalid_patch(
                new.to_string(),
                "a patch cannot change apiVersion or kind".to_owned(),
            ));
        }
        // Unlike in an update, the UID is no precondition. A stale resourceVersion takes precedence.
        let uid = object::uid(&new);
        let is_stale = ![object::resource_version(current), ""].contains(&object::resource_version(&new));
        if ![object::uid(current), ""].contains(&uid) && !is_stale {
            let errors = FieldErrors::from_iter([FieldError::immutable(&Path::new("metadata.uid"), uid)]);
            return Err(ApiError::invalid(&resource.kind.gvk.group_kind(), object::name(current), &errors));
        }
        self.check(resource, &resource.kind.gvk, &mut new)?;
        decode::dedup_owner_references(resource, &mut new);
        decode::check_namespace(resource, &new)?;
        if object::name(&new) != object::name(current) {
            return decode::check_name(resource, &new).map(|()| new);
        }
        Ok(new)
    }
}

fn invalid_patch(shown: String, reason: String) -> ApiError {
    let errors = FieldErrors::from_iter([FieldError::invalid(&Path::new("patch"), shown, reason)]);
    ApiError::invalid(&GroupKind::new("", ""), "", &errors)
}

pub(crate) async fn patch(resource: &ResourceRequest<'_>, part: UpdatePart, body: Body) -> HandlerResult {
    let (server, kind) = (resource.server, resource.kind);
    let encoder = Encoder::new(resource.call, kind)?;
    let patch = Patch::read(resource, body).await?;
    let is_apply = matches!(patch, Patch::Apply { .. });
    let context = RequestContext { is_apply, ..resource.context() };
    let change = |current: &Value| patch.change(resource, current);
    let update = Update {
        namespace: resource.namespace(),
        name: resource.name(),
        subresource: &resource.call.info.subresource,
        part,
        change: &change,
    };
    let admission_hook = RequestAdmission::new(resource, Operation::Update, None);
    let error = match server.registry.update(&context, kind, &update, &admission_hook).await {
        Ok(stored) => return encoder.object(StatusCode::OK, &stored).await,
        Err(error) => error,
    };
    // Server-side apply creates the object if it does not exist.
    if error.code != 404 || part != UpdatePart::Main || !is_apply {
        return Err(error);
    }
    let mut empty = json!({
        "apiVersion": kind.api_version(), "kind": kind.gvk.kind, "metadata": {"name": resource.name()},
    });
    object::set_namespace(&mut empty, resource.namespace());
    let mut object = patch.patched(resource, &empty)?;
    patch.check(resource, &kind.gvk, &mut object)?;
    decode::check_namespace(resource, &object)?;
    decode::check_name(resource, &object)?;
    let object = resource.create_on_update(object).await?;
    let admission_hook = RequestAdmission::new(resource, Operation::Create, None);
    let created = server.registry.create(&context, kind, resource.namespace(), object, &admission_hook).await;
    match created {
        Ok(stored) => encoder.object(StatusCode::CREATED, &stored).await,
        // The object was created concurrently, so apply to it instead.
        Err(error) if error.code == 409 => {
            let stored = server.registry.update(&context, kind, &update, &admission_hook).await?;
            encoder.object(StatusCode::OK, &stored).await
        }
        Err(error) => Err(error),
    }
}
