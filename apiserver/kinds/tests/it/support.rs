//! Helpers shared by the tests.

use std::sync::{Arc, LazyLock};

use kinds::{Catalog, Kind};
use serde_json::{Value, json};

pub(crate) static CATALOG: LazyLock<Arc<Catalog>> = LazyLock::new(Catalog::builtin);

pub(crate) fn kind(group: &str, version: &str, kind: &str) -> &'static Kind {
    CATALOG.kind(group, version, kind).expect("built-in kind")
}

/// Adds the required metadata to an object and applies its defaults.
pub(crate) fn with_metadata(kind: &Kind, mut object: Value) -> Value {
    let mut metadata = json!({"name": "a", "uid": "u"});
    if kind.namespaced() {
        metadata["namespace"] = json!("default");
    }
    for (name, value) in object["metadata"].as_object().cloned().unwrap_or_default() {
        metadata[&name] = value;
    }
    object["metadata"] = metadata;
    kind.apply_defaults(&mut object);
    object
}

/// Creates an object and compares all errors.
pub(crate) fn check(kind: &Kind, object: Value, expected: &[&str]) {
    let mut object = with_metadata(kind, object);
    kind.prepare_for_create(&mut object);
    kind.apply_defaults(&mut object);
    let errors: Vec<String> = kind.validate_create(&object).iter().map(ToString::to_string).collect();
    assert_eq!(errors, expected, "{}", kind.gvk);
}

/// Updates an object and compares all errors by prefix.
pub(crate) fn check_update(kind: &Kind, old: Value, change: impl Fn(&mut Value), expected: &[&str]) {
    let mut old = with_metadata(kind, old);
    kind.prepare_for_create(&mut old);
    let mut new = old.clone();
    change(&mut new);
    kind.apply_defaults(&mut new);
    kind.prepare_for_update(&mut new, &old);
    let errors: Vec<String> = kind.validate_update(&new, &old).iter().map(ToString::to_string).collect();
    assert_eq!(errors.len(), expected.len(), "{errors:?}");
    for (error, expected) in errors.iter().zip(expected) {
        assert!(error.starts_with(expected), "{error}");
    }
}

/// Returns a minimal valid Pod.
pub(crate) fn pod() -> Value {
    json!({"spec": {"containers": [{"name": "a", "image": "a:1"}]}})
}
