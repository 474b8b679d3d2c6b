//! The create operation. The upstream counterparts are `Store.Create` and `rest.BeforeCreate`.

use apimachinery::{ApiError, StatusReason, object, time};
use kinds::Kind;
use serde_json::Value;
use store_api::{Compare, CompareTarget, Op, Revision};

use crate::admission::{AdmissionHook, Change};
use crate::codec::StoredObject;
use crate::convert;
use crate::keys;
use crate::registry::{
    ATTEMPTS_MAX, CommitOutcome, Registry, RequestContext, check_weight, key_of, namespace_of, track_fields,
};
use crate::shares::Put;

/// Maximum number of names generated for one request before a name conflict is returned.
const NAME_ATTEMPTS_MAX: u32 = 8;
/// Maximum length of a `generateName` prefix, so that the generated name has at most 63 characters.
const NAME_PREFIX_MAX: usize = 58;
const NAME_SUFFIX: usize = 5;

impl Registry {
    /// Creates `object`, which must already be decoded and pruned in the version of `kind`.
    pub async fn create(
        &self,
        context: &RequestContext,
        kind: &Kind,
        namespace: &str,
        mut object: Value,
        admission: &dyn AdmissionHook,
    ) -> Result<StoredObject, ApiError> {
        let has_version = !object::resource_version(&object).is_empty();
        let namespace = namespace_of(kind, namespace);
        clear_system_metadata(kind, namespace, &mut object);
        // Twice, because both pruning and defaults grow an object.
        check_weight(&object, None)?;
        kind.apply_defaults(&mut object);
        check_weight(&object, None)?;
        // Before admission, because the client does not own what admission and the strategy add.
        if !context.is_apply {
            track_fields(kind, context, "", None, &mut object);
        }
        // These stay the same across attempts, so that admission can recognize a repeated request.
        let (uid, mut suffix) = (self.new_uid(), self.random_suffix(NAME_SUFFIX));

        let mut names_left = NAME_ATTEMPTS_MAX;
        for _ in 0..ATTEMPTS_MAX {
            // Read before admission, so that admission sees this revision of the namespace or a later one.
            let namespace_revision =
                self.read_local(&keys::namespace_key(namespace))?.map(|kv| kv.mod_revision);
            let name = object::name(&object).to_owned();
            let mut change = Change { name, object: Some(object.clone()), ..Change::default() };
            admission.mutate(&mut change).await?;

            // Mutating admission may set the name or its prefix, but none of the server's own fields.
            let mut object = change.object.take().unwrap_or_default();
            clear_system_metadata(kind, namespace, &mut object);
            object::set_uid(&mut object, &uid);
            object::set_creation_timestamp(&mut object, &time::format_time(context.now.as_second()));
            let prefix: String = object::generate_name(&object).chars().take(NAME_PREFIX_MAX).collect();
            let is_generated = object::name(&object).is_empty() && !prefix.is_empty();
            if is_generated {
                object::set_name(&mut object, &format!("{prefix}{suffix}"));
            }
            let name = object::name(&object).to_owned();
            change.name.clone_from(&name);
            let change = self.prepare_create(kind, change, object, admission).await?;
            // Upstream checks this in its storage layer: after validation, and not in a dry run.
            if has_version && !context.dry_run {
                let message = "resourceVersion should not be set on objects to be created";
                return Err(ApiError::new(500, StatusReason::Unknown, message));
            }
            match self.try_create(context, kind, namespace, change, namespace_revision).await? {
                Ok(stored) => return Ok(stored),
                Err(CreateConflict::Name { .. }) if is_generated && names_left > 1 => {
                    names_left -= 1;
                    suffix = self.random_suffix(NAME_SUFFIX);
                }
                Err(CreateConflict::Name { deleting }) => {
                    return Err(already_exists(kind, &name, is_generated, deleting));
                }
                Err(CreateConflict::Concurrent) => {}
            }
        }
        Err(ApiError::modified(&kind.group_resource(), object::name(&object)))
    }

    /// Runs defaulting, validation and validating admission. Allocation happens later, in [`Registry::try_create`].
    async fn prepare_create(
        &self,
        kind: &Kind,
        mut change: Change,
        mut object: Value,
        admission: &dyn AdmissionHook,
    ) -> Result<Change, ApiError> {
        kind.apply_defaults(&mut object);
        check_weight(&object, None)?;
        kind.prepare_for_create(&mut object);
        kind.normalize(&mut object);
        // A strategy may name the object.
        object::name(&object).clone_into(&mut change.name);
        object::set_type_meta(&mut object, &kind.api_version(), &kind.gvk.kind);
        kind.validate_create(&object).aggregate(&kind.gvk.group_kind(), &change.name)?;
        change.object = Some(object);
        admission.validate(&mut change).await?;
        Ok(change)
    }

    /// Commits the object if its namespace is still at `namespace_revision`. The check prevents an object
    /// from appearing after the namespace controller has deleted the namespace's contents.
    async fn try_create(
        &self,
        context: &RequestContext,
        kind: &Kind,
        namespace: &str,
        mut change: Change,
        namespace_revision: Option<Revision>,
    ) -> Result<Result<StoredObject, CreateConflict>, ApiError> {
        let key = key_of(kind, namespace, &change.name);
        let mut allocated = change.object.take().unwrap_or_default();
        // Only a hook changes the object, and it may do so before it fails.
        let unallocated = self.has_hook(kind).then(|| allocated.clone());
        let side = match self.before_commit(kind, None, Some(&mut allocated)) {
            Ok(side) => side,
            Err(_) => {
                // Allocation may have failed on stale local state, so retry after a linearizable read.
                self.barrier(crate::options::ReadAt::Newest).await?;
                allocated = unallocated.unwrap_or(allocated);
                self.before_commit(kind, None, Some(&mut allocated))?
            }
        };
        let mut side = side.with_companions(&change.companions)?;
        if let Some(seen) = namespace_revision {
            let key = keys::namespace_key(namespace).into();
            side.compare.push(Compare { key, target: CompareTarget::ModRevisionIs(seen) });
        }
        let stored = convert::encode(kind, &allocated, Revision(0)).await?;
        if context.dry_run {
            let state = self.read_state(&key, true).await?;
            return Ok(match state.kv {
                None => Ok(stored),
                Some(kv) => Err(CreateConflict::name(&StoredObject::from_kv(&kv))),
            });
        }
        let put = Put {
            key: &key,
            before: None,
            after: stored.body().len(),
            is_terminating: false,
            is_status: false,
        };
        let _space = match self.promise_space(context, put, stored.body()) {
            Ok(promise) => promise,
            Err(refusal) => {
                // Clients make sure that an object exists by creating it, which must work in a full store too.
                if self.read_local(&key)?.is_some()
                    && let Some(kv) = self.read_state(&key, true).await?.kv
                {
                    return Ok(Err(CreateConflict::name(&StoredObject::from_kv(&kv))));
                }
                return Err(refusal);
            }
        };
        let op = Op::Put {
            key: key.clone().into(),
            value: stored.body().clone(),
            lease: self.lease_for(kind).await?,
        };
        match self.commit(context, &key, Revision(0), op, side).await? {
            CommitOutcome::Applied(revision) => Ok(Ok(stored.at(revision))),
            CommitOutcome::Conflict(state) => Ok(Err(match state.kv {
                Some(kv) => CreateConflict::name(&StoredObject::from_kv(&kv)),
                None => CreateConflict::Concurrent,
            })),
        }
    }
}

/// Resets the metadata fields that the server owns on a new object.
fn clear_system_metadata(kind: &Kind, namespace: &str, object: &mut Value) {
    if let Some(metadata) = object::metadata_mut(object) {
        for field in ["uid", "resourceVersion", "creationTimestamp"] {
            metadata.remove(field);
        }
    }
    object::clear_self_link(object);
    object::set_deletion_timestamp(object, None);
    object::set_deletion_grace_period_seconds(object, None);
    object::set_namespace(object, namespace);
    object::set_type_meta(object, &kind.api_version(), &kind.gvk.kind);
}

fn already_exists(kind: &Kind, name: &str, generated: bool, deleting: bool) -> ApiError {
    let resource = kind.group_resource();
    if generated {
        return ApiError::generate_name_conflict(&resource, name, 1);
    }
    let mut error = ApiError::already_exists(&resource, name);
    if deleting {
        error.message = format!("object is being deleted: {}", error.message);
    }
    error
}

/// The reason a create transaction failed.
enum CreateConflict {
    /// An object with the same name exists.
    Name {
        /// Whether the existing object is being deleted.
        deleting: bool,
    },
    /// A concurrent write took an allocated IP or port, or modified a companion object or the namespace.
    Concurrent,
}

impl CreateConflict {
    fn name(existing: &StoredObject) -> CreateConflict {
        let deleting =
            existing.to_untyped_value().is_ok_and(|object| object::deletion_timestamp(&object).is_some());
        CreateConflict::Name { deleting }
    }
}
