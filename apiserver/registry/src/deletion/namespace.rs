//! Namespace termination. The upstream counterpart is `pkg/registry/core/namespace/storage`.

use apimachinery::{object, time};
use jiff::Timestamp;
use kinds::GarbageCollectionPolicy;
use serde_json::{Value, json};

use super::finalizers::{DeletePlan, set_propagation_finalizers};
use crate::options::DeleteOptions;

/// Plans the deletion of a Namespace. It stays in the `Terminating` phase until `spec.finalizers` is empty,
/// which gives the namespace controller time to delete its contents.
pub(super) fn plan(
    current: &Value,
    options: &DeleteOptions,
    policy: GarbageCollectionPolicy,
    now: Timestamp,
) -> DeletePlan {
    let has_finalizers =
        |namespace: &Value| has_spec_finalizers(namespace) || object::finalizers(namespace).next().is_some();
    if object::deletion_timestamp(current).is_some() {
        return if has_finalizers(current) { DeletePlan::Pending } else { DeletePlan::Remove };
    }
    let mut marked = current.clone();
    set_propagation_finalizers(&mut marked, options, policy);
    if !has_finalizers(&marked) {
        return DeletePlan::Remove;
    }
    object::set_deletion_timestamp(&mut marked, Some(&time::format_time(now.as_second())));
    if let Some(fields) = marked.as_object_mut() {
        fields.entry("status").or_insert_with(|| json!({}))["phase"] = json!("Terminating");
    }
    DeletePlan::Mark(marked)
}

pub(super) fn has_spec_finalizers(namespace: &Value) -> bool {
    namespace["spec"]["finalizers"].as_array().is_some_and(|finalizers| !finalizers.is_empty())
}
