//! `GET /xebec/v1/changes`: who changed which objects after a revision or time (ADR 3). This is a Xebec
//! extension with no upstream counterpart.
//!
//! A user sees the changes of a resource in a namespace only with the verbs `list` and `history` there. A page is
//! audited as a `list` of each resource and namespace that it shows.
//!
//! | parameter | meaning |
//! |---|---|
//! | `since` | a revision or an RFC 3339 time; now by default |
//! | `namespace` | only objects in this namespace |
//! | `clusterScoped` | with `namespace`, also the objects that have none |
//! | `exclude` | a resource to omit, such as `leases.coordination.k8s.io`; may be repeated |
//! | `references` | also list the UIDs that each object refers to |
//! | `objects` | also the whole object `before` and `after` each change, as it was stored |
//! | `includeDeleted` | also the objects of deleted CRDs, which have no `kind`, and of earlier namespaces of the same name, which need both verbs in all namespaces |
//! | `sinceOnly` | only resolve `since` to a revision |
//! | `oldest` | also the `oldest` available `revision`, and its `time` if that is known |

use std::collections::{BTreeMap, BTreeSet, HashMap};

use apimachinery::ApiError;
use auth::{Attributes, ResourceTarget, Target};
use axum::body::Body;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use registry::changes::ObjectChange;
use registry::{AsOf, StoredObject};
use serde_json::{Value, json};

use crate::audit::Disclosure;
use crate::handlers::history;
use crate::request::call::ApiCall;
use crate::request::negotiate::Encoding;
use crate::request::query::Query;
use crate::response::{self, HandlerResult};
use crate::state::ServerState;

/// The URL path of the feed.
pub(crate) const PATH: &str = "/xebec/v1/changes";
const FIELDS_MAX: usize = 24;
const REFERENCES_MAX: usize = 1000;
/// The length to which a field's name or value is cut.
const TEXT_CHARS_MAX: usize = 64;
/// Changes deeper in an object than this are reported at this depth.
const DEPTH_MAX: usize = 8;
/// Fields that change along with others.
const BOOKKEEPING: [&str; 3] = ["metadata.resourceVersion", "metadata.generation", "metadata.managedFields"];
/// The endings of such fields in a status.
const STATUS_DETAILS: [&str; 4] = ["Time", "At", "].observedGeneration", "].message"];

/// Serves one page of the feed. The next page starts at its `revision`.
pub(crate) async fn serve(server: &ServerState, call: &ApiCall) -> HandlerResult {
    if call.info.verb != "get" {
        return Err(ApiError::method_not_allowed());
    }
    let query = &call.query;
    let start = server.registry.changes_start(query.get("since").map(AsOf::parse).transpose()?).await?;
    let mut feed =
        json!({"apiVersion": "xebec.io/v1", "kind": "ChangeList", "since": start.since.to_string()});
    if let Some(reason) = start.truncated {
        feed["truncated"] = reason.into();
    }
    if query.flag("oldest") {
        let oldest = registry::history_start(&server.store).await?;
        let time = oldest.at.time().map(|_| oldest.at.to_string());
        feed["oldest"] = json!({"revision": oldest.revision.to_string(), "time": time});
    }
    if query.flag("sinceOnly") {
        return Ok(response::value(StatusCode::OK, &feed, Encoding::Json));
    }
    let excluded: BTreeSet<&str> = query.all("exclude").collect();
    let namespace = query.get("namespace");
    let has_cluster_scoped = query.flag("clusterScoped");
    let has_deleted = query.flag("includeDeleted");
    let select = |change: &ObjectChange| {
        let is_in_scope = namespace.is_none_or(|wanted| wanted == change.namespace)
            || (has_cluster_scoped && change.namespace.is_empty());
        is_in_scope
            && (has_deleted || change.kind.is_some())
            && !excluded.contains(change.resource.to_string().as_str())
    };
    let page = server.registry.changes(&call.catalog, start.since, select).await?;
    let visible = visible(server, call, page.changes).await;
    let bytes = visible.iter().map(ObjectChange::bytes).sum();
    if query.flag("objects") {
        call.account.require(0, bytes)?;
    }
    call.account.offload_if_large(bytes).await;
    feed["revision"] = page.revision.to_string().into();
    feed["more"] = page.more.into();
    let mut response = encode(&feed, &visible, query);
    response.extensions_mut().insert(disclosure(&visible));
    Ok(response)
}

/// Returns the collections to which `changes` belong, for the audit log.
fn disclosure(changes: &[ObjectChange]) -> Disclosure {
    let (mut seen, mut disclosure) = (BTreeSet::new(), Disclosure::default());
    for ObjectChange { resource, namespace, kind, .. } in changes {
        if seen.insert((&resource.group, &resource.resource, namespace)) {
            let version = kind.as_ref().map_or("", |kind| &kind.gvk.version);
            disclosure.add(&resource.group, version, &resource.resource, namespace);
        }
    }
    disclosure
}

/// Encodes `feed` with its `changes`, one at a time: decoded objects take many times their size.
fn encode(feed: &Value, changes: &[ObjectChange], query: &Query) -> Response<Body> {
    let entries: Vec<String> = changes.iter().map(|change| entry(change, query).to_string()).collect();
    let head = feed.to_string();
    let open = head.strip_suffix('}').expect("invariant: the feed is an object");
    let mut response = Response::new(Body::from(format!("{open},\"changes\":[{}]}}", entries.join(","))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Keeps the changes that the caller may see.
async fn visible(server: &ServerState, call: &ApiCall, changes: Vec<ObjectChange>) -> Vec<ObjectChange> {
    let (mut decisions, mut visible) = (HashMap::new(), Vec::new());
    for change in changes {
        if change.is_in_earlier_namespace && !call.query.flag("includeDeleted") {
            continue;
        }
        // An exact list across namespaces shows the objects of an earlier one too.
        let namespace = if change.is_in_earlier_namespace { "" } else { &change.namespace };
        let scope = (change.resource.to_string(), namespace.to_owned());
        if !decisions.contains_key(&scope) {
            let target = Target::Resource(ResourceTarget {
                group: &change.resource.group,
                version: change.kind.as_ref().map_or("*", |kind| &kind.gvk.version),
                resource: &change.resource.resource,
                subresource: "",
                namespace,
                name: "",
                field_selector: "",
            });
            let asking = |verb| Attributes { user: &call.user, verb, target };
            let is_allowed = server.authorize(&asking(history::VERB)).await.allowed()
                && server.authorize(&asking("list")).await.allowed();
            decisions.insert(scope.clone(), is_allowed);
        }
        if decisions[&scope] {
            visible.push(change);
        }
    }
    visible
}

fn entry(change: &ObjectChange, query: &Query) -> Value {
    let decode = |object: &Option<StoredObject>| {
        object.as_ref().and_then(|object| object.to_untyped_value().ok()).unwrap_or_default()
    };
    let (before, after) = (decode(&change.before), decode(&change.after));
    let mut entry = history::change(&change.version);
    if change.after.is_some() {
        entry["type"] = if change.is_create { "ADDED" } else { "MODIFIED" }.into();
    }
    let latest = if after.is_null() { &before } else { &after };
    match &change.kind {
        Some(kind) => {
            entry["apiVersion"] = kind.api_version().into();
            entry["kind"] = kind.gvk.kind.as_str().into();
        }
        None => entry["apiVersion"] = latest["apiVersion"].clone(),
    }
    entry["resource"] = change.resource.resource.as_str().into();
    entry["namespace"] = change.namespace.as_str().into();
    entry["name"] = change.name.as_str().into();
    entry["uid"] = latest["metadata"]["uid"].clone();
    if !before.is_null() && !after.is_null() {
        let mut fields = Vec::new();
        changed_fields("", 0, &before, &after, &mut fields);
        entry["fields"] = fields.into();
    }
    if query.flag("references") {
        let mut uids = BTreeSet::new();
        references(&before, &mut uids);
        references(&after, &mut uids);
        entry["references"] = uids.into_iter().filter(|uid| entry["uid"] != *uid).collect();
    }
    if query.flag("objects") {
        entry["before"] = before;
        entry["after"] = after;
    }
    entry
}

/// Collects the UIDs in owner references, target references and the like.
fn references<'a>(value: &'a Value, uids: &mut BTreeSet<&'a str>) {
    let uid = value["uid"].as_str().filter(|uid| uid.len() <= TEXT_CHARS_MAX && uids.len() < REFERENCES_MAX);
    uids.extend(uid);
    let fields = value.as_object().into_iter().flat_map(|fields| fields.values());
    for child in fields.chain(value.as_array().into_iter().flatten()) {
        references(child, uids);
    }
}

/// Describes the differences, as in `spec.replicas: 1 -> 3`. Values are shown only for spec, status and metadata
/// without annotations, so that `fields` never contains the data of a Secret.
fn changed_fields(path: &str, depth: usize, before: &Value, after: &Value, fields: &mut Vec<String>) {
    let is_detail = path.starts_with("status.") && STATUS_DETAILS.iter().any(|suffix| path.ends_with(suffix));
    if before == after || fields.len() >= FIELDS_MAX || BOOKKEEPING.contains(&path) || is_detail {
        return;
    }
    if let (Some(old), Some(new), true) = (members(before), members(after), depth < DEPTH_MAX) {
        for name in old.keys().chain(new.keys()).collect::<BTreeSet<_>>() {
            let is_list = before.is_array() || after.is_array();
            let short: String = name.chars().take(TEXT_CHARS_MAX).collect();
            let path = match path {
                "" => short,
                _ if is_list => format!("{path}[{short}]"),
                _ => format!("{path}.{short}"),
            };
            let [old, new] = [&old, &new].map(|members| members.get(name).copied().unwrap_or(&Value::Null));
            changed_fields(&path, depth + 1, old, new, fields);
        }
        return;
    }
    let shows_values = ["spec.", "status.", "metadata."].iter().any(|prefix| path.starts_with(prefix))
        && !path.starts_with("metadata.annotations");
    let text = |value: &Value| match value {
        Value::Null => Some("<none>".to_owned()),
        Value::String(text) => Some(text.chars().take(TEXT_CHARS_MAX).collect()),
        Value::Array(_) | Value::Object(_) => None,
        _ => Some(value.to_string()),
    };
    fields.push(match text(before).zip(text(after)).filter(|_| shows_values) {
        Some((_, after)) if before.is_null() => format!("{path}: {after}"),
        Some((before, after)) => format!("{path}: {before} -> {after}"),
        None => path.to_owned(),
    });
}

/// Returns the fields of an object, or the items of a list by their names or condition types.
fn members(value: &Value) -> Option<BTreeMap<&str, &Value>> {
    match value {
        Value::Null => Some(BTreeMap::new()),
        Value::Object(fields) => Some(fields.iter().map(|(name, field)| (name.as_str(), field)).collect()),
        Value::Array(items) => {
            let named =
                items.iter().map(|item| Some((item["name"].as_str().or(item["type"].as_str())?, item)));
            named.collect::<Option<BTreeMap<_, _>>>().filter(|named| named.len() == items.len())
        }
        _ => None,
    }
}
