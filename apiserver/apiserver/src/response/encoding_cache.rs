//! Encoded objects that responses share, so that an object is decoded once per version and representation rather
//! than once per request. The upstream counterpart is `cacher.cachingObject`, which covers only watch events.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kinds::Kind;
use parking_lot::Mutex;
use registry::StoredObject;
use store_api::Revision;

use crate::request::negotiate::View;

/// An entry is dropped when it has not been used for between one and two of these periods.
const EXPIRY_PERIOD: Duration = Duration::from_secs(60);
/// Holds the Table rows of about 150,000 pods.
const LIST_ITEMS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Covers the distance between watches that keep up.
const EVENTS_BYTES_MAX: usize = 4 * 1024 * 1024;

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

impl Default for EncodingCaches {
    fn default() -> Self {
        EncodingCaches {
            list_items: EncodingCache::new(LIST_ITEMS_BYTES_MAX, WhenFull::KeepEntries),
            events: EncodingCache::new(EVENTS_BYTES_MAX, WhenFull::DropOldest),
        }
    }
}

impl EncodingCaches {
    /// Drops unused entries until the future is dropped.
    pub(crate) async fn expire(&self) {
        loop {
            tokio::time::sleep(EXPIRY_PERIOD).await;
            for cache in [&self.list_items, &self.events] {
                let expired = cache.generations.lock().rotate();
                drop(expired);
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WhenFull {
    /// For repeated scans: one that is larger than the cache would otherwise evict each entry before its reuse.
    KeepEntries,
    DropOldest,
}

/// The latest encoding of each object in each representation, up to a size limit.
#[derive(Debug)]
pub(crate) struct EncodingCache {
    bytes_max: usize,
    when_full: WhenFull,
    hasher: RandomState,
    generations: Mutex<Generations>,
}

/// The entries by the hash of their kind, representation and key. Using an entry moves it to `current`.
#[derive(Debug)]
struct Generations {
    current: Generation,
    previous: Generation,
}

#[derive(Debug)]
struct Generation {
    entries: HashMap<u64, Entry>,
    bytes: usize,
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
}

impl EncodingCache {
    fn new(bytes_max: usize, when_full: WhenFull) -> EncodingCache {
        let generations = Generations { current: Generation::new(), previous: Generation::new() };
        EncodingCache {
            bytes_max,
            when_full,
            hasher: RandomState::new(),
            generations: Mutex::new(generations),
        }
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
        let Generations { current, previous } = &mut *self.generations.lock();
        if let Some(entry) = previous.remove(slot) {
            current.insert(slot, entry);
        }
        let entry = current.entries.get(&slot)?;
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
        let Some((key, modified)) = stored.origin().filter(|_| encoded.len() <= self.bytes_max / 2) else {
            return;
        };
        let slot = self.hasher.hash_one((Arc::as_ptr(kind), representation, key));
        let revisions = [modified, stored.revision()];
        let entry = Entry {
            kind: Arc::downgrade(kind),
            representation,
            key: key.into(),
            revisions,
            encoded: encoded.into(),
        };
        let mut generations = self.generations.lock();
        generations.previous.remove(slot);
        generations.current.remove(slot);
        if self.when_full == WhenFull::DropOldest
            && generations.current.bytes + entry.bytes() > self.bytes_max / 2
        {
            generations.rotate();
        }
        if generations.bytes() + entry.bytes() <= self.bytes_max {
            generations.current.insert(slot, entry);
        }
    }
}

impl Generations {
    fn bytes(&self) -> usize {
        self.current.bytes + self.previous.bytes
    }

    /// Starts a new generation and returns the one that has expired.
    fn rotate(&mut self) -> Generation {
        std::mem::replace(&mut self.previous, std::mem::replace(&mut self.current, Generation::new()))
    }
}

impl Generation {
    fn new() -> Generation {
        Generation { entries: HashMap::new(), bytes: 0 }
    }

    fn insert(&mut self, slot: u64, entry: Entry) {
        self.bytes += entry.bytes();
        self.bytes -= self.entries.insert(slot, entry).map_or(0, |replaced| replaced.bytes());
    }

    fn remove(&mut self, slot: u64) -> Option<Entry> {
        self.entries.remove(&slot).inspect(|entry| self.bytes -= entry.bytes())
    }
}

impl Entry {
    fn bytes(&self) -> usize {
        // A hash table is at least about half full.
        2 * size_of::<Entry>() + self.key.len() + self.encoded.len()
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
    fn a_full_cache_keeps_its_oldest_or_its_newest_entries_until_they_expire() {
        let kind = Arc::clone(kinds::Catalog::builtin().kind("", "v1", "Pod").expect("built-in kind"));
        let added = Representation {
            view: View::Full,
            meta_version: "",
            is_protobuf: true,
            is_redacted: false,
            include: IncludeObject::None,
            event_type: "ADDED",
        };
        for (when_full, kept, dropped) in [(WhenFull::KeepEntries, 1, 99), (WhenFull::DropOldest, 99, 1)] {
            let cache = EncodingCache::new(10_000, when_full);
            for number in 1..100 {
                cache.insert(&kind, added, &object(number), &[0; 1000]);
                assert!(cache.generations.lock().bytes() <= 10_000);
            }
            let has = |representation, object| cache.get(&kind, representation, &object).is_some();
            assert!(has(added, object(kept)) && !has(added, object(dropped)));
            assert!(
                !has(Representation { event_type: "DELETED", ..added }, object(kept))
                    && !has(added, object(kept).at(Revision(100)))
            );
            cache.generations.lock().rotate();
            assert!(has(added, object(kept)));
            cache.generations.lock().rotate();
            assert_eq!(cache.generations.lock().previous.entries.len(), 1);
        }
    }
}
