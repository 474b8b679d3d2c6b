//! The registry itself: what its operations share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use apimachinery::patch::apply::Writer;
use apimachinery::{ApiError, GroupResource, object, time};
use jiff::Timestamp;
use kinds::{Catalog, Kind};
use serde_json::Value;
use store_api::{
    Compare, CompareTarget, Consistency, KeyRange, KeyValue, Op, OpResult, Range, Revision, StoreHandle, Txn,
    WriteContext,
};

use crate::codec::StoredObject;
use crate::environment::Environment;
use crate::event_leases::EventLeases;
use crate::keys;
use crate::options::ReadAt;
use crate::selection::Changed;
use crate::service_grants::ServiceRanges;
use crate::store_errors;
use crate::strategy::SideOps;

/// A row of the table. It lives as long as the process.
pub type KindRef = &'static Kind;

/// How long a write may take to be applied: clients hear of a missing quorum within 10 s.
pub(crate) const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long a read may wait for a quorum or for a revision.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a write is tried again when somebody else wrote first; then the client hears 409.
pub(crate) const ATTEMPTS_MAX: u32 = 24;

/// All objects of the cluster, whatever their kind.
pub struct Registry {
    pub(crate) store: StoreHandle,
    pub(crate) kinds: &'static Catalog,
    pub(crate) environment: Arc<dyn Environment>,
    pub(crate) service_ranges: ServiceRanges,
    pub(crate) event_leases: EventLeases,
    pub(crate) changed: Arc<Changed>,
    /// The rows of the stored versions.
    stored: HashMap<GroupResource, KindRef>,
}

/// What an operation knows of the request that asks for it.
#[derive(Clone, Debug)]
pub struct RequestContext {
    /// Travels with the write.
    pub write: WriteContext,
    /// The time of the request.
    pub now: Timestamp,
    /// Whether everything happens but the write.
    pub dry_run: bool,
    /// Whether the object comes with its managers recorded, as from server-side apply.
    pub is_apply: bool,
}

/// An object as an operation found it.
#[derive(Clone, Debug)]
pub(crate) struct State {
    pub(crate) kv: Option<Arc<KeyValue>>,
    /// Whether it was read after the request began; otherwise a refusal must be checked against the
    /// newest state before it is believed.
    pub(crate) fresh: bool,
}

/// How a conditional write ended.
pub(crate) enum Committed {
    /// The object is at this revision.
    At(Revision),
    /// A condition did not hold; the object as it was then.
    Not(State),
}

impl Registry {
    /// A registry over a store.
    pub fn new(
        store: StoreHandle,
        kinds: &'static Catalog,
        environment: Arc<dyn Environment>,
        service_ranges: ServiceRanges,
    ) -> Registry {
        let stored = kinds
            .kinds()
            .iter()
            .filter(|kind| kind.gvk == kind.storage)
            .map(|kind| (kind.storage_resource(), &**kind))
            .collect();
        Registry {
            store,
            kinds,
            environment,
            service_ranges,
            event_leases: EventLeases::default(),
            changed: Arc::default(),
            stored,
        }
    }

    /// The store below.
    pub fn store(&self) -> &StoreHandle {
        &self.store
    }

    /// The kinds that are served.
    pub fn kinds(&self) -> &'static Catalog {
        self.kinds
    }

    /// The row of a resource in the version in which it is stored.
    pub fn stored_kind(&self, group: &str, resource: &str) -> Option<KindRef> {
        self.stored.get(&GroupResource::new(group, resource)).copied()
    }

    /// The wall clock.
    pub fn now(&self) -> Timestamp {
        self.environment.now()
    }

    /// A fresh UUID.
    pub fn new_uid(&self) -> String {
        self.environment.new_uid()
    }

    /// A random number.
    pub fn random(&self) -> u64 {
        self.environment.random()
    }

    /// Random letters and digits for the end of a name.
    pub fn random_suffix(&self, length: usize) -> String {
        crate::environment::random_suffix(self.environment.as_ref(), length)
    }

    /// Waits until a local read is as fresh as `at` demands.
    pub(crate) async fn barrier(&self, at: ReadAt) -> Result<(), ApiError> {
        let consistency = match at {
            ReadAt::Newest => Consistency::Linearizable,
            ReadAt::Any => return Ok(()),
            ReadAt::NotOlderThan(revision) | ReadAt::Exact(revision) => Consistency::NotOlderThan(revision),
        };
        match self.store.barrier(consistency, READ_TIMEOUT).await {
            Ok(_) => Ok(()),
            Err(error) => Err(store_errors::read_error(&error)),
        }
    }

    /// The key as this member has it.
    pub(crate) fn read_local(&self, key: &str) -> Result<Option<Arc<KeyValue>>, ApiError> {
        let range = Range { limit: 1, ..Range::now(KeyRange::key(key.as_bytes().to_vec())) };
        let result = self.store.range_local(&range).map_err(|error| store_errors::read_error(&error))?;
        Ok(result.kvs.into_iter().next())
    }

    /// The state of a key: as this member has it, or the newest.
    pub(crate) async fn read_state(&self, key: &str, fresh: bool) -> Result<State, ApiError> {
        if fresh {
            self.barrier(ReadAt::Newest).await?;
        }
        Ok(State { kv: self.read_local(key)?, fresh })
    }

    /// Writes `ops` if `key` is still as `expected` says and the side conditions hold.
    pub(crate) async fn commit(
        &self,
        context: &RequestContext,
        key: &str,
        expected: Revision,
        op: Op,
        side: SideOps,
    ) -> Result<Committed, ApiError> {
        let key = bytes::Bytes::copy_from_slice(key.as_bytes());
        let mut compare = vec![Compare { key: key.clone(), target: CompareTarget::ModRevisionIs(expected) }];
        compare.extend(side.compare);
        let mut success = vec![op];
        success.extend(side.success);
        let failure = vec![Op::Get { range: KeyRange::key(key), limit: 1 }];
        let result = self
            .store
            .txn(Txn { compare, success, failure }, context.write.clone(), WRITE_TIMEOUT)
            .await
            .map_err(|error| store_errors::write_error(&error))?;
        if result.succeeded {
            return Ok(Committed::At(result.revision));
        }
        let kv = match result.results.into_iter().next() {
            Some(OpResult::Get(range)) => range.kvs.into_iter().next(),
            _ => None,
        };
        Ok(Committed::Not(State { kv, fresh: true }))
    }

    /// The stored object in the version of `kind`, with type and resourceVersion.
    pub fn decode(&self, kind: &Kind, stored: &StoredObject) -> Result<Value, ApiError> {
        decode(kind, stored)
    }

    /// The stored form of an object in the version of `kind`.
    pub(crate) fn encode(&self, kind: &Kind, value: &Value, revision: Revision) -> StoredObject {
        if kind.gvk == kind.storage {
            return StoredObject::new(value, revision);
        }
        let mut value = value.clone();
        kind.convert_to_storage_sync(&mut value).expect("invariant: built-in conversions are infallible");
        StoredObject::new(&value, revision)
    }
}

/// The stored object in the version of `kind`, with type and resourceVersion.
pub fn decode(kind: &Kind, stored: &StoredObject) -> Result<Value, ApiError> {
    let mut value = stored
        .to_value(&kind.api_version(), &kind.gvk.kind)
        .map_err(|error| ApiError::internal(format_args!("{}: {error}", kind.plural)))?;
    if kind.gvk != kind.storage {
        kind.convert_from_storage_sync(&mut value).expect("invariant: built-in conversions are infallible");
        object::set_type_meta(&mut value, &kind.api_version(), &kind.gvk.kind);
    }
    Ok(value)
}

/// The key of an object of `kind`; the namespace counts only where the kind has namespaces.
pub(crate) fn key_of(kind: &Kind, namespace: &str, name: &str) -> String {
    keys::object_key(&kind.storage_resource(), namespace_of(kind, namespace), name)
}

/// The namespace as the kind sees it.
pub(crate) fn namespace_of<'a>(kind: &Kind, namespace: &'a str) -> &'a str {
    if kind.namespaced() { namespace } else { "" }
}

/// Brings `managedFields` up to date after a write that is no apply.
pub(crate) fn track_fields(
    kind: &Kind,
    context: &RequestContext,
    subresource: &str,
    old: Option<&Value>,
    new: &mut Value,
) {
    let stamp = time::format_time(context.now.as_second());
    let writer = Writer {
        manager: &context.write.author.field_manager,
        api_version: &kind.api_version(),
        subresource,
        time: &stamp,
        reset_fields: reset_fields(kind, subresource),
    };
    apimachinery::patch::apply::track_update(old, new, kind.schema(), writer);
}

/// What a write through this endpoint cannot set, so that nobody comes to own it by trying.
pub fn reset_fields(kind: &Kind, subresource: &str) -> &'static [&'static str] {
    match subresource {
        "" if kind.has_status() => &["status"],
        "status" => &["spec"],
        _ => &[],
    }
}
