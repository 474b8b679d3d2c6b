//! Changing objects: read, change, write if nobody else wrote meanwhile, else again.

use std::sync::Arc;

use apimachinery::{ApiError, FieldError, FieldErrors, Path, object};
use serde_json::Value;
use store_api::{KeyRange, Op, Revision};

use crate::codec::StoredObject;
use crate::deletion;
use crate::gate::{Change, Gate};
use crate::registry::{
    ATTEMPTS_MAX, Committed, KindRef, Registry, RequestContext, State, key_of, namespace_of, track_fields,
};
use crate::strategy;

/// Which part of an object an update is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UpdatePart {
    /// Everything but the status.
    Main,
    /// The status.
    Status,
    /// Exactly what the change does: `finalize`, `approval`, `binding`.
    Exact,
}

/// What to change, and how.
pub struct Update<'a> {
    /// The namespace; empty for cluster-scoped kinds.
    pub namespace: &'a str,
    /// The name.
    pub name: &'a str,
    /// The subresource in the request, or empty.
    pub subresource: &'a str,
    /// Which part changes.
    pub part: UpdatePart,
    /// From the present object to the wanted one, in the version of the kind; called once for each
    /// attempt. A resourceVersion in the result must be that of the present object.
    pub change: &'a (dyn Fn(&Value) -> Result<Value, ApiError> + Send + Sync),
}

/// What an attempt decided to write.
enum Decision {
    Write { object: Value, old: Value, change: Change },
    Remove { last: Value },
    Unchanged,
}

impl Registry {
    /// Changes an object.
    pub async fn update(
        &self,
        context: &RequestContext,
        kind: KindRef,
        update: &Update<'_>,
        gate: &dyn Gate,
    ) -> Result<StoredObject, ApiError> {
        let namespace = namespace_of(kind, update.namespace);
        let key = key_of(kind, namespace, update.name);
        let mut state = self.read_state(&key, false).await?;
        for _ in 0..ATTEMPTS_MAX {
            // What this member has may be old. A success is checked by the transaction; a refusal
            // is only believed of the newest state.
            let attempt = self.attempt_update(context, kind, update, gate, &key, &state).await;
            state = match attempt {
                Ok(Attempt::Done(stored)) => return Ok(stored),
                Ok(Attempt::Again(newer)) => newer,
                Err(error) if state.fresh => return Err(error),
                Err(_) => self.read_state(&key, true).await?,
            };
        }
        Err(ApiError::modified(&kind.group_resource(), update.name))
    }

    async fn attempt_update(
        &self,
        context: &RequestContext,
        kind: KindRef,
        update: &Update<'_>,
        gate: &dyn Gate,
        key: &str,
        state: &State,
    ) -> Result<Attempt, ApiError> {
        let resource = kind.group_resource();
        let Some(kv) = &state.kv else {
            return Err(ApiError::not_found(&resource, update.name));
        };
        let current = StoredObject::from_kv(kv);
        let expected = current.revision();
        match self.decide(context, kind, update, gate, &current).await? {
            Decision::Unchanged if state.fresh => Ok(Attempt::Done(current)),
            Decision::Unchanged => self.confirm_unchanged(key, current).await,
            Decision::Remove { last } => {
                let stored = self.encode(kind, &last, expected);
                if context.dry_run {
                    return Ok(Attempt::Done(stored));
                }
                let side = strategy::of(kind).side_ops(self, Some(&last), None)?;
                let op = Op::Delete { range: KeyRange::key(key.as_bytes().to_vec()) };
                Ok(match self.commit(context, key, expected, op, side).await? {
                    Committed::At(revision) => Attempt::Done(stored.at(revision)),
                    Committed::Not(newer) => Attempt::Again(newer),
                })
            }
            Decision::Write { mut object, old, change } => {
                let side = strategy::of(kind)
                    .side_ops(self, Some(&old), Some(&mut object))?
                    .with_companions(self, &change.companions)?;
                let stored = self.encode(kind, &object, expected);
                if stored.body() == current.body() {
                    if state.fresh {
                        return Ok(Attempt::Done(current));
                    }
                    return self.confirm_unchanged(key, current).await;
                }
                if context.dry_run {
                    return Ok(Attempt::Done(stored));
                }
                let op = Op::Put {
                    key: key.as_bytes().to_vec().into(),
                    value: stored.body().clone(),
                    lease: self.lease_for(kind).await?,
                };
                Ok(match self.commit(context, key, expected, op, side).await? {
                    Committed::At(revision) => Attempt::Done(stored.at(revision)),
                    Committed::Not(newer) => Attempt::Again(newer),
                })
            }
        }
    }

    /// An update that changes nothing writes nothing, so no transaction says whether the state it
    /// saw is the newest: a read does.
    async fn confirm_unchanged(&self, key: &str, seen: StoredObject) -> Result<Attempt, ApiError> {
        let newest = self.read_state(key, true).await?;
        let same = newest.kv.as_ref().is_some_and(|kv| kv.mod_revision == seen.revision());
        Ok(if same { Attempt::Done(seen) } else { Attempt::Again(newest) })
    }

    async fn decide(
        &self,
        context: &RequestContext,
        kind: KindRef,
        update: &Update<'_>,
        gate: &dyn Gate,
        current: &StoredObject,
    ) -> Result<Decision, ApiError> {
        let resource = kind.group_resource();
        let mut old = self.decode(kind, current)?;
        // What an earlier release stored lacks the defaults that came later. That they are filled in now is no change
        // that the writer makes: in a Pod or a Job it would be a forbidden one.
        kind.apply_defaults(&mut old);
        let mut new = (update.change)(&old)?;
        check_resource_version(kind, update, &new, current.revision())?;
        carry_metadata(kind, &old, &mut new)?;
        kind.apply_defaults(&mut new);

        let mut change = Change {
            name: update.name.to_owned(),
            object: Some(new),
            old: Some(Arc::new(old)),
            ..Change::default()
        };
        gate.mutate(&mut change).await?;
        let mut new = change.object.take().unwrap_or_default();
        let old = change.old.as_deref().expect("invariant: the gate leaves the old object alone");
        kind.apply_defaults(&mut new);
        object::set_type_meta(&mut new, &kind.api_version(), &kind.gvk.kind);
        match update.part {
            UpdatePart::Main => kind.prepare_for_update(&mut new, old),
            UpdatePart::Status => kind.prepare_for_status_update(&mut new, old),
            UpdatePart::Exact => kind.prepare_for_subresource_update(update.subresource, &mut new, old),
        }
        if !context.is_apply {
            track_fields(kind, context, update.subresource, Some(old), &mut new);
        }
        let errors = match update.part {
            UpdatePart::Main => kind.validate_update(&new, old),
            UpdatePart::Status => kind.validate_status_update(&new, old),
            UpdatePart::Exact => kind.validate_subresource_update(update.subresource, &new, old),
        };
        errors.aggregate(&kind.gvk.group_kind(), update.name)?;
        change.object = Some(new);
        gate.validate(&mut change).await?;
        let new = change.object.take().unwrap_or_default();
        let old = change.old.take().map(Arc::unwrap_or_clone).unwrap_or_default();

        if deletion::removes_object(&resource, &old, &new) {
            return Ok(Decision::Remove { last: new });
        }
        if new == old {
            return Ok(Decision::Unchanged);
        }
        Ok(Decision::Write { object: new, old, change })
    }
}

enum Attempt {
    Done(StoredObject),
    Again(State),
}

/// Optimistic concurrency as upstream has it.
fn check_resource_version(
    kind: KindRef,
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

/// What no update can change. A wrong UID means that the client means another object.
fn carry_metadata(kind: KindRef, old: &Value, new: &mut Value) -> Result<(), ApiError> {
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
    if object::namespace(new).is_empty() {
        object::set_namespace(new, object::namespace(old));
    }
    if object::name(new).is_empty() {
        object::set_name(new, object::name(old));
    }
    Ok(())
}
