//! A bounded cache, on top of `quick_cache`. The upstream counterpart is `k8s.io/utils/lru`.

use std::fmt;
use std::hash::Hash;

use quick_cache::sync::{self, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};

/// A concurrent map that evicts entries to keep their total weight within a capacity. The caller chooses the unit of
/// weight: bytes, or 1 for each entry. An entry that is heavier than half the capacity may not be kept.
pub struct Cache<K, V>(sync::Cache<K, (u64, V), StoredWeight>);

/// Which entries a full cache prefers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Those that have been used again. New entries get 3 % of the capacity, so neither a scan nor a flood of
    /// single-use keys displaces the others.
    Reused,
    /// New entries get half of the capacity, for values that are reused soon or never.
    Recent,
}

#[derive(Clone)]
struct StoredWeight;

impl<K, V> Weighter<K, (u64, V)> for StoredWeight {
    fn weight(&self, _: &K, (weight, _): &(u64, V)) -> u64 {
        *weight
    }
}

impl<K: Eq + Hash, V: Clone> Cache<K, V> {
    /// Creates an empty cache. It allocates as it fills.
    pub fn new(capacity: usize, keep: Keep) -> Cache<K, V> {
        let mut options = OptionsBuilder::new();
        // Shards would divide the capacity, so that the heaviest entry would depend on the number of cores.
        options.shards(1).weight_capacity(capacity as u64);
        options.hot_allocation(match keep {
            Keep::Reused => 0.97,
            Keep::Recent => 0.5,
        });
        let options = options.build().expect("invariant: the capacity is set");
        Cache(sync::Cache::with_options(
            options,
            StoredWeight,
            DefaultHashBuilder::default(),
            DefaultLifecycle::default(),
        ))
    }

    /// Returns a copy of the value of `key`, and counts that as a use.
    pub fn get(&self, key: &K) -> Option<V> {
        self.0.get(key).map(|(_, value)| value)
    }

    /// Sets the value of `key`.
    pub fn insert(&self, key: K, value: V, weight: usize) {
        // An entry without weight would never be evicted.
        self.0.insert(key, (weight.max(1) as u64, value));
    }

    /// Removes the entries whose value is not `wanted`.
    pub fn retain(&self, wanted: fn(&V) -> bool) {
        self.0.retain(|_, (_, value)| wanted(value));
    }
}

impl<K, V> fmt::Debug for Cache<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cache").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the keys that remain of 1,000 entries, of which the cache has room for 100. The first is in use.
    fn survivors(keep: Keep) -> Vec<usize> {
        let cache = Cache::new(1000, keep);
        for key in 0..1000 {
            cache.insert(key, (), 10);
            cache.get(&0);
        }
        (0..1000).filter(|key| cache.get(key).is_some()).collect()
    }

    #[test]
    fn flood_displaces_neither_a_used_entry_nor_the_share_of_new_ones() {
        for (keep, newest) in [(Keep::Reused, 998), (Keep::Recent, 960)] {
            let kept = survivors(keep);
            assert!(kept.len() <= 100 && kept.contains(&0), "{kept:?}");
            assert!((newest..1000).all(|key| kept.contains(&key)), "{kept:?}");
        }
    }

    #[test]
    fn oversized_value_is_not_kept_and_does_not_leave_the_previous_one() {
        let cache = Cache::new(100, Keep::Reused);
        cache.insert("key", "old", 1);
        cache.insert("key", "new", 101);
        assert_eq!(cache.get(&"key"), None);
    }
}
