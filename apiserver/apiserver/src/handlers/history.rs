//! Point-in-time reads (`?asOf=`) and object history (`?history=true`), both Xebec extensions. They are GETs
//! of the object, and require the verb `history` in addition to `get`. Lists and watches of old revisions require it
//! too.

use apimachinery::ApiError;
use http::StatusCode;
use registry::{AsOf, ListOptions, WatchFrom};
use serde_json::{Map, Value, json};
use store_api::{EventKind, KeyHistory, KeyVersion, Revision, WrittenAt};

use crate::handlers::scope::ResourceRequest;
use crate::response::encode::Encoder;
use crate::response::{self, HandlerResult};

/// The verb that grants access to earlier versions and to their authors.
pub(crate) const VERB: &str = "history";
/// Default number of changes in a history response.
const CHANGES_DEFAULT: u64 = 500;
/// Maximum number of changes in a history response.
const CHANGES_MAX: u64 = 10_000;

/// Serves a GET that has the `history` or `asOf` parameter. Returns `None` for any other GET.
pub(crate) async fn serve(resource: &ResourceRequest<'_>) -> Option<HandlerResult> {
    let query = &resource.call.query;
    if query.flag("history") {
        return Some(history(resource).await);
    }
    let as_of = query.get("asOf").filter(|text| !text.is_empty())?;
    Some(get(resource, as_of).await)
}

/// Fails if a list is of an old revision and the user lacks [`VERB`]. The status is 410 and not 403, so that an informer
/// that has been away lists again.
pub(crate) async fn authorize_list(
    resource: &ResourceRequest<'_>,
    options: &ListOptions,
) -> Result<(), ApiError> {
    match resource.server.registry.old_list_error(options).await? {
        Some(expired) => resource.authorize(VERB).await.map_err(|_| expired),
        None => Ok(()),
    }
}

/// Returns the revision up to which a watch must not show events, if it starts earlier and the user lacks [`VERB`].
pub(crate) async fn hidden_until(
    resource: &ResourceRequest<'_>,
    from: WatchFrom,
) -> Result<Option<Revision>, ApiError> {
    let revision = if let WatchFrom::After(revision) = from { Some(revision) } else { None };
    let start = resource.server.registry.recent_start_after(revision).await?;
    if start.is_some() && resource.authorize(VERB).await.is_ok() {
        return Ok(None);
    }
    Ok(start)
}

async fn get(resource: &ResourceRequest<'_>, as_of: &str) -> HandlerResult {
    resource.authorize(VERB).await?;
    let encoder = Encoder::new(resource.call, resource.kind)?;
    if resource.call.query.get("resourceVersion").is_some_and(|version| !version.is_empty()) {
        return Err(ApiError::bad_request("asOf: Forbidden: may not be combined with resourceVersion"));
    }
    let as_of = AsOf::parse(as_of)?;
    let registry = &resource.server.registry;
    let stored =
        registry.get_as_of(resource.kind, &resource.call.info.namespace, resource.name(), as_of).await?;
    encoder.object(StatusCode::OK, &stored).await
}

async fn history(resource: &ResourceRequest<'_>) -> HandlerResult {
    resource.authorize(VERB).await?;
    let format = resource.call.format()?;
    let limit = resource.call.query.number("limit")?.filter(|limit| *limit > 0);
    let limit = limit.unwrap_or(CHANGES_DEFAULT).min(CHANGES_MAX);
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let (namespace, name) = (&resource.call.info.namespace, resource.name());
    let history = resource.server.registry.object_history(resource.kind, namespace, name, limit).await?;
    Ok(response::value(StatusCode::OK, &to_value(resource, &history), format.encoding))
}

/// Builds an `ObjectHistory` document. Unknown values are omitted.
fn to_value(resource: &ResourceRequest<'_>, history: &KeyHistory) -> Value {
    let mut object = Map::new();
    object.insert("apiVersion".into(), resource.kind.api_version().into());
    object.insert("kind".into(), resource.kind.gvk.kind.clone().into());
    if !resource.namespace().is_empty() {
        object.insert("namespace".into(), resource.namespace().into());
    }
    object.insert("name".into(), resource.name().into());
    json!({
        "apiVersion": "xebec.io/v1",
        "kind": "ObjectHistory",
        "object": object,
        "oldestRevision": history.oldest.0.to_string(),
        "revision": history.revision.0.to_string(),
        "truncated": history.more,
        "changes": history.versions.iter().map(change).collect::<Vec<Value>>(),
    })
}

/// Describes the revision, time and author of a change.
pub(crate) fn change(version: &KeyVersion) -> Value {
    let deleted = version.kind == EventKind::Delete;
    let mut change = Map::new();
    change.insert("revision".into(), version.revision.to_string().into());
    change.insert("type".into(), if deleted { "DELETED" } else { "WRITTEN" }.into());
    if version.at != WrittenAt::UNKNOWN {
        change.insert("time".into(), version.at.to_string().into());
    }
    let author = &version.author;
    let parts = [
        ("verb", &author.verb),
        ("user", &author.user),
        ("fieldManager", &author.field_manager),
        ("requestID", &author.request_id),
    ];
    for (field, text) in parts.into_iter().filter(|(_, text)| !text.is_empty()) {
        change.insert(field.into(), text.clone().into());
    }
    change.into()
}
