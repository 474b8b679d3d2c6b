//! Keeps credentials and the values of Secrets out of the files that users pass on: support bundles and the reports of
//! fault tests. This has no upstream counterpart.
//!
//! [`text`] recognizes credentials by their shape. [`SecretValues`] recognizes the values of Secrets that it has seen.

mod patterns;
mod secret_values;

pub use patterns::{is_secret_name, text};
pub use secret_values::SecretValues;

/// What replaces a masked value.
pub const MASK: &str = "REDACTED";
