//! Server-side apply and field ownership tracking (KEP-555). The upstream counterpart is
//! `k8s.io/apimachinery/pkg/util/managedfields`.
//!
//! Each field manager owns a set of fields. An apply makes the manager the owner of the fields in its
//! configuration, removes fields that it alone owned and now omits, and conflicts with other managers whose
//! fields it would change. Any other write makes the manager the owner of the fields that it changes.

use std::fmt;

use resources::zero_values::GoType;
use serde_json::Value;

use super::error::{MergeError, TypedError};
use super::fieldset::FieldSet;
use super::managers::{self, ManagerEntry, Operation};
use super::typed;
use crate::field_error::ERRORS_MAX;
use crate::object;
use crate::schema::Schema;
use crate::status::{ApiError, StatusCause};

/// The field manager and context of a write.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The field manager's name.
    pub manager: &'a str,
    /// The `apiVersion` of the request.
    pub api_version: &'a str,
    /// The subresource, or empty.
    pub subresource: &'a str,
    /// The current time, formatted by [`crate::time::format_time`].
    pub time: &'a str,
    /// Dotted paths that the strategy resets on this endpoint, such as `status` on the main resource. The
    /// write does not take ownership of them.
    pub reset_fields: &'a [&'a str],
}

/// An error from server-side apply.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError {
    /// Other managers own fields that the configuration would change (409).
    #[error("{message}")]
    Conflict {
        /// The human-readable message, in upstream's wording.
        message: String,
        /// A cause for each field.
        causes: Vec<StatusCause>,
    },
    /// The configuration is invalid (400).
    #[error("{0}")]
    BadRequest(String),
}

impl From<ApplyError> for ApiError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::Conflict { message, causes } => ApiError::apply_conflict(message, causes),
            ApplyError::BadRequest(reason) => ApiError::bad_request(reason),
        }
    }
}

/// The manager assigned to fields that predate ownership tracking.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";
/// The manager for which the client-side apply annotation is maintained.
const KUBECTL: &str = "kubectl";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum length of a manager's description in a conflict.
const MANAGER_BYTES_SHOWN: usize = 512;
/// Identifying fields, which no manager owns.
const UNOWNED: [&[&str]; 12] = [
    &["apiVersion"],
    &["kind"],
    &["metadata"],
    &["metadata", "name"],
    &["metadata", "namespace"],
    &["metadata", "creationTimestamp"],
    &["metadata", "selfLink"],
    &["metadata", "uid"],
    &["metadata", "clusterName"],
    &["metadata", "generation"],
    &["metadata", "managedFields"],
    &["metadata", "resourceVersion"],
];

/// Returns the error for a configuration that does not match its schema.
pub fn untyped(config: &Value, reason: impl fmt::Display) -> ApplyError {
    let (version, kind) = (object::api_version(config), object::kind(config));
    let slash = if version.contains('/') { "" } else { "/" };
    ApplyError::BadRequest(format!(
        "failed to create typed patch object ({}/{}; {slash}{version}, Kind={kind}): {reason}",
        object::namespace(config),
        object::name(config),
    ))
}

/// Rejects a configuration that has fields not declared in its schema.
pub fn check_declared(config: &Value, schema: Schema<'_>) -> Result<(), ApplyError> {
    let unknown = schema.unknown_fields(config);
    let texts = unknown.iter().map(|issue| format!(".{}: field not declared in schema", issue.path));
    match texts.collect::<Vec<_>>().as_slice() {
        [] => Ok(()),
        [one] => Err(untyped(config, one)),
        many => Err(untyped(config, format_args!("errors:\n  {}", many.join("\n  ")))),
    }
}

/// Applies a configuration to the live object and returns the new object with updated managedFields.
///
/// To create an object, pass an empty `live` (`{}`, or only type and name). The configuration must be pruned
/// but not defaulted. The manager name must not be empty.
pub fn apply(
    live: &Value,
    config: &Value,
    schema: Schema<'_>,
    writer: Writer<'_>,
    force: bool,
) -> Result<Value, ApplyError> {
    if writer.manager.is_empty() {
        return Err(ApplyError::BadRequest("PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required for apply patch".into()));
    }
    if !object::managed_fields(config).is_empty() {
        return Err(ApplyError::BadRequest("metadata.managedFields must be nil".into()));
    }
    let applied = typed::field_set(config, schema).map_err(|reason| untyped(config, reason))?;
    let mut owned = applied.clone();
    strip(&mut owned, writer.reset_fields);

    let mut others = managers::decode(object::managed_fields(live)).unwrap_or_default();
    if others.is_empty() {
        others.extend(before_first_apply(live, schema, writer));
    }
    let mut applier = entry(writer, Operation::Apply, owned);
    let previous = take_entry(&mut others, &applier);

    let mut merged = typed::merge(live, config, schema);
    if let Some(previous) = &previous {
        remove_dropped_fields(&mut merged, &previous.fields, &applied, &others, schema);
    }
    resolve_conflicts(live, &merged, schema, writer, &mut others, force)?;

    if writer.manager == KUBECTL && object::annotation(&merged, LAST_APPLIED).is_some() {
        let text = last_applied(config);
        object::set_annotation(&mut merged, LAST_APPLIED, &text);
    }
    // The timestamp records the manager's last change to the object, not to its ownership.
    if merged == *live {
        applier.time = previous.map(|previous| previous.time).unwrap_or_default();
    }
    others.push(applier);
    managers::cap(&mut others);
    object::set_managed_fields(&mut merged, managers::encode(others));
    Ok(merged)
}

/// Merges a configuration into an object without tracking ownership, as a mutating admission policy does. It may
/// not set an atomic value, which would discard the parts that it does not mention.
pub fn merge_unowned(live: &Value, config: &Value, schema: Schema<'_>) -> Result<Value, MergeError> {
    if let Some(issue) = schema.unknown_fields(config).first() {
        return Err(TypedError::UnknownField(issue.path.to_string()).into());
    }
    typed::field_set(config, schema)?;
    let atomic = typed::atomic_paths(config, Some(schema), "");
    if !atomic.is_empty() {
        return Err(MergeError::Atomic(atomic));
    }
    Ok(typed::merge(live, config, schema))
}

/// Sets `metadata.managedFields` of a new object. `zero` is the zero value of its kind: the structs that it
/// contains are always present, so the creator owns only their contents.
pub fn track_create(zero: &Value, new: &mut Value, schema: Schema<'_>, writer: Writer<'_>) {
    track(zero, true, new, schema, writer);
}

/// Updates `metadata.managedFields` of `new` after an update or a patch other than an apply.
///
/// Omitting managedFields preserves them, and sending an empty list or a single empty entry resets them. An object without
/// managedFields is not tracked until its first apply.
pub fn track_update(old: &Value, new: &mut Value, schema: Schema<'_>, writer: Writer<'_>) {
    track(old, false, new, schema, writer);
}

fn track(old: &Value, is_create: bool, new: &mut Value, schema: Schema<'_>, writer: Writer<'_>) {
    let sent = object::managed_fields(new);
    let is_cleared = !is_create && new["metadata"]["managedFields"].as_array().is_some_and(Vec::is_empty);
    let reset = writer.subresource.is_empty()
        && (is_cleared || matches!(sent, [one] if one.as_object().is_some_and(serde_json::Map::is_empty)));
    let live = object::managed_fields(old);
    // managedFields cannot be set through a subresource.
    let sent = if writer.subresource.is_empty() { managers::decode(sent) } else { None };
    let mut entries = match sent.filter(|entries| !entries.is_empty()) {
        Some(entries) => entries,
        None if reset => Vec::new(),
        None => managers::decode(live).unwrap_or_default(),
    };
    object::set_managed_fields(new, Vec::new());
    if reset || (!is_create && entries.is_empty()) {
        return;
    }
    let mut change = typed::compare(old, new, schema);
    change.each(|set| strip(set, writer.reset_fields));
    if !change.is_empty() {
        let changed = change.changed();
        for entry in &mut entries {
            entry.fields.subtract(&changed);
            entry.fields.subtract(&change.removed);
        }
        if !changed.is_empty() {
            let mut updater = entry(writer, Operation::Update, changed);
            if let Some(previous) = take_entry(&mut entries, &updater) {
                updater.fields.add(&previous.fields);
            }
            entries.push(updater);
        }
    }
    managers::cap(&mut entries);
    object::set_managed_fields(new, managers::encode(entries));
}

fn entry(writer: Writer<'_>, operation: Operation, fields: FieldSet) -> ManagerEntry {
    let manager = if writer.manager.is_empty() { "unknown" } else { writer.manager };
    ManagerEntry {
        manager: manager.to_owned(),
        operation,
        api_version: writer.api_version.to_owned(),
        subresource: writer.subresource.to_owned(),
        // Upstream loses the time when it maps the entries of a Scale to those of its object.
        time: if writer.subresource == "scale" { String::new() } else { writer.time.to_owned() },
        fields,
    }
}

fn take_entry(entries: &mut Vec<ManagerEntry>, like: &ManagerEntry) -> Option<ManagerEntry> {
    let at = entries.iter().position(|entry| entry.is_same_manager(like))?;
    Some(entries.remove(at))
}

/// Removes the paths that cannot be owned from a set.
fn strip(set: &mut FieldSet, reset_fields: &[&str]) {
    for path in UNOWNED {
        set.remove(path, path == ["metadata", "managedFields"]);
    }
    for path in reset_fields {
        let path: Vec<&str> = path.split('.').collect();
        set.remove(&path, true);
    }
}

fn before_first_apply(live: &Value, schema: Schema<'_>, writer: Writer<'_>) -> Option<ManagerEntry> {
    // The structs that a built-in kind always has are not owned.
    let mut zero = Value::Object(serde_json::Map::new());
    if let Some(go_type) = GoType::of_kind(object::api_version(live), object::kind(live)) {
        go_type.normalize(&mut zero);
    }
    let mut fields = typed::compare(&zero, live, schema).changed();
    strip(&mut fields, &[]);
    let writer = Writer { manager: BEFORE_FIRST_APPLY, ..writer };
    (!fields.is_empty()).then(|| entry(writer, Operation::Update, fields))
}

/// Removes the fields that the applier owned before, now omits, and does not share with another manager.
fn remove_dropped_fields(
    merged: &mut Value,
    previous: &FieldSet,
    now: &FieldSet,
    others: &[ManagerEntry],
    schema: Schema<'_>,
) {
    let mut kept = now.clone();
    for other in others {
        kept.add(&other.fields);
    }
    let kept = kept.with_named_fields(Some(schema));
    let dropped = previous.with_named_fields(Some(schema)).difference(&kept);
    typed::remove(merged, &dropped, schema);
}

/// Rejects the apply if it changes fields owned by other managers, or transfers their ownership if `force` is
/// set. Removed fields lose all owners.
fn resolve_conflicts(
    live: &Value,
    merged: &Value,
    schema: Schema<'_>,
    writer: Writer<'_>,
    others: &mut [ManagerEntry],
    force: bool,
) -> Result<(), ApplyError> {
    let mut change = typed::compare(live, merged, schema);
    change.each(|set| strip(set, writer.reset_fields));
    let changed = change.changed();
    let conflicts: Vec<(String, FieldSet)> = others
        .iter()
        .map(|other| (other.describe(), other.fields.intersection(&changed)))
        .filter(|(_, fields)| !fields.is_empty())
        .collect();
    if !force && !conflicts.is_empty() {
        let client_side =
            if writer.manager == KUBECTL { client_side_applied(live, schema) } else { FieldSet::new() };
        if conflicts.iter().any(|(_, fields)| !fields.difference(&client_side).is_empty()) {
            return Err(conflict(conflicts));
        }
    }
    for other in others {
        other.fields.subtract(&changed);
        other.fields.subtract(&change.removed);
    }
    Ok(())
}

/// Returns the fields set by the last client-side apply and unchanged since. kubectl may take these over
/// without a conflict when it switches to server-side apply.
fn client_side_applied(live: &Value, schema: Schema<'_>) -> FieldSet {
    let applied = object::annotation(live, LAST_APPLIED).and_then(|text| serde_json::from_str(text).ok());
    let Some(mut applied): Option<Value> = applied else { return FieldSet::new() };
    schema.prune(&mut applied);
    schema.canonicalize(&mut applied);
    let Ok(fields) = typed::field_set(&applied, schema) else { return FieldSet::new() };
    let change = typed::compare(&applied, live, schema);
    fields.difference(&change.changed()).difference(&change.removed)
}

fn last_applied(config: &Value) -> String {
    let mut config = config.clone();
    object::remove_annotation(&mut config, LAST_APPLIED);
    object::set_managed_fields(&mut config, Vec::new());
    format!("{config}\n")
}

fn conflict(mut conflicts: Vec<(String, FieldSet)>) -> ApplyError {
    conflicts.sort_by(|a, b| a.0.cmp(&b.0));
    let mut causes = Vec::new();
    let mut parts = Vec::new();
    for (manager, fields) in &conflicts {
        if causes.len() >= ERRORS_MAX {
            break;
        }
        // Stored manager names have no length limit, and each cause repeats the name.
        let manager = &manager[..manager.floor_char_boundary(MANAGER_BYTES_SHOWN)];
        let paths = fields.paths();
        for path in &paths {
            causes.push(StatusCause {
                reason: "FieldManagerConflict".into(),
                message: format!("conflict with {manager}"),
                field: path.clone(),
            });
        }
        parts.push(format!("conflicts with {manager}:\n- {}", paths.join("\n- ")));
    }
    let message = match causes.as_slice() {
        [one] => format!("Apply failed with 1 conflict: {}: {}", one.message, one.field),
        many => format!("Apply failed with {} conflicts: {}", many.len(), parts.join("\n")),
    };
    ApplyError::Conflict { message, causes }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::schema::sample::workload;

    const NEW: &str = "2026-01-02T00:00:00Z";

    fn writer(manager: &str) -> Writer<'_> {
        Writer { manager, api_version: "apps/v1", subresource: "", time: NEW, reset_fields: &["status"] }
    }

    fn applied(live: &Value, config: Value, manager: &str) -> Value {
        try_apply(live, config, manager, false).expect(manager)
    }

    fn try_apply(live: &Value, config: Value, manager: &str, force: bool) -> Result<Value, ApplyError> {
        apply(live, &config, workload().schema(), writer(manager), force)
    }

    fn updated(old: Option<&Value>, mut new: Value, writer: Writer<'_>) -> Value {
        match old {
            Some(old) => track_update(old, &mut new, workload().schema(), writer),
            None => track_create(&json!({"spec": {}}), &mut new, workload().schema(), writer),
        }
        new
    }

    /// Returns the fields that a manager owns, as FieldsV1.
    fn owned(object: &Value, manager: &str) -> Value {
        let entries = object::managed_fields(object);
        let entry = entries.iter().find(|entry| entry["manager"] == manager);
        entry.map_or(Value::Null, |entry| entry["fieldsV1"].clone())
    }

    fn labels(labels: Value) -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Workload", "metadata": {"name": "w", "labels": labels}})
    }

    #[test]
    fn applier_owns_the_applied_fields() {
        let config = json!({
            "apiVersion": "apps/v1", "kind": "Workload",
            "metadata": {"name": "w", "labels": {"a": "1"}, "finalizers": ["f"]},
            "spec": {
                "replicas": 1,
                "selector": {"matchLabels": {"a": "1"}},
                "containers": [{"name": "c", "args": ["x"], "ports": [{"containerPort": 80}]}],
            },
            "status": {"ready": 1},
        });
        let object = applied(&json!({}), config, "me");
        assert_eq!(
            object["metadata"]["managedFields"],
            json!([{
                "manager": "me", "operation": "Apply", "apiVersion": "apps/v1", "time": NEW,
                "fieldsType": "FieldsV1",
                "fieldsV1": {
                    "f:metadata": {"f:labels": {"f:a": {}}, "f:finalizers": {"v:\"f\"": {}}},
                    "f:spec": {
                        "f:replicas": {},
                        "f:selector": {},
                        "f:containers": {"k:{\"name\":\"c\"}": {
                            ".": {}, "f:name": {}, "f:args": {},
                            "f:ports": {"k:{\"containerPort\":80,\"protocol\":\"TCP\"}": {".": {}, "f:containerPort": {}}},
                        }},
                    },
                },
            }])
        );
    }

    #[test]
    fn omitted_field_is_removed_unless_shared() {
        let live = applied(&json!({}), labels(json!({"a": "1", "b": "1", "c": "1"})), "one");
        let live = applied(&live, labels(json!({"b": "1"})), "two");
        let live = applied(&live, labels(json!({"c": "1"})), "one");
        assert_eq!(live["metadata"]["labels"], json!({"b": "1", "c": "1"}));
        let live = applied(&live, labels(json!({})), "one");
        assert_eq!(live["metadata"]["labels"], json!({"b": "1"}));
        let bare = json!({"apiVersion": "apps/v1", "kind": "Workload", "metadata": {"name": "w"}});
        let live = applied(&live, bare, "two");
        assert_eq!(live["metadata"].get("labels"), None);
    }

    #[test]
    fn omitted_item_is_removed_and_order_is_preserved() {
        let config = |names: &[&str]| {
            let list: Vec<Value> = names.iter().map(|name| json!({"name": name})).collect();
            json!({"spec": {"containers": list}})
        };
        let names = |object: &Value| -> Vec<String> {
            let list = object["spec"]["containers"].as_array().cloned().unwrap_or_default();
            list.iter().map(|item| item["name"].as_str().unwrap_or_default().to_owned()).collect()
        };
        let live = applied(&json!({}), config(&["a", "b", "c"]), "one");
        let live = applied(&live, config(&["x", "b"]), "two");
        assert_eq!(names(&live), ["a", "x", "b", "c"]);
        let live = applied(&live, config(&["c", "a"]), "one");
        assert_eq!(names(&live), ["x", "b", "c", "a"]);
        let live = applied(&live, config(&["x"]), "two");
        assert_eq!(names(&live), ["x", "c", "a"]);
    }

    #[test]
    fn conflict_messages_match_upstream() {
        let live = updated(None, json!({"spec": {"replicas": 1, "paused": true}}), writer("ctl"));
        let config = json!({"spec": {"replicas": 2}});
        let error = try_apply(&live, config.clone(), "me", false).expect_err("conflict");
        assert_eq!(
            error.to_string(),
            "Apply failed with 1 conflict: conflict with \"ctl\" using apps/v1: .spec.replicas"
        );
        let both = json!({"spec": {"replicas": 2, "paused": false}});
        let error = ApiError::from(try_apply(&live, both, "me", false).expect_err("conflicts"));
        assert_eq!(
            error.message,
            "Apply failed with 2 conflicts: conflicts with \"ctl\" using apps/v1:\n- .spec.paused\n- .spec.replicas"
        );
        assert_eq!(
            error.to_status_value()["details"]["causes"][0],
            json!({"reason": "FieldManagerConflict", "message": "conflict with \"ctl\" using apps/v1", "field": ".spec.paused"})
        );
        let forced = try_apply(&live, config, "me", true).expect("forced");
        assert_eq!(forced["spec"], json!({"replicas": 2, "paused": true}));
        assert_eq!(owned(&forced, "ctl"), json!({"f:spec": {"f:paused": {}}}));
        assert_eq!(owned(&forced, "me"), json!({"f:spec": {"f:replicas": {}}}));
    }

    #[test]
    fn equal_values_are_shared_without_conflict() {
        let live = applied(&json!({}), labels(json!({"a": "1"})), "one");
        let live = applied(&live, labels(json!({"a": "1"})), "two");
        assert_eq!(owned(&live, "one"), owned(&live, "two"));
    }

    #[test]
    fn no_op_apply_leaves_the_object_unchanged() {
        let live = applied(&json!({}), labels(json!({"a": "1"})), "one");
        let later = Writer { time: "2026-01-03T00:00:00Z", ..writer("one") };
        let again = apply(&live, &labels(json!({"a": "1"})), workload().schema(), later, false);
        assert_eq!(again.as_ref(), Ok(&live));
        let mut same = live.clone();
        track_update(&live, &mut same, workload().schema(), Writer { manager: "two", ..later });
        assert_eq!(same, live);
    }

    #[test]
    fn update_owns_changed_fields_and_releases_removed_ones() {
        let live = applied(&json!({}), labels(json!({"a": "1", "b": "1"})), "one");
        let mut new = live.clone();
        new["metadata"]["labels"] = json!({"a": "2", "c": "1"});
        // A client that is unaware of managedFields must not delete them.
        object::set_managed_fields(&mut new, Vec::new());
        let live = updated(Some(&live), new, writer("two"));
        assert_eq!(owned(&live, "one"), Value::Null);
        assert_eq!(owned(&live, "two"), json!({"f:metadata": {"f:labels": {"f:a": {}, "f:c": {}}}}));
    }

    #[test]
    fn a_subresource_has_its_own_entry() {
        let mut live = updated(None, json!({"spec": {"replicas": 1}}), writer("ctl"));
        live["status"] = json!({});
        let mut new = live.clone();
        new["status"] = json!({"ready": 1});
        let status = Writer { subresource: "status", reset_fields: &["spec"], ..writer("ctl") };
        let live = updated(Some(&live), new, status);
        let entries = object::managed_fields(&live);
        assert_eq!(entries.len(), 2);
        let entry = entries.iter().find(|entry| entry["subresource"] == "status").expect("entry");
        assert_eq!(entry["fieldsV1"], json!({"f:status": {"f:ready": {}}}));
    }

    #[test]
    fn one_empty_entry_resets_and_ends_tracking() {
        let live = updated(None, json!({"spec": {"replicas": 1}}), writer("ctl"));
        let reset = json!({"metadata": {"managedFields": [{}]}, "spec": {"replicas": 2}});
        let live = updated(Some(&live), reset, writer("ctl"));
        assert!(object::managed_fields(&live).is_empty());
        let mut new = live.clone();
        new["spec"]["replicas"] = json!(3);
        let live = updated(Some(&live), new, writer("ctl"));
        assert!(object::managed_fields(&live).is_empty());
        let live = applied(&live, labels(json!({"a": "1"})), "me");
        assert_eq!(owned(&live, "before-first-apply"), json!({"f:spec": {".": {}, "f:replicas": {}}}));
    }

    #[test]
    fn kubectl_takes_over_client_side_applied_fields() {
        let annotation = json!({"spec": {"replicas": 1}}).to_string();
        let live = json!({
            "metadata": {"annotations": {LAST_APPLIED: annotation}}, "spec": {"replicas": 1},
        });
        let live = updated(None, live, writer("kubectl-client-side-apply"));
        let config = json!({"spec": {"replicas": 2}});
        assert!(try_apply(&live, config.clone(), "other", false).is_err());
        let live = applied(&live, config.clone(), "kubectl");
        assert_eq!(live["spec"]["replicas"], 2);
        assert_eq!(object::annotation(&live, LAST_APPLIED), Some(format!("{config}\n").as_str()));
    }

    #[test]
    fn oldest_managers_are_merged() {
        let mut live = json!({"metadata": {"labels": {}}});
        for n in 0..14 {
            let mut new = live.clone();
            new["metadata"]["labels"][format!("l{n:02}")] = json!("x");
            let time = format!("2026-01-02T00:00:{n:02}Z");
            let manager = format!("m{n:02}");
            let old = (n > 0).then_some(&live);
            live = updated(old, new, Writer { time: &time, ..writer(&manager) });
        }
        assert_eq!(object::managed_fields(&live).len(), 10);
        assert_ne!(owned(&live, "ancient-changes"), Value::Null);
        assert_eq!(owned(&live, "m00"), Value::Null);
        assert_ne!(owned(&live, "m13"), Value::Null);
    }

    #[test]
    fn invalid_configurations_are_rejected() {
        let check_rejected = |config: Value, expected: &str| {
            let error = try_apply(&json!({}), config, "me", false).expect_err(expected).to_string();
            assert!(error.contains(expected), "{error}");
        };
        check_rejected(json!({"spec": {"containers": [{"image": "x"}, {}]}}), "for key [name=\"\"]");
        check_rejected(
            json!({"spec": {"containers": [{"name": "a"}, {"name": "a"}]}}),
            ".spec.containers: duplicate entries for key [name=\"a\"]",
        );
        check_rejected(json!({"metadata": {"managedFields": [{}]}}), "metadata.managedFields must be nil");
    }
}
