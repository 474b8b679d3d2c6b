//! Incremental bipartite matching by augmenting paths (Kuhn's algorithm).

use std::collections::{BTreeMap, BTreeSet};

/// Assigns each revision one of the requests that could have created it, and each request to at most one revision.
#[derive(Default)]
pub(crate) struct Matching {
    /// The candidate requests of each revision, in the order of [`Matching::add`].
    candidates: Vec<Vec<usize>>,
    /// The index into `candidates` to which each matched request is assigned.
    assigned: BTreeMap<usize, usize>,
}

impl Matching {
    /// Adds a revision, and reassigns earlier ones if necessary. Returns false if no assignment covers them all.
    pub(crate) fn add(&mut self, candidates: Vec<usize>) -> bool {
        self.candidates.push(candidates);
        self.assign(self.candidates.len() - 1, &mut BTreeSet::new())
    }

    fn assign(&mut self, revision: usize, tried: &mut BTreeSet<usize>) -> bool {
        let candidates = self.candidates[revision].clone();
        let free = candidates.iter().find(|request| !self.assigned.contains_key(request));
        let freed = |request: &&usize| tried.insert(**request) && self.assign(self.assigned[request], tried);
        let Some(&request) = free.or_else(|| candidates.iter().find(freed)) else { return false };
        self.assigned.insert(request, revision);
        true
    }
}
