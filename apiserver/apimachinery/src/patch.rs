//! The four patch types: JSON patch, JSON merge patch, strategic merge patch and server-side apply. Each
//! takes the current object and returns a new one; the caller prunes, defaults and validates the result.

pub mod apply;
mod error;
pub mod fieldset;
pub mod json_patch;
mod managers;
pub mod merge_patch;
pub mod strategic;
mod typed;

pub use error::{MergeError, PatchError, TypedError};
