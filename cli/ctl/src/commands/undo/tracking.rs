//! Recognizes the claims and Secrets that belong to a custom resource without an owner reference. Many operators find
//! them by label or by name, and delete them from a finalizer. Everything here is pure.

use apimachinery::json::{fields, items, text};
use apimachinery::object;
use serde_json::Value;

use super::change::Change;
use super::restorable::{is_custom, is_irreplaceable, is_present, is_terminating, owners};

/// Returns whether a finalizer of `resource` may delete `data`, which mentions it in its name, a label or an annotation.
pub(super) fn may_finalize(resource: &Value, data: &Value) -> bool {
    if !may_belong_to(resource, data) || items(&resource["metadata"]["finalizers"]).is_empty() {
        return false;
    }
    let name = delimited(object::name(resource));
    is_tagged_for(resource, data)
        || tags(data).chain([object::name(data)]).any(|text| delimited(text).contains(&name))
}

/// Returns whether `deletion` has followed from the change of a custom resource from `old` to `live`.
pub(super) fn is_consequence(deletion: &Change, old: &Value, live: &Value) -> bool {
    let data = &deletion.before;
    if is_terminating(live) && is_present(old) && may_finalize(live, data) {
        return true;
    }
    // Without a running finalizer, a similar name is not enough evidence.
    if !may_belong_to(old, data) || !is_tagged_for(old, data) {
        return false;
    }
    let is_by_operator = deletion.user.starts_with("system:serviceaccount:");
    if is_present(live) {
        return deletion.key.is_claim() && is_by_operator && old["spec"] != live["spec"];
    }
    // A person who deletes a Secret later may be revoking it.
    deletion.key.is_claim() || is_by_operator
}

fn may_belong_to(resource: &Value, data: &Value) -> bool {
    let namespace = object::namespace(resource);
    is_custom(resource)
        && is_irreplaceable(data)
        && owners(data).is_empty()
        && (namespace.is_empty() || namespace == object::namespace(data))
}

fn is_tagged_for(resource: &Value, data: &Value) -> bool {
    tags(data).any(|tag| tag == object::name(resource) || tag == object::uid(resource))
}

/// Returns the values of an object's labels and annotations.
fn tags(data: &Value) -> impl Iterator<Item = &str> {
    let metadata = &data["metadata"];
    fields(&metadata["labels"]).chain(fields(&metadata["annotations"])).map(|(_, value)| text(value))
}

/// Puts a hyphen on both sides of each word, so that a search finds only whole words.
fn delimited(text: &str) -> String {
    format!("-{}-", text.replace(['.', '/', '_'], "-"))
}
