//! Storage hooks, for resources whose writes need the store or the clock and so cannot be expressed in the
//! kind's strategy. The upstream counterparts are the `BeginCreate`, `BeginUpdate` and `AfterDelete` hooks of
//! the generic registry. The `resources` module registers the implementations.

use std::collections::HashMap;
use std::sync::Arc;

use apimachinery::{ApiError, GroupResource, object};
use bytes::Bytes;

use serde_json::Value;
use store_api::{Compare, CompareTarget, KeyRange, KeyValue, Op, Range, Revision, StoreHandle, StoreLeaseId};

use crate::admission::Companion;
use crate::environment::Environment;

use crate::options::parse_resource_version;
use crate::{codec, keys, store_errors};

/// A hook that runs on every write of one resource.
pub(crate) trait StorageHook: Send + Sync {
    /// Runs after validation, immediately before the transaction. It may modify `new`, and returns the
    /// operations to commit with the object. `old` is `None` for a create, and `new` is `None` for a delete.
    fn before_commit(
        &self,
        context: &HookContext<'_>,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError>;
}

/// Storage hooks by the group and resource under which objects are stored.
pub(crate) type HookTable = HashMap<GroupResource, Box<dyn StorageHook>>;

/// The store and environment, as available to hooks.
pub(crate) struct HookContext<'a> {
    pub(crate) store: &'a StoreHandle,
    pub(crate) environment: &'a dyn Environment,
}

impl HookContext<'_> {
    /// Reads a key from this member's local state.
    pub(crate) fn read_local(&self, key: &str) -> Result<Option<Arc<KeyValue>>, ApiError> {
        let range = Range { limit: 1, ..Range::now(KeyRange::key(key.as_bytes().to_vec())) };
        let result = self.store.range_local(&range).map_err(|error| store_errors::read_error(&error))?;
        Ok(result.kvs.into_iter().next())
    }
}

/// Compares and operations added to an object's transaction.
#[derive(Clone, Debug, Default)]
pub(crate) struct SideOps {
    /// Additional preconditions. If one fails, nothing is written and the attempt is retried.
    pub(crate) compare: Vec<Compare>,
    /// Operations committed atomically with the object.
    pub(crate) success: Vec<Op>,
}

impl SideOps {
    /// Adds a put of `key` on the condition that it is at revision `expected`. Revision 0 requires that the
    /// key does not exist.
    pub(crate) fn put_if(&mut self, key: String, expected: Revision, value: Bytes) {
        self.compare
            .push(Compare { key: key.clone().into(), target: CompareTarget::ModRevisionIs(expected) });
        self.success.push(Op::Put { key: key.into(), value, lease: StoreLeaseId(0) });
    }

    /// Adds conditional writes of the companion objects that admission requested.
    pub(crate) fn with_companions(mut self, companions: &[Companion]) -> Result<SideOps, ApiError> {
        for Companion { resource, object } in companions {
            let key = keys::object_key(resource, object::namespace(object), object::name(object));
            self.put_if(
                key,
                parse_resource_version(object::resource_version(object))?,
                codec::encode(object),
            );
        }
        Ok(self)
    }
}
