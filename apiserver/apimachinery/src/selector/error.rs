//! The error type shared by label and field selectors.

/// A selector parse error. The messages match upstream's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct SelectorError(pub(super) String);
