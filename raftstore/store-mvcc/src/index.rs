//! The key index: a B+ tree whose copies share what they have in common.
//!
//! It is ours and not a library's for two reasons. Its items have their keys in them, so that no key is kept twice. And
//! a search hardly looks at keys, each of which is somewhere else in memory: a node has the prefix that all of its keys
//! share, and of each the next eight bytes as a number, side by side ("poor man's normalized keys": Graefe, *Modern
//! B-Tree Techniques*, 2011).
//!
//! Example. Of `/pods/db-0`, `/pods/frontend-1` and `/pods/frontend-2` a node has the prefix `/pods/` and the heads
//! `db-0`, `frontend`, `frontend`. That `/pods/cache` is not there is found without a look at any key; for
//! `/pods/frontend-2` the last two are compared.
//!
//! Nodes go when they are empty, and are never merged: the tree is no higher than it was with the most keys.

use std::ops::Range;
use std::sync::Arc;

use store_api::KeyRange;

/// A node splits at so many keys.
const NODE_KEYS_MAX: usize = if cfg!(test) { 4 } else { 128 };
/// A node gets room for so many more at a time: were it doubled, a third of the index would be empty.
const GROWTH: usize = 8;

/// What has a key, which stays the same as long as it is in an index.
pub(crate) trait Keyed: Clone {
    fn key(&self) -> &[u8];
}

impl Keyed for Arc<[u8]> {
    fn key(&self) -> &[u8] {
        self
    }
}

/// Items in the order of their keys. `Clone` costs a reference count.
#[derive(Clone, Debug)]
pub(crate) struct Index<T>(Arc<Node<T>>);

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Sorted<T>),
    /// Bound `n` is above all keys of child `n`, and above none of the next one.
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
            Node::Branch { bounds, children } => children[bounds.up_to(key)].get(key),
        }
    }

    /// The item that probably has this key, found without a look at any item.
    pub(crate) fn guess(&self, key: &[u8]) -> Option<&T> {
        match &*self.0 {
            Node::Leaf(leaf) => leaf.items[leaf.alike(key)].first(),
            Node::Branch { bounds, children } => children[bounds.up_to(key)].guess(key),
        }
    }

    pub(crate) fn get_mut(&mut self, key: &[u8]) -> Option<&mut T> {
        match Arc::make_mut(&mut self.0) {
            Node::Leaf(leaf) => leaf.search(key).ok().map(|at| &mut leaf.items[at]),
            Node::Branch { bounds, children } => children[bounds.up_to(key)].get_mut(key),
        }
    }

    /// The items of a range, in order.
    pub(crate) fn range(&self, KeyRange { start, end }: KeyRange) -> impl Iterator<Item = &T> {
        let mut path = vec![std::slice::from_ref(self).iter()];
        let leaves = std::iter::from_fn(move || {
            loop {
                match path.last_mut()?.next().map(|next| &*next.0) {
                    None => drop(path.pop()),
                    Some(Node::Leaf(leaf)) => {
                        let end = end.as_ref().map_or(leaf.items.len(), |end| leaf.below(end));
                        return Some(leaf.items.get(leaf.below(&start)..end).unwrap_or_default());
                    }
                    Some(Node::Branch { bounds, children }) => {
                        let last = end.as_ref().map_or(bounds.items.len(), |end| bounds.below(end));
                        path.push(children.get(bounds.up_to(&start)..=last).unwrap_or_default().iter());
                    }
                }
            }
        });
        leaves.flatten()
    }

    /// Adds an item, in place of one with the same key.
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

    /// If this node splits, returns its upper half behind the bound between the two.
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
                let at = bounds.up_to(item.key());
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

    /// Returns whether nothing is left of this node.
    fn remove_below(&mut self, key: &[u8]) -> bool {
        match Arc::make_mut(&mut self.0) {
            Node::Leaf(leaf) => {
                if let Ok(at) = leaf.search(key) {
                    leaf.remove(at);
                }
                leaf.items.is_empty()
            }
            Node::Branch { bounds, children } => {
                let at = bounds.up_to(key);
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

/// The keys of one node.
#[derive(Clone, Debug)]
struct Sorted<T> {
    /// All keys begin with it.
    prefix: Box<[u8]>,
    /// Of what follows it in each.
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

    /// Where those are that prefix and head do not tell from a key.
    fn alike(&self, key: &[u8]) -> Range<usize> {
        let Some(rest) = key.strip_prefix(&*self.prefix) else {
            return if *key < *self.prefix { 0..0 } else { self.items.len()..self.items.len() };
        };
        let wanted = head(rest);
        // Counted and not bisected: memory then brings all heads at once.
        let first = self.heads.iter().filter(|head| **head < wanted).count();
        first..first + self.heads[first..].iter().take_while(|head| **head == wanted).count()
    }

    /// Where a key is, or belongs.
    fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let Range { start, end } = self.alike(key);
        let found = self.items[start..end].binary_search_by(|item| item.key().cmp(key));
        found.map(|at| start + at).map_err(|at| start + at)
    }

    /// How many keys are below this one.
    fn below(&self, key: &[u8]) -> usize {
        self.search(key).unwrap_or_else(|at| at)
    }

    /// How many are not above it.
    fn up_to(&self, key: &[u8]) -> usize {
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

    /// Takes the upper half away.
    fn split_if_full(&mut self) -> Option<Sorted<T>> {
        if self.items.len() < NODE_KEYS_MAX {
            return None;
        }
        // Both halves move: an allocator that is asked to halve a block may leave it as it is.
        let upper = Sorted::of(self.items.split_off(NODE_KEYS_MAX / 2));
        *self = Sorted::of(self.items.to_vec());
        Some(upper)
    }
}

/// The first eight bytes as a number, which is ordered as they are.
fn head(bytes: &[u8]) -> u64 {
    bytes.iter().zip((0..8).rev()).map(|(byte, place)| u64::from(*byte) << (8 * place)).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::hash;

    /// One of some hundred keys, many of which begin alike for longer than a head, or differ in zeroes at the end.
    fn key(round: u64, which: u64) -> Arc<[u8]> {
        let pieces: [&[u8]; 5] = [b"", b"\0", b"a", b"/namespace/", b"\xff"];
        let drawn = hash::numbers(&[round, which]).to_le_bytes();
        drawn[..4].iter().flat_map(|piece| pieces[usize::from(*piece) % pieces.len()]).copied().collect()
    }

    #[test]
    fn it_has_what_a_sorted_set_has_and_its_copies_stay_as_they_were() {
        let (mut index, mut model) = (Index::new(), BTreeSet::new());
        let mut copies = Vec::new();
        for round in 0..12_000 {
            // In turn it grows, comes and goes, and becomes empty.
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
