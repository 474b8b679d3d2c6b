//! Validation of paths that must stay inside a volume. The upstream counterpart is
//! `validateLocalDescendingPath`.

use apimachinery::{FieldError, FieldErrors, Path};

/// Requires a relative path without `..` segments.
pub(crate) fn validate_descending_path(path: &str, field_path: &Path, errors: &mut FieldErrors) {
    if path.starts_with('/') {
        errors.push(FieldError::invalid(field_path, path, "must be a relative path"));
    }
    if path.split('/').any(|part| part == "..") {
        errors.push(FieldError::invalid(field_path, path, "must not contain '..'"));
    }
}
