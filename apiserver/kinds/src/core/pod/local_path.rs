//! Validation of paths that must stay inside a volume. The upstream counterpart is
//! `validateLocalDescendingPath`.

use apimachinery::{FieldError, FieldErrors, Path};

use crate::field_ref::FieldRef;

/// Requires a relative path without `..` segments.
pub(crate) fn validate_descending_path(path: &str, field_path: &Path, errors: &mut FieldErrors) {
    if path.starts_with('/') {
        errors.push(FieldError::invalid(field_path, path, "must be a relative path"));
    }
    validate_no_backsteps(path, field_path, errors);
}

/// Requires the path of a projected file. Names that start with `..` are reserved for the kubelet.
pub(crate) fn validate_projected_path(path: &FieldRef<'_>, errors: &mut FieldErrors) {
    path.require(errors);
    validate_descending_path(path.text(), &path.path, errors);
    if path.text().starts_with("..") && !path.text().starts_with("../") {
        path.invalid(errors, "must not start with '..'");
    }
}

/// Rejects a path with a `..` segment.
pub(crate) fn validate_no_backsteps(path: &str, field_path: &Path, errors: &mut FieldErrors) {
    if path.split('/').any(|part| part == "..") {
        errors.push(FieldError::invalid(field_path, path, "must not contain '..'"));
    }
}
