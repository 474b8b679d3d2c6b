//! Creating objects.

use apimachinery::{ApiError, GroupResource, StatusReason, object, time};
use serde_json::Value;
use store_api::{Compare, CompareTarget, Op, Revision};

use crate::codec::StoredObject;
use crate::gate::{Change, Gate};
use crate::keys;
use crate::registry::{
    ATTEMPTS_MAX, Committed, KindRef, Registry, RequestContext, key_of, namespace_of, track_fields,
};
use crate::strategy;

/// How often a generated name that is taken is replaced by another.
const NAMES_MAX: u32 = 8;
/// The longest part of `generateName` that is used: with the suffix a name is at most 63 long.
const NAME_PREFIX_MAX: usize = 58;
const NAME_SUFFIX: usize = 5;

impl Registry {
    /// Creates `object`, decoded and pruned, in the version of `kind`.
    pub async fn create(
        &self,
        context: &RequestContext,
        kind: KindRef,
        namespace: &str,
        mut object: Value,
        gate: &dyn Gate,
    ) -> Result<StoredObject, ApiError> {
        if !object::resource_version(&object).is_empty() {
            return Err(ApiError::new(
                500,
                StatusReason::Unknown,
                "resourceVersion should not be set on objects to be created",
            ));
        }
        let namespace = namespace_of(kind, namespace);
        object::set_uid(&mut object, &self.new_uid());
        self.fill_system_metadata(context, kind, namespace, &mut object);
        kind.apply_defaults(&mut object);
        let prefix = object::generate_name(&object);
        let prefix: Option<String> = (object::name(&object).is_empty() && !prefix.is_empty())
            .then(|| prefix.chars().take(NAME_PREFIX_MAX).collect());

        let mut names_left = NAMES_MAX;
        for _ in 0..ATTEMPTS_MAX {
            let mut object = object.clone();
            if let Some(prefix) = &prefix {
                object::set_name(&mut object, &format!("{prefix}{}", self.random_suffix(NAME_SUFFIX)));
            }
            let name = object::name(&object).to_owned();
            // Before admission looks at the namespace, so that it sees this state of it or a later one.
            let home = self.read_local(&namespace_key(namespace))?.map(|kv| kv.mod_revision);
            let change = self.prepare_create(context, kind, object, gate).await?;
            match self.try_create(context, kind, namespace, change, home).await? {
                Ok(stored) => return Ok(stored),
                Err(Taken::Name { .. }) if prefix.is_some() && names_left > 1 => names_left -= 1,
                Err(Taken::Name { deleting }) => {
                    return Err(already_exists(kind, &name, prefix.is_some(), deleting));
                }
                Err(Taken::Grant) => {}
            }
        }
        Err(ApiError::modified(&kind.group_resource(), object::name(&object)))
    }

    /// Everything between the client's object and what to write, allocations apart.
    async fn prepare_create(
        &self,
        context: &RequestContext,
        kind: KindRef,
        object: Value,
        gate: &dyn Gate,
    ) -> Result<Change, ApiError> {
        let name = object::name(&object).to_owned();
        let mut change = Change { name: name.clone(), object: Some(object), ..Change::default() };
        gate.mutate(&mut change).await?;
        let mut object = change.object.take().unwrap_or_default();
        kind.apply_defaults(&mut object);
        kind.prepare_for_create(&mut object);
        object::set_type_meta(&mut object, &kind.api_version(), &kind.gvk.kind);
        if !context.is_apply {
            track_fields(kind, context, "", None, &mut object);
        }
        kind.validate_create(&object).aggregate(&kind.gvk.group_kind(), &name)?;
        change.object = Some(object);
        gate.validate(&mut change).await?;
        Ok(change)
    }

    /// Creates the object, if its namespace is still in the state `home` in which admission let it in: once what a
    /// namespace holds was deleted, nothing may come after.
    async fn try_create(
        &self,
        context: &RequestContext,
        kind: KindRef,
        namespace: &str,
        mut change: Change,
        home: Option<Revision>,
    ) -> Result<Result<StoredObject, Taken>, ApiError> {
        let key = key_of(kind, namespace, &change.name);
        let object = change.object.take().unwrap_or_default();
        let mut granted = object.clone();
        let side = match strategy::of(kind).side_ops(self, None, Some(&mut granted)) {
            Ok(side) => side,
            Err(_) => {
                // This member may lag behind: what is taken here may be free by now.
                self.barrier(crate::options::ReadAt::Newest).await?;
                granted = object;
                strategy::of(kind).side_ops(self, None, Some(&mut granted))?
            }
        };
        let mut side = side.with_companions(self, &change.companions)?;
        if let Some(seen) = home {
            let key = namespace_key(namespace).into();
            side.compare.push(Compare { key, target: CompareTarget::ModRevisionIs(seen) });
        }
        let stored = self.encode(kind, &granted, Revision(0));
        if context.dry_run {
            let state = self.read_state(&key, true).await?;
            return Ok(match state.kv {
                None => Ok(stored),
                Some(kv) => Err(Taken::name(&StoredObject::from_kv(&kv))),
            });
        }
        let op = Op::Put {
            key: key.clone().into(),
            value: stored.body().clone(),
            lease: self.lease_for(kind).await?,
        };
        match self.commit(context, &key, Revision(0), op, side).await? {
            Committed::At(revision) => Ok(Ok(stored.at(revision))),
            Committed::Not(state) => Ok(Err(match state.kv {
                Some(kv) => Taken::name(&StoredObject::from_kv(&kv)),
                None => Taken::Grant,
            })),
        }
    }

    /// What only the server may say of a new object.
    fn fill_system_metadata(
        &self,
        context: &RequestContext,
        kind: KindRef,
        namespace: &str,
        object: &mut Value,
    ) {
        object::clear_self_link(object);
        object::set_deletion_timestamp(object, None);
        object::set_deletion_grace_period_seconds(object, None);
        object::set_creation_timestamp(object, &time::format_time(context.now.as_second()));
        object::set_namespace(object, namespace);
        object::set_type_meta(object, &kind.api_version(), &kind.gvk.kind);
    }
}

/// The key of a Namespace; no object has that of the empty name, which stands for the cluster.
fn namespace_key(name: &str) -> String {
    keys::object_key(&GroupResource::new("", "namespaces"), "", name)
}

fn already_exists(kind: KindRef, name: &str, generated: bool, deleting: bool) -> ApiError {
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

/// Why an object was not created.
enum Taken {
    /// There is an object of that name.
    Name {
        /// It is being deleted.
        deleting: bool,
    },
    /// Something that was to be granted with it went to somebody else meanwhile, or a companion or its namespace
    /// changed.
    Grant,
}

impl Taken {
    fn name(existing: &StoredObject) -> Taken {
        let deleting =
            existing.to_untyped_value().is_ok_and(|object| object::deletion_timestamp(&object).is_some());
        Taken::Name { deleting }
    }
}
