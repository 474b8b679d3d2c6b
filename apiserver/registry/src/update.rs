//! The update operation: an optimistic read-modify-write loop. The upstream counterparts are `Store.Update`
//! and `GuaranteedUpdate`.

use std::collections::HashSet;
use std::sync::Arc;

use apimachinery::{ApiError, FieldError, FieldErrors, Path, object};
use kinds::Kind;
use serde_json::Value;
use store_api::{KeyRange, Op, Revision};

use crate::admission::{AdmissionHook, Change};
use crate::codec::StoredObject;
use crate::convert;
use crate::deletion;
use crate::registry::{
    ATTEMPTS_MAX, CommitOutcome, KeyState, Registry, RequestContext, check_weight, key_of, namespace_of,
    track_fields,
};
use crate::shares::Put;

/// The part of an object that an update may modify.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdatePart {
    /// Everything except the status.
    Main,
    /// Only the status.
    Status,
    /// The fields that a subresource such as `finalize`, `approval` or `binding` owns.
    Exact,
}

/// The target of an update and the modification to apply.
pub struct Update<'a> {
    /// Namespace, or empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// Object name.
    pub name: &'a str,
    /// Requested subresource, or empty for the main resource.
    pub subresource: &'a str,
    /// Part of the object that may change.
    pub part: UpdatePart,
    /// Computes the new object from the current one, both in the requested version. Called once per attempt.
    /// If the result has a resourceVersion, it must match the current object's.
    pub change: &'a (dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
}

/// The write that an attempt resolved to.
enum Decision {
    Write { object: Value, old: Value, change: Change },
    Remove { last: Value },
    Unchanged,
}

impl Registry {
    /// Updates an object, retrying on conflicts with concurrent writes.
    pub async fn update(
        &self,
        context: &RequestContext,
        kind: &Kind,
        update: &Update<'_>,
        admission: &dyn AdmissionHook,
    ) -> Result<StoredObject, ApiError> {
        let namespace = namespace_of(kind, update.namespace);
        let key = key_of(kind, namespace, update.name);
        let mut state = self.read_state(&key, false).await?;
        for _ in 0..ATTEMPTS_MAX {
            // Local state may be stale. The transaction guards a success; an error is returned only after it
            // has been reproduced on the latest state.
            let attempt = self.attempt_update(context, kind, update, admission, &key, &state).await;
            state = match attempt {
                Ok(Attempt::Done(stored)) => return Ok(stored),
                Ok(Attempt::Retry(newer)) => newer,
                Err(error) if state.fresh || !context.may_retry() => return Err(error),
                Err(_) => self.read_state(&key, true).await?,
            };
        }
        Err(ApiError::modified(&kind.group_resource(), update.name))
    }

    async fn attempt_update(
        &self,
        context: &RequestContext,
        kind: &Kind,
        update: &Update<'_>,
        admission: &dyn AdmissionHook,
        key: &str,
        state: &KeyState,
    ) -> Result<Attempt, ApiError> {
        let resource = kind.group_resource();
        let Some(kv) = &state.kv else {
            return Err(ApiError::not_found(&resource, update.name));
        };
        let current = StoredObject::from_kv(kv);
        let expected = current.revision();
        match self.prepare_update(context, kind, update, admission, &current).await? {
            Decision::Unchanged if state.fresh => Ok(Attempt::Done(current)),
            Decision::Unchanged => self.confirm_unchanged(key, current).await,
            Decision::Remove { last } => {
                let stored = convert::encode(kind, &last, expected).await?;
                if context.dry_run {
                    return Ok(Attempt::Done(stored));
                }
                let side = self.before_commit(kind, Some(&last), None)?;
                let op = Op::Delete { range: KeyRange::key(key.as_bytes().to_vec()) };
                Ok(match self.commit(context, key, expected, op, side).await? {
                    CommitOutcome::Applied(revision) => Attempt::Done(stored.at(revision)),
                    CommitOutcome::Conflict(newer) => Attempt::Retry(newer),
                })
            }
            Decision::Write { mut object, old, change } => {
                let side = self
                    .before_commit(kind, Some(&old), Some(&mut object))?
                    .with_companions(&change.companions)?;
                let stored = convert::encode(kind, &object, expected).await?;
                if stored.body() == current.body() {
                    if state.fresh {
                        return Ok(Attempt::Done(current));
                    }
                    return self.confirm_unchanged(key, current).await;
                }
                if context.dry_run {
                    return Ok(Attempt::Done(stored));
                }
                let is_terminating = object::deletion_timestamp(&old).is_some();
                let (before, after) = (Some(current.body().len()), stored.body().len());
                let is_status = update.part == UpdatePart::Status;
                let put = Put { key, before, after, is_terminating, is_status };
                let _space = self.promise_space(context, put, stored.body())?;
                let op = Op::Put {
                    key: key.as_bytes().to_vec().into(),
                    value: stored.body().clone(),
                    lease: self.lease_for(kind).await?,
                };
                Ok(match self.commit(context, key, expected, op, side).await? {
                    CommitOutcome::Applied(revision) => Attempt::Done(stored.at(revision)),
                    CommitOutcome::Conflict(newer) => Attempt::Retry(newer),
                })
            }
        }
    }

    /// Confirms with a linearizable read that a no-op update saw the latest state, since it has no
    /// transaction to check this.
    async fn confirm_unchanged(&self, key: &str, seen: StoredObject) -> Result<Attempt, ApiError> {
        let newest = self.read_state(key, true).await?;
        let same = newest.kv.as_ref().is_some_and(|kv| kv.mod_revision == seen.revision());
        Ok(if same { Attempt::Done(seen) } else { Attempt::Retry(newest) })
    }

    async fn prepare_update(
        &self,
        context: &RequestContext,
        kind: &Kind,
        update: &Update<'_>,
        admission: &dyn AdmissionHook,
        current: &StoredObject,
    ) -> Result<Decision, ApiError> {
        let mut old = convert::decode(kind, current).await?;
        // A stored object may lack defaults, such as after an import. Apply them to the old object too, or
        // they would look like a client's change, which immutable Pod and Job fields reject.
        kind.apply_defaults(&mut old);
        let mut new = (update.change)(&old)?;
        check_resource_version(kind, update, &new, current.revision())?;
        if update.part == UpdatePart::Main {
            check_not_deleted(kind, update, &old, &new)?;
        }
        preserve_system_metadata(kind, &old, &mut new)?;
        // Twice, because both pruning and defaults grow an object.
        check_weight(&new, Some(&old))?;
        kind.apply_defaults(&mut new);
        check_weight(&new, Some(&old))?;
        // The client does not own what admission and the strategy add. Through a subresource, it owns only
        // what remains after the strategy has restored the other fields.
        if !context.is_apply && update.part == UpdatePart::Main {
            track_fields(kind, context, update.subresource, Some(&old), &mut new);
        }

        let mut change = Change {
            name: update.name.to_owned(),
            object: Some(new),
            old: Some(Arc::new(old)),
            ..Change::default()
        };
        admission.mutate(&mut change).await?;
        let mut new = change.object.take().unwrap_or_default();
        let old = change.old.as_deref().expect("invariant: admission does not remove the old object");
        preserve_system_metadata(kind, old, &mut new)?;
        check_weight(&new, Some(old))?;
        kind.apply_defaults(&mut new);
        object::set_type_meta(&mut new, &kind.api_version(), &kind.gvk.kind);
        match update.part {
            UpdatePart::Main => kind.prepare_for_update(&mut new, old),
            UpdatePart::Status => kind.prepare_for_status_update(&mut new, old),
            UpdatePart::Exact => kind.prepare_for_subresource_update(update.subresource, &mut new, old),
        }
        kind.normalize(&mut new);
        if !context.is_apply && update.part != UpdatePart::Main {
            track_fields(kind, context, update.subresource, Some(old), &mut new);
        }
        let errors = match update.part {
            UpdatePart::Main => kind.validate_update(&new, old),
            UpdatePart::Status => kind.validate_status_update(&new, old),
            UpdatePart::Exact => kind.validate_subresource_update(update.subresource, &new, old),
        };
        errors.aggregate(&kind.gvk.group_kind(), update.name)?;
        change.object = Some(new);
        admission.validate(&mut change).await?;
        let new = change.object.take().unwrap_or_default();
        let old = change.old.take().map(Arc::unwrap_or_clone).unwrap_or_default();

        if deletion::removes_object(kind, &old, &new) {
            return Ok(Decision::Remove { last: new });
        }
        // A custom object may read as unchanged, yet be stored in an older version or without newer defaults.
        if is_unchanged(&new, &old) && kind.definition.is_none() {
            return Ok(Decision::Unchanged);
        }
        Ok(Decision::Write { object: new, old, change })
    }
}

enum Attempt {
    Done(StoredObject),
    Retry(KeyState),
}

/// Returns whether an update changes nothing but the timestamps in `managedFields`. This happens when a
/// manager applies a value that is not stored as given, such as `hostNetwork: false`.
fn is_unchanged(new: &Value, old: &Value) -> bool {
    fn except<'a>(value: &'a Value, skipped: &'a str) -> impl Iterator<Item = (&'a String, &'a Value)> {
        value.as_object().into_iter().flatten().filter(move |(name, _)| *name != skipped)
    }
    let same = |a: &Value, b: &Value, skipped: &str| except(a, skipped).eq(except(b, skipped));
    let (after, before) = (object::managed_fields(new), object::managed_fields(old));
    same(new, old, "metadata")
        && same(&new["metadata"], &old["metadata"], "managedFields")
        && after.len() == before.len()
        && (after == before || {
            // Entries are sorted by time, so their order may differ.
            let before: HashSet<Vec<_>> =
                before.iter().map(|entry| except(entry, "time").collect()).collect();
            after.iter().all(|entry| before.contains(&except(entry, "time").collect::<Vec<_>>()))
        })
}

/// Checks the resourceVersion precondition (optimistic concurrency control).
fn check_resource_version(
    kind: &Kind,
    update: &Update<'_>,
    new: &Value,
    current: Revision,
) -> Result<(), ApiError> {
    let wanted = object::resource_version(new);
    if wanted.is_empty() || wanted == "0" {
        if kind.unconditional_update {
            return Ok(());
        }
        let mut errors = FieldErrors::new();
        let path = Path::new("metadata").child("resourceVersion");
        errors.push(FieldError::invalid(&path, 0, "must be specified for an update"));
        return errors.aggregate(&kind.gvk.group_kind(), update.name);
    }
    if wanted != current.to_string() {
        return Err(ApiError::modified(&kind.group_resource(), update.name));
    }
    Ok(())
}

/// Rejects an update that sets `deletionTimestamp` or changes the grace period, which only a delete may do.
fn check_not_deleted(kind: &Kind, update: &Update<'_>, old: &Value, new: &Value) -> Result<(), ApiError> {
    // Another UID is a conflict, which is reported instead.
    if ![object::uid(old), ""].contains(&object::uid(new)) {
        return Ok(());
    }
    let mut errors = FieldErrors::new();
    if let (None, Some(time)) = (object::deletion_timestamp(old), object::deletion_timestamp(new)) {
        errors.push(FieldError::immutable(&Path::new("metadata.deletionTimestamp"), time));
    }
    let seconds = object::deletion_grace_period_seconds(new);
    if seconds.is_some() && seconds != object::deletion_grace_period_seconds(old) {
        errors.push(FieldError::immutable(&Path::new("metadata.deletionGracePeriodSeconds"), seconds));
    }
    errors.aggregate(&kind.gvk.group_kind(), update.name)
}

/// Copies server-owned metadata from `old` to `new`. Fails if `new` names a different UID.
fn preserve_system_metadata(kind: &Kind, old: &Value, new: &mut Value) -> Result<(), ApiError> {
    let uid = object::uid(new);
    if !uid.is_empty() && uid != object::uid(old) {
        return Err(ApiError::uid_mismatch(&kind.group_resource(), object::name(old), uid, object::uid(old)));
    }
    object::clear_self_link(new);
    object::set_uid(new, object::uid(old));
    object::set_creation_timestamp(new, object::creation_timestamp(old));
    object::set_deletion_timestamp(new, object::deletion_timestamp(old));
    object::set_deletion_grace_period_seconds(new, object::deletion_grace_period_seconds(old));
    object::set_generation(new, object::generation(old));
    object::set_resource_version(new, object::resource_version(old));
    if object::namespace(new).is_empty() || !kind.namespaced() {
        object::set_namespace(new, object::namespace(old));
    }
    if object::name(new).is_empty() {
        object::set_name(new, object::name(old));
    }
    Ok(())
}
