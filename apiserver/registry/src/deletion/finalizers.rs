//! Finalizer handling on delete, including the finalizers that implement orphan and foreground propagation.

use apimachinery::{object, time};
use jiff::Timestamp;
use kinds::GarbageCollectionPolicy;
use serde_json::Value;

use crate::options::{DeleteOptions, Propagation};

const ORPHAN: &str = "orphan";
const FOREGROUND: &str = "foregroundDeletion";

/// The effect of a delete request.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum DeletePlan {
    /// Remove the object now.
    Remove,
    /// Store this terminating state. The object is removed later.
    Mark(Value),
    /// The object is already terminating and does not change.
    Pending,
}

/// Plans the deletion of an object that has no grace period.
pub(super) fn plan(
    current: &Value,
    options: &DeleteOptions,
    policy: GarbageCollectionPolicy,
    now: Timestamp,
) -> DeletePlan {
    let mut marked = current.clone();
    set_propagation_finalizers(&mut marked, options, policy);
    if object::finalizers(&marked).next().is_none() {
        return DeletePlan::Remove;
    }
    mark_as_deleting(&mut marked, now);
    if marked == *current { DeletePlan::Pending } else { DeletePlan::Mark(marked) }
}

/// Increments `metadata.generation`, for kinds that track it.
pub(super) fn bump_generation(object: &mut Value) {
    let generation = object::generation(object);
    if generation > 0 {
        object::set_generation(object, generation + 1);
    }
}

/// Marks an object as deleted now, without a grace period.
pub(crate) fn mark_as_deleting(object: &mut Value, now: Timestamp) {
    let marked = object::deletion_timestamp(object).and_then(time::parse_time);
    if marked.is_none() {
        bump_generation(object);
    }
    if marked.is_none_or(|deadline| deadline > now.as_second()) {
        object::set_deletion_timestamp(object, Some(&time::format_time(now.as_second())));
    }
    object::set_deletion_grace_period_seconds(object, Some(0));
}

/// Sets the `orphan` or `foregroundDeletion` finalizer according to the effective propagation policy. Does
/// nothing for kinds that cannot own other objects.
pub(super) fn set_propagation_finalizers(
    object: &mut Value,
    options: &DeleteOptions,
    policy: GarbageCollectionPolicy,
) {
    let default = match policy {
        GarbageCollectionPolicy::DeleteDependents => Propagation::Background,
        GarbageCollectionPolicy::OrphanDependents => Propagation::Orphan,
        GarbageCollectionPolicy::Unsupported => return,
    };
    let mut kept = Vec::new();
    let mut from_finalizers = None;
    for finalizer in object::finalizers(object) {
        match finalizer {
            ORPHAN => from_finalizers = from_finalizers.or(Some(Propagation::Orphan)),
            FOREGROUND => from_finalizers = from_finalizers.or(Some(Propagation::Foreground)),
            other => kept.push(other.to_owned()),
        }
    }
    match options.propagation.or(from_finalizers).unwrap_or(default) {
        Propagation::Background => {}
        Propagation::Foreground => kept.push(FOREGROUND.to_owned()),
        Propagation::Orphan => kept.push(ORPHAN.to_owned()),
    }
    let unchanged = {
        let mut before: Vec<&str> = object::finalizers(object).collect();
        let mut after: Vec<&str> = kept.iter().map(String::as_str).collect();
        before.sort_unstable();
        after.sort_unstable();
        before == after
    };
    if !unchanged {
        object::set_finalizers(object, kept);
    }
}
