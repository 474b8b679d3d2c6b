//! Fixtures that the tests of several controllers share.

use client::k8s_openapi::api::core::v1::Namespace;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::framework::action::Action;

/// Converts JSON to an API type, or to an `Arc` of one.
#[track_caller]
pub(crate) fn typed<T: DeserializeOwned>(object: Value) -> T {
    serde_json::from_value(object).expect("a valid object")
}

/// Returns a time in seconds since the epoch.
pub(crate) fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).expect("valid timestamp")
}

/// Returns the `deletionTimestamp` of an object.
pub(crate) fn deleted_at(is_terminating: bool) -> Option<&'static str> {
    is_terminating.then_some("2026-01-01T00:00:00Z")
}

pub(crate) fn namespace(is_terminating: bool) -> Namespace {
    typed(json!({"metadata": {"name": "ns", "deletionTimestamp": deleted_at(is_terminating)}}))
}

#[track_caller]
pub(crate) fn patch_of(action: &Action) -> &Value {
    let Action::Patch { patch, .. } = action else { panic!("expected a patch, got {action:?}") };
    patch
}

/// Replaces each [`Action::PerObject`] with the actions that it contains.
pub(crate) fn flatten(actions: Vec<Action>) -> Vec<Action> {
    let expand = |action| if let Action::PerObject(lists) = action { lists.concat() } else { vec![action] };
    actions.into_iter().flat_map(expand).collect()
}
