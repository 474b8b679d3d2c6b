//! The state behind `reinvocationPolicy: IfNeeded`. The upstream counterpart is `admission.ReinvocationContext`.

use std::collections::HashMap;

/// Tracks which mutators have not seen the latest object. Mutating admission runs a second round, including the
/// built-in plugins, if a dynamic plugin changed the object in the first.
#[derive(Debug, Default)]
pub(crate) struct Reinvocation {
    round: u8,
    changes: u64,
    /// The number of changes at the time when each reinvocable mutator returned.
    seen: HashMap<String, u64>,
}

impl Reinvocation {
    /// Returns 0 in the first round and 1 in the second.
    pub(crate) fn round(&self) -> u8 {
        self.round
    }

    /// Returns whether the mutator with the unique `id` runs in this round.
    pub(crate) fn should_invoke(&self, id: &str) -> bool {
        self.round == 0 || self.seen.get(id).is_some_and(|seen| *seen < self.changes)
    }

    /// Records that a mutator has run, and whether it changed the object.
    pub(crate) fn invoked(&mut self, id: &str, is_reinvocable: bool, changed: bool) {
        self.changes += u64::from(changed);
        if is_reinvocable {
            self.seen.insert(id.to_owned(), self.changes);
        }
    }

    /// Records a change by the built-in plugins.
    pub(crate) fn changed(&mut self) {
        self.changes += 1;
    }

    /// Starts the second round and returns `true`, if one is needed.
    pub(crate) fn next_round(&mut self) -> bool {
        self.round += 1;
        self.round == 1 && self.changes > 0
    }
}
