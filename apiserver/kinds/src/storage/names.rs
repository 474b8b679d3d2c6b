//! Validation of the provisioner, CSI driver and object names that the storage kinds refer to.

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;

/// The maximum length of a CSI driver name.
const DRIVER_NAME_MAX: usize = 63;

/// Requires a qualified name, ignoring case.
pub(crate) fn validate_provisioner(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    name.require_name(errors, |name| names::qualified_name(&name.to_lowercase()));
}

/// Requires a DNS subdomain. A missing value is reported as invalid rather than as required.
pub(crate) fn validate_subdomain(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    errors.push_invalid(&name.path, name.text(), names::dns1123_subdomain(name.text()));
}

/// Requires a CSI driver name: a short DNS subdomain, ignoring case.
pub(crate) fn validate_driver_name(name: &FieldRef<'_>, errors: &mut FieldErrors) {
    if !name.require(errors) {
        return;
    }
    if name.len() > DRIVER_NAME_MAX {
        errors.push(FieldError::too_long(&name.path, DRIVER_NAME_MAX));
    }
    errors.push_invalid(&name.path, name.text(), names::dns1123_subdomain(&name.text().to_lowercase()));
}
