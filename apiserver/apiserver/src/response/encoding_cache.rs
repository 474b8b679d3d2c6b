//! Encoded objects that responses share, so that an object is decoded once per version and representation rather
//! than once per request. The upstream counterpart is `cacher.cachingObject`, which covers only watch events.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use component_base::{Cache, Keep};
use kinds::Kind;
use registry::StoredObject;
use store_api::Revision;

use crate::request::negotiate::View;

/// An entry is dropped when it has not been used for between one and two of these periods.
const EXPIRY_PERIOD: Duration = Duration::from_secs(60);
/// Covers the distance between watches that keep up.
const EVENTS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// The memory of an entry without its key and encoding, including its share of the table.
const ENTRY_BYTES: usize = 2 * size_of::<Entry>();

/// The `includeObject` parameter: how much of each object a Table row embeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum IncludeObject {
    None,
    Metadata,
    Object,
}

/// Everything besides the kind and the object that determines an encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Representation {
    pub(crate) view: View,
    pub(crate) meta_version: &'static str,
    pub(crate) is_protobuf: bool,
    pub(crate) is_redacted: bool,
    pub(crate) include: IncludeObject,
    /// The type of a watch event, or empty for a list item.
    pub(crate) event_type: &'static str,
}

/// The caches of a server.
#[derive(Debug)]
pub(crate) struct EncodingCaches {
    pub(crate) list_items: EncodingCache,
    pub(crate) events: EncodingCache,
}

impl EncodingCaches {
    pub(crate) fn new(list_items_bytes: usize) -> EncodingCaches {
        EncodingCaches {
            list_items: EncodingCache::new(list_items_bytes, Keep::Reused),
            events: EncodingCache::new(EVENTS_BYTES_MAX, Keep::Recent),
        }
    }

    /// Drops unused entries until the future is dropped.
    pub(crate) async fn expire(&self) {
        loop {
            tokio::time::sleep(EXPIRY_PERIOD).await;
            self.list_items.drop_unused();
            self.events.drop_unused();
        }
    }
}

/// The latest encoding of each object in each representation, up to a size limit.
#[derive(Debug)]
pub(crate) struct EncodingCache {
    hasher: RandomState,
    /// By the hash of the kind, the representation and the key, so that a lookup allocates nothing.
    entries: Cache<u64, Arc<Entry>>,
}

#[derive(Debug)]
struct Entry {
    /// Keeps the kind's address from being reused for a later definition.
    kind: Weak<Kind>,
    representation: Representation,
    key: Box<[u8]>,
    /// The revision at which the object was stored, and the resourceVersion that it is shown with.
    revisions: [Revision; 2],
    encoded: Arc<[u8]>,
    is_used: AtomicBool,
}

impl EncodingCache {
    fn new(bytes_max: usize, keep: Keep) -> EncodingCache {
        EncodingCache { hasher: RandomState::new(), entries: Cache::new(bytes_max, keep) }
    }

    /// Returns the encoding of this version of an object.
    pub(crate) fn get(
        &self,
        kind: &Arc<Kind>,
        representation: Representation,
        stored: &StoredObject,
    ) -> Option<Arc<[u8]>> {
        let (key, modified) = stored.origin()?;
        let slot = self.hasher.hash_one((Arc::as_ptr(kind), representation, key));
        let entry = self.entries.get(&slot)?;
        entry.is_used.store(true, Ordering::Relaxed);
        let is_same = entry.kind.as_ptr() == Arc::as_ptr(kind)
            && (entry.representation, &*entry.key, entry.revisions)
                == (representation, key, [modified, stored.revision()]);
        is_same.then(|| Arc::clone(&entry.encoded))
    }

    /// Offers an encoding to the cache, in place of that of any other version of the object.
    pub(crate) fn insert(
        &self,
        kind: &Arc<Kind>,
        representation: Representation,
        stored: &StoredObject,
        encoded: &[u8],
    ) {
        let Some((key, modified)) = stored.origin() else { return };
        let slot = self.hasher.hash_one((Arc::as_ptr(kind), representation, key));
        let revisions = [modified, stored.revision()];
        let entry = Entry {
            kind: Arc::downgrade(kind),
            representation,
            key: key.into(),
            revisions,
            encoded: encoded.into(),
            is_used: AtomicBool::new(true),
        };
        self.entries.insert(slot, Arc::new(entry), ENTRY_BYTES + key.len() + encoded.len());
    }

    /// Drops the entries that have not been used since the previous call.
    fn drop_unused(&self) {
        self.entries.retain(|entry| entry.is_used.swap(false, Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use store_api::{KeyValue, StoreLeaseId};

    use super::*;

    fn object(number: u64) -> StoredObject {
        let (key, revision) = (number.to_string().into(), Revision(number));
        let (value, lease) = (bytes::Bytes::new(), StoreLeaseId(0));
        StoredObject::from_kv(&KeyValue {
            key,
            value,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            lease,
        })
    }

    #[test]
    fn cache_is_bounded_in_bytes_and_drops_unused_entries() {
        let kind = Arc::clone(kinds::Catalog::builtin().kind("", "v1", "Pod").expect("built-in kind"));
        let added = Representation {
            view: View::Full,
            meta_version: "",
            is_protobuf: true,
            is_redacted: false,
            include: IncludeObject::None,
            event_type: "ADDED",
        };
        let cache = EncodingCache::new(10_000, Keep::Recent);
        for number in 1..100 {
            cache.insert(&kind, added, &object(number), &[0; 1000]);
        }
        let has = |representation, object| cache.get(&kind, representation, &object).is_some();
        let kept = || (1..100).filter(|number| has(added, object(*number))).count();
        assert!((2..10).contains(&kept()) && has(added, object(99)));
        assert!(!has(Representation { event_type: "DELETED", ..added }, object(99)));
        assert!(!has(added, object(99).at(Revision(100))));
        cache.drop_unused();
        assert!(has(added, object(99)));
        cache.drop_unused();
        assert_eq!(kept(), 1);
    }
}
