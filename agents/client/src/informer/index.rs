//! Secondary indexes of an informer's cache. The client-go counterpart is `tools/cache.Indexers`.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use super::object::ObjectKey;

/// A value under which objects are indexed, such as a node name. It is kept as a 64-bit hash, so a lookup
/// returns candidates, which the caller still checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IndexValue(u64);

impl IndexValue {
    /// Creates the index value that stands for `value`.
    pub fn of(value: impl Hash) -> IndexValue {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        IndexValue(hasher.finish())
    }

    /// The only value of an index that lists the objects that meet a condition.
    pub const MATCH: IndexValue = IndexValue(0);

    /// Returns the values of an object in such an index.
    pub fn match_if(condition: bool) -> Vec<IndexValue> {
        if condition { vec![IndexValue::MATCH] } else { Vec::new() }
    }
}

/// The definition of an index on objects of kind `K`. A cache builds the index on its first lookup, unless it was
/// [added](super::Informer::add_index) before.
pub struct Index<K> {
    /// The name that identifies the index among those of a cache.
    pub name: &'static str,
    /// Returns the values under which an object is indexed.
    pub values: fn(&K) -> Vec<IndexValue>,
}

/// The contents of one index.
#[derive(Default)]
pub(super) struct Postings(BTreeSet<(IndexValue, Arc<ObjectKey>)>);

impl Postings {
    /// Moves `key` from the values `old` to the values `new`.
    pub(super) fn update(&mut self, key: &Arc<ObjectKey>, old: &[IndexValue], new: &[IndexValue]) {
        if old != new {
            for value in old {
                self.0.remove(&(*value, key.clone()));
            }
            self.0.extend(new.iter().map(|value| (*value, key.clone())));
        }
    }

    /// Returns the distinct values, each with its first key.
    pub(super) fn firsts(&self) -> Vec<(IndexValue, ObjectKey)> {
        let mut firsts: Vec<(IndexValue, ObjectKey)> = Vec::new();
        for (value, key) in &self.0 {
            if firsts.last().is_none_or(|(last, _)| last != value) {
                firsts.push((*value, ObjectKey::clone(key)));
            }
        }
        firsts
    }

    /// Returns the sorted keys that have all of `values`, in one namespace or in all. The cost follows the
    /// rarest value.
    pub(super) fn find(&self, namespace: Option<&str>, values: &[IndexValue]) -> Vec<&Arc<ObjectKey>> {
        let start = Arc::new(ObjectKey::new(namespace.unwrap_or_default(), ""));
        let keys_with = |value: IndexValue| {
            let from = self.0.range((value, start.clone())..);
            from.take_while(move |(posted, key)| {
                *posted == value && namespace.is_none_or(|own| key.namespace == own)
            })
        };
        let mut lockstep: Vec<_> = values.iter().map(|value| keys_with(*value)).collect();
        let rarest = loop {
            match lockstep.iter_mut().position(|keys| keys.next().is_none()) {
                Some(position) => break values[position],
                None if values.is_empty() => return Vec::new(),
                None => {}
            }
        };
        let has_all = |key: &Arc<ObjectKey>| {
            values.iter().all(|value| *value == rarest || self.0.contains(&(*value, key.clone())))
        };
        keys_with(rarest).map(|(_, key)| key).filter(|key| has_all(key)).collect()
    }
}
