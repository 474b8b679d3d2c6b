//! Which changes an undo is asked to take back. Everything here is pure.

use std::collections::BTreeSet;

use apimachinery::selector::LabelSelector;

use super::change::Change;

/// The changes to some objects after a revision. An empty field matches anything.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Pattern {
    /// Counts only with a kind.
    pub(super) group: String,
    pub(super) kind: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) since: u64,
}

impl Pattern {
    pub(super) fn matches(&self, change: &Change) -> bool {
        let key = &change.key;
        // Without its CRD an object has no known kind, and a file does not say whether it has a namespace.
        let is_named_orphan = change.kind.is_empty() && self.name == key.name;
        let is_of_kind = self.group == key.group && (self.kind == change.kind || is_named_orphan);
        let namespace = if key.is_namespace() { &key.name } else { &key.namespace };
        let is_in_namespace = self.namespace == *namespace || (is_named_orphan && namespace.is_empty());
        change.revision > self.since
            && (self.kind.is_empty() || is_of_kind)
            && (self.namespace.is_empty() || is_in_namespace)
            && (self.name.is_empty() || self.name == key.name)
    }
}

/// Whose changes are undone. Those of anyone else are kept.
pub(super) enum Authors {
    /// A user, a field manager, or the two together.
    Named { user: Option<String>, field_manager: Option<String> },
    /// The caller, and whoever first changed a selected object: the point in time is taken to precede the mistake.
    CallerAndFirst,
    /// The users who deleted the selected objects.
    Deleters(BTreeSet<String>),
    /// Whoever changed the one selected object.
    Anyone,
}

/// What to undo.
pub(super) struct Scope {
    pub(super) patterns: Vec<Pattern>,
    pub(super) labels: LabelSelector,
    pub(super) authors: Authors,
    /// The last revision that is undone.
    pub(super) until: u64,
    /// The user who runs the undo.
    pub(super) caller: String,
    /// Whether the changes of others are overwritten.
    pub(super) is_forced: bool,
}

impl Scope {
    pub(super) fn selects(&self, change: &Change) -> bool {
        let has_labels = |object: &serde_json::Value| !object.is_null() && self.labels.matches_object(object);
        self.patterns.iter().any(|pattern| pattern.matches(change))
            && (has_labels(&change.before) || has_labels(&change.after))
    }

    /// Returns the revision after which the changes are needed.
    pub(super) fn since(&self) -> u64 {
        self.patterns.iter().map(|pattern| pattern.since).min().unwrap_or_default()
    }

    /// Returns the one namespace that contains everything, or an empty string.
    pub(super) fn namespace(&self) -> &str {
        let first = self.patterns.first().map_or("", |pattern| &pattern.namespace);
        if self.patterns.iter().all(|pattern| pattern.namespace == first) { first } else { "" }
    }
}
