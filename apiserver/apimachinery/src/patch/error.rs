//! Patch errors and their HTTP status codes.

use crate::Path;
use crate::status::{ApiError, StatusDetails, StatusReason};

/// An error from applying a patch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed (400).
    #[error("{0}")]
    Malformed(String),
    /// The patch cannot be applied to this object (422).
    #[error("{0}")]
    Unprocessable(String),
    /// The patch has too many operations or would make the object too large (413).
    #[error("{0}")]
    TooLarge(String),
}

/// Why an applied configuration does not fit its schema. Paths are relative to the object.
#[derive(Debug, thiserror::Error)]
pub enum TypedError {
    /// The schema lacks the field at this path.
    #[error(".{0}: field not declared in schema")]
    UnknownField(String),
    /// An item of a map list lacks a key field.
    #[error(
        ".{path}: element {index}: associative list with keys has an element that omits key field \"{key}\" (and \
         doesn't have default value)"
    )]
    MissingKey {
        /// The list.
        path: Path,
        /// The item's position.
        index: usize,
        /// The name of the key field.
        key: String,
    },
    /// Two items of a list have the same key.
    #[error(".{path}: duplicate entries for key {key}")]
    DuplicateKey {
        /// The list.
        path: Path,
        /// The key, such as `[name="a"]`.
        key: String,
    },
}

/// Why a mutating admission policy's configuration cannot be merged into an object.
#[derive(Debug, thiserror::Error)]
pub enum MergeError {
    /// It does not fit the schema.
    #[error("failed to convert patch object to typed object: {0}")]
    Untyped(#[from] TypedError),
    /// It sets the atomic values at these paths.
    #[error("invalid ApplyConfiguration: may not mutate atomic arrays, maps or structs: {}", .0.join(", "))]
    Atomic(Vec<String>),
}

impl From<PatchError> for ApiError {
    fn from(error: PatchError) -> Self {
        match error {
            PatchError::Malformed(reason) => ApiError::bad_request(reason),
            PatchError::TooLarge(reason) => ApiError::new(
                413,
                StatusReason::RequestEntityTooLarge,
                format!("Request entity too large: {reason}"),
            ),
            PatchError::Unprocessable(reason) => ApiError::new(
                422,
                StatusReason::Invalid,
                format!("the server rejected our request due to an error in our request: {reason}"),
            )
            .with_details(StatusDetails::default()),
        }
    }
}
