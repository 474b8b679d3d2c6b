//! The limit on the total size of a namespace's NetworkPolicies, which every node caches (ADR 14). Upstream has none.

use apimachinery::{ApiError, GroupResource, object};
use serde_json::Value;
use store_api::Range;

use crate::hooks::{HookContext, SideOps, StorageHook};
use crate::{codec, keys, store_errors};

/// Enough for a few thousand ordinary policies.
const NAMESPACE_BYTES_MAX: usize = 4 << 20;

pub(super) fn resource() -> GroupResource {
    GroupResource::new("networking.k8s.io", "networkpolicies")
}

/// Rejects a write that grows a namespace's policies beyond the limit. Concurrent writes may exceed it, by no more
/// than the tenant's budget for request bodies.
pub(super) struct SizeLimit;

impl StorageHook for SizeLimit {
    fn before_commit(
        &self,
        context: &HookContext<'_>,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError> {
        let Some(new) = new.as_deref() else { return Ok(SideOps::default()) };
        let growth = codec::encode(new).len().saturating_sub(old.map_or(0, |old| codec::encode(old).len()));
        // A deletion that waits for finalizers adds only a timestamp, and must always succeed.
        let starts_deletion = old
            .is_some_and(|old| old["metadata"]["deletionTimestamp"] != new["metadata"]["deletionTimestamp"]);
        if growth == 0 || starts_deletion {
            return Ok(SideOps::default());
        }
        let range = Range::now(keys::collection_range(&resource(), object::namespace(new)));
        let stored = context.store.range_local(&range).map_err(|error| store_errors::read_error(&error))?;
        if growth + stored.kvs.iter().map(|entry| entry.value.len()).sum::<usize>() <= NAMESPACE_BYTES_MAX {
            return Ok(SideOps::default());
        }
        let reason = format!(
            "the NetworkPolicies of namespace {} would exceed {} MiB in total; merge or delete some",
            object::namespace(new),
            NAMESPACE_BYTES_MAX >> 20
        );
        Err(ApiError::forbidden(&resource(), object::name(new), reason))
    }
}
