//! Table-driven tests of upstream's defaults and validation. For every stored kind, `rules/*.yaml` lists:
//!
//! - `defaults`: an object as `given`, and what it `becomes` after defaulting, apart from zero values;
//! - `invalid`: the `errors` from creating the kind's sample in `objects.yaml` patched `with` other fields;
//! - `updates`: the `errors` from updating the stored sample `with` other fields; `given` patches the old
//!   object.
//!
//! An empty list means that upstream has no such rule. `state` describes support for the kind if it is
//! incomplete.
//!
//! Patches are JSON merge patches, so null removes a field. `errors` has one error per line, in any order; a
//! line that ends in `...` matches by prefix.

use std::collections::BTreeMap;

use apimachinery::FieldErrors;
use apimachinery::patch::merge_patch;
use kinds::Kind;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::support::CATALOG;

const TABLES: [&str; 5] = [
    include_str!("rules/core.yaml"),
    include_str!("rules/workloads.yaml"),
    include_str!("rules/network.yaml"),
    include_str!("rules/storage.yaml"),
    include_str!("rules/cluster.yaml"),
];

/// The test cases of one kind.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rules {
    kind: String,
    #[serde(default = "done")]
    pub(crate) state: String,
    defaults: Option<Vec<Defaults>>,
    invalid: Option<Vec<Change>>,
    updates: Option<Vec<Change>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Defaults {
    given: Value,
    becomes: Value,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Change {
    #[serde(default = "empty_object")]
    given: Value,
    with: Value,
    errors: String,
}

fn done() -> String {
    "done".to_owned()
}

fn empty_object() -> Value {
    json!({})
}

/// Returns the key of a kind in the YAML tables.
pub(crate) fn key(kind: &Kind) -> String {
    format!("{} {}", kind.api_version(), kind.gvk.kind)
}

/// Reads all test cases, keyed by kind.
pub(crate) fn read() -> BTreeMap<String, Rules> {
    let mut all = BTreeMap::new();
    for table in TABLES {
        let table: Vec<Rules> = yaml_serde::from_str(table).expect("valid rules table");
        for rules in table {
            if let Some(before) = all.insert(rules.kind.clone(), rules) {
                panic!("{} is listed twice", before.kind);
            }
        }
    }
    all
}

/// Calls `check` for every stored kind with its test cases and sample object, then reports all failures at
/// once.
fn for_each_kind(check: impl Fn(&Kind, &Rules, &Value, &mut Vec<String>)) {
    let rules = read();
    let objects: Vec<Value> = yaml_serde::from_str(include_str!("../objects.yaml")).expect("objects");
    let mut failures = Vec::new();
    for kind in CATALOG.kinds() {
        if !(kind.has_verb("create") && kind.has_verb("list")) {
            continue;
        }
        let object = objects.iter().find(|object| {
            object["apiVersion"] == kind.api_version().as_str() && object["kind"] == kind.gvk.kind.as_str()
        });
        match (rules.get(&key(kind)), object) {
            (Some(rules), Some(object)) => check(kind, rules, object, &mut failures),
            _ => failures.push(format!("{} has no test cases or no sample object", key(kind))),
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Returns the object as it would be stored after a create.
fn created(kind: &Kind, object: &Value) -> Value {
    let mut object = object.clone();
    let mut metadata = json!({"name": "example", "uid": "u"});
    if kind.namespaced() {
        metadata["namespace"] = json!("kinds");
    }
    let own = object.get("metadata").cloned().unwrap_or_else(empty_object);
    object["metadata"] = merge_patch::apply(&metadata, &own);
    kind.apply_defaults(&mut object);
    kind.prepare_for_create(&mut object);
    kind.apply_defaults(&mut object);
    object
}

/// Records missing and unexpected errors in `failures`.
fn compare(what: &str, errors: &FieldErrors, expected: &str, failures: &mut Vec<String>) {
    let mut found: Vec<String> = errors.iter().map(ToString::to_string).collect();
    found.sort();
    found.dedup();
    for line in expected.lines() {
        let is_match = |error: &String| match line.strip_suffix("...") {
            Some(prefix) => error.starts_with(prefix),
            None => error == line,
        };
        match found.iter().position(is_match) {
            Some(index) => drop(found.remove(index)),
            None => failures.push(format!("{what}: missing error: {line}")),
        }
    }
    failures.extend(found.iter().map(|error| format!("{what}: unexpected error: {error}")));
}

#[test]
fn every_stored_kind_has_test_cases() {
    for_each_kind(|_, rules, _, failures| {
        let given = [rules.defaults.is_some(), rules.invalid.is_some(), rules.updates.is_some()];
        if given.contains(&false) {
            failures.push(format!("{} must list defaults, invalid and updates", rules.kind));
        }
    });
    let kinds: Vec<String> = CATALOG.kinds().iter().map(|kind| key(kind)).collect();
    for name in read().keys() {
        assert!(kinds.contains(name), "{name} is not a built-in kind");
    }
}

#[test]
fn defaults_match_upstream() {
    for_each_kind(|kind, rules, object, failures| {
        let rows = rules.defaults.iter().flatten().map(|row| (&row.given, &row.becomes));
        let mut rows: Vec<(&Value, &Value)> = rows.collect();
        if rows.is_empty() {
            rows.push((object, object));
        }
        for (given, becomes) in rows {
            let (mut object, mut becomes) = (given.clone(), becomes.clone());
            kind.normalize(&mut becomes);
            // Defaulting must be idempotent.
            for _ in 0..2 {
                kind.apply_defaults(&mut object);
                kind.normalize(&mut object);
                if object != becomes {
                    failures
                        .push(format!("{}: {given} defaults to {object}, expected {becomes}", rules.kind));
                    break;
                }
            }
        }
    });
}

#[test]
fn create_errors_match_upstream() {
    for_each_kind(|kind, rules, object, failures| {
        compare(&rules.kind, &kind.validate_create(&created(kind, object)), "", failures);
        for row in rules.invalid.iter().flatten() {
            let patched = created(kind, &merge_patch::apply(object, &row.with));
            let what = format!("{} with {}", rules.kind, row.with);
            compare(&what, &kind.validate_create(&patched), &row.errors, failures);
        }
    });
}

#[test]
fn update_errors_match_upstream() {
    for_each_kind(|kind, rules, object, failures| {
        for row in rules.updates.iter().flatten() {
            let given = merge_patch::apply(object, &row.given);
            let mut old = created(kind, &given);
            if let Some(status) = given.get("status") {
                old["status"] = status.clone();
            }
            let mut new = merge_patch::apply(&old, &row.with);
            kind.apply_defaults(&mut new);
            kind.prepare_for_update(&mut new, &old);
            let what = format!("{} changed to {}", rules.kind, row.with);
            compare(&what, &kind.validate_update(&new, &old), &row.errors, failures);
        }
    });
}
