//! The key index: a copy-on-write B+ tree. The counterpart is `treeIndex` in etcd's `mvcc` package.
//!
//! It is hand-written for two reasons. Items contain their own keys, so no key is stored twice. And a search
//! rarely dereferences a key, which would be a cache miss: each node stores the prefix common to its keys
//! and, in a contiguous array, the next eight bytes of each key as an integer, called its *head* ("poor man's
//! normalized keys": Graefe, *Modern B-Tree Techniques*, 2011).
//!
//! Example: a node with `/pods/db-0`, `/pods/frontend-1` and `/pods/frontend-2` has the prefix `/pods/` and
//! the heads `db-0`, `frontend` and `frontend`. A search for `/pods/cache` fails without reading any key, and
//! one for `/pods/frontend-2` compares only the last two.
//!
//! Empty nodes are removed, but nodes are never merged, so the tree is at most as deep as it was at its
//! largest.

use std::ops::Range;
use std::sync::Arc;

use store_api::KeyRange;

/// Number of keys at which a node splits.
const NODE_KEYS_MAX: usize = if cfg!(test) { 4 } else { 128 };
/// Number of slots by which a node grows. Doubling would leave a third of the index unused.
const GROWTH: usize = 8;

/// An item that contains its key. The key must not change while the item is in an index.
pub(crate) trait Keyed: Clone {
    fn key(&self) -> &[u8];
}

impl Keyed for Arc<[u8]> {
    fn key(&self) -> &[u8] {
        self
    }
}

/// A set of items ordered by key. Cloning only increments a reference count.
#[derive(Clone, Debug)]
pub(crate) struct Index<T>(Arc<Node<T>>);

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Sorted<T>),
    /// `bounds[n]` is greater than every key in child `n`, and at most the first key in child `n + 1`.
    Branch {
        bounds: Sorted<Arc<[u8]>>,
        children: Vec<Index<T>>,
    },
}

impl<T: Keyed> Index<T> {
    pub(crate) fn new() -> Index<T> {
        Index(Arc::new(Node::Leaf(Sorted::of(Vec::new()))))
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<&T> {
        match &*self.0 {
            Node::Leaf(leaf) => leaf.search(key).ok().map(|at| &leaf.items[at]),
            Node::Branch { bounds, children } => children[bounds.count_at_most(key)].get(key),
        }
    }

    /// Returns the item that probably has `key`, without reading any item. Used for prefetching.
    pub(crate) fn probable_item(&self, key: &[u8]) -> Option<&T> {
        match &*self.0 {
            Node::Leaf(leaf) => leaf.items[leaf.candidates(key)].first(),
            Node::Branch { bounds, children } => children[bounds.count_at_most(key)].probable_item(key),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut T> {
        match Arc::make_mut(&mut self.0) {
            Node::Leaf(leaf) => leaf.search(key).ok().map(|at| &mut leaf.items[at]),
            Node::Branch { bounds, children } => children[bounds.count_at_most(key)].get_mut(key),
        }
    }

    /// Returns the items in a range, in key order.
    pub(crate) fn range(&self, KeyRange { start, end }: KeyRange) -> impl Iterator<Item = &T> {
        let mut path = vec![std::slice::from_ref(self).iter()];
        let leaves = std::iter::from_fn(move || {
            loop {
                match path.last_mut()?.next().map(|next| &*next.0) {
                    None => drop(path.pop()),
                    Some(Node::Leaf(leaf)) => {
                        let end = end.as_ref().map_or(leaf.items.len(), |end| leaf.count_less(end));
                        return Some(leaf.items.get(leaf.count_less(&start)..end).unwrap_or_default());
                    }
                    Some(Node::Branch { bounds, children }) => {
                        let last = end.as_ref().map_or(bounds.items.len(), |end| bounds.count_less(end));
                        path.push(
                            children.get(bounds.count_at_most(&start)..=last).unwrap_or_default().iter(),
                        );
                    }
                }
            }
        });
        leaves.flatten()
    }

    /// Inserts an item, replacing any item with the same key.
    pub(crate) fn insert(&mut self, item: T) {
        if let Some((bound, upper)) = self.insert_below(item) {
            let children = vec![self.clone(), upper];
            self.0 = Arc::new(Node::Branch { bounds: Sorted::of(vec![bound]), children });
        }
    }

    pub(crate) fn remove(&mut self, key: &[u8]) {
        if self.remove_below(key) {
            *self = Index::new();
        }
    }

    /// Inserts into this subtree. If the node splits, returns the separator key and the upper half.
    fn insert_below(&mut self, item: T) -> Option<(Arc<[u8]>, Index<T>)> {
        let (bound, upper) = match Arc::make_mut(&mut self.0) {
            Node::Leaf(leaf) => {
                match leaf.search(item.key()) {
                    Ok(at) => leaf.items[at] = item,
                    Err(at) => leaf.insert(at, item),
                }
                let upper = leaf.split_if_full()?;
                (upper.items[0].key().into(), Node::Leaf(upper))
            }
            Node::Branch { bounds, children } => {
                let at = bounds.count_at_most(item.key());
                let (bound, child) = children[at].insert_below(item)?;
                bounds.insert(at, bound);
                children.insert(at + 1, child);
                let mut upper = bounds.split_if_full()?;
                let children = children.split_off(bounds.items.len() + 1);
                (upper.remove(0), Node::Branch { bounds: upper, children })
            }
        };
        Some((bound, Index(Arc::new(upper))))
    }

    /// Removes from this subtree. Returns whether the node is now empty.
    fn remove_below(&mut self, key: &[u8]) -> bool {
        match Arc::make_mut(&mut self.0) {
            Node::Leaf(leaf) => {
                if let Ok(at) = leaf.search(key) {
                    leaf.remove(at);
                }
                leaf.items.is_empty()
            }
            Node::Branch { bounds, children } => {
                let at = bounds.count_at_most(key);
                if children[at].remove_below(key) {
                    children.remove(at);
                    if !children.is_empty() {
                        bounds.remove(at.saturating_sub(1));
                    }
                }
                children.is_empty()
            }
        }
    }
}

/// The sorted keys of one node.
#[derive(Clone, Debug)]
struct Sorted<T> {
    /// The prefix common to all keys.
    prefix: Box<[u8]>,
    /// The first eight bytes of each key after the prefix.
    heads: Vec<u64>,
    items: Vec<T>,
}

impl<T: Keyed> Sorted<T> {
    fn of(mut items: Vec<T>) -> Sorted<T> {
        items.shrink_to_fit();
        let [first, last] = [items.first(), items.last()].map(|item| item.map(T::key).unwrap_or_default());
        let shared = first.iter().zip(last).take_while(|(one, other)| one == other).count();
        let heads = items.iter().map(|item| head(&item.key()[shared..])).collect();
        Sorted { prefix: first[..shared].into(), heads, items }
    }

    /// Returns the positions of the items whose prefix and head match those of `key`.
    fn candidates(&self, key: &[u8]) -> Range<usize> {
        let Some(rest) = key.strip_prefix(&*self.prefix) else {
            return if *key < *self.prefix { 0..0 } else { self.items.len()..self.items.len() };
        };
        let wanted = head(rest);
        // A linear count beats binary search here, because the CPU loads all heads in parallel.
        let first = self.heads.iter().filter(|head| **head < wanted).count();
        first..first + self.heads[first..].iter().take_while(|head| **head == wanted).count()
    }

    /// Returns the position of `key`, or its insertion point.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Range { start, end } = self.candidates(key);
        let found = self.items[start..end].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| start + at).map_err(|at| start + at)
    }

    /// Returns the number of keys less than `key`.
    fn count_less(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// Returns the number of keys less than or equal to `key`.
    fn count_at_most(&self, key: &[u8]) -> usize {
        self.search(key).map_or_else(|at| at, |at| at + 1)
    }

    fn insert(&mut self, at: usize, item: T) {
        if self.items.len() == self.items.capacity() {
            self.items.reserve_exact(GROWTH);
            self.heads.reserve_exact(GROWTH);
        }
        self.items.insert(at, item);
        match self.items[at].key().strip_prefix(&*self.prefix) {
            Some(rest) if self.items.len() > 1 => self.heads.insert(at, head(rest)),
            _ => *self = Sorted::of(std::mem::take(&mut self.items)),
        }
    }

    fn remove(&mut self, at: usize) -> T {
        if self.items.capacity() > 2 * self.items.len() + GROWTH {
            self.items.shrink_to_fit();
            self.heads.shrink_to_fit();
        }
        self.heads.remove(at);
        self.items.remove(at)
    }

    /// Splits off the upper half if the node is full.
    fn split_if_full(&mut self) -> Option<Sorted<T>> {
        if self.items.len() < NODE_KEYS_MAX {
            return None;
        }
        // Reallocate both halves, because an allocator may not release memory when a block is shrunk.
        let upper = Sorted::of(self.items.split_off(NODE_KEYS_MAX / 2));
        *self = Sorted::of(self.items.to_vec());
        Some(upper)
    }
}

/// Returns the first eight bytes as an order-preserving integer.
fn head(bytes: &[u8]) -> u64 {
    bytes.iter().zip((0..8).rev()).map(|(byte, place)| u64::from(*byte) << (8 * place)).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::hash;

    /// Returns one of a few hundred keys. Many share a prefix longer than a head or differ only in trailing
    /// zeros.
    fn key(round: u64, which: u64) -> Arc<[u8]> {
        let pieces: [&[u8]; 5] = [b"", b"\0", b"a", b"/namespace/", b"\xff"];
        let drawn = hash::numbers(&[round, which]).to_le_bytes();
        drawn[..4].iter().flat_map(|piece| pieces[usize::from(*piece) % pieces.len()]).copied().collect()
    }

    #[test]
    fn index_matches_a_btree_set_and_clones_are_isolated() {
        let (mut index, mut model) = (Index::new(), BTreeSet::new());
        let mut copies = Vec::new();
        for round in 0..12_000 {
            // Cycle through three phases: growth, churn and draining.
            let changed = key(round, 0);
            let removed = match round / 500 % 3 {
                0 => None,
                1 => (round % 2 == 0).then(|| changed.clone()),
                _ => model.range(changed.clone()..).next().or(model.first()).cloned(),
            };
            if let Some(removed) = removed {
                index.remove(&removed);
                model.remove(&removed);
            } else {
                index.insert(changed.clone());
                model.insert(changed);
            }
            let (start, end) = (key(round, 1), key(round, 2));
            assert_eq!(index.get(&start), model.get(&start));
            assert_eq!(index.get_mut(&end).as_deref(), model.get(&end));
            let range = KeyRange { start: start.to_vec().into(), end: Some(end.to_vec().into()) };
            assert!(
                index.range(range.clone()).eq(model.iter().filter(|key| range.contains(key))),
                "{range:?}"
            );
            if round % 100 == 0 {
                copies.push((index.clone(), model.clone()));
            }
        }
        assert!(copies.iter().all(|(index, model)| index.range(KeyRange::all()).eq(model)));
    }
}
