//! Validation of the status conditions of both kinds.

use std::collections::HashSet;

use apimachinery::{FieldError, FieldErrors};

use crate::field_ref::FieldRef;

pub(super) fn validate(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = HashSet::new();
    for condition in object.get2("status", "conditions").items() {
        let name = condition.get("type");
        if !seen.insert(name.text()) {
            errors.push(FieldError::duplicate(&name.path, name.text()));
        }
        name.require(errors);
    }
}
