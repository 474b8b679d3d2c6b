//! Patch errors and their HTTP status codes.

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
