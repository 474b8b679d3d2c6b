//! The `ephemeralcontainers` subresource of a Pod (KEP-277).

use apimachinery::{FieldError, FieldErrors, Path};
use serde_json::Value;

use crate::core::pod::annotations::is_mirror_pod;
use crate::core::pod::size::validate_size;
use crate::core::pod::validation::validate_pod;
use crate::field_ref::FieldRef;
use crate::generic::prepare::restore_all_except;
use crate::json::{at, by_key, ensure_object, list, semantic_eq};

/// Restores everything in `new` except its metadata and ephemeral containers.
pub(crate) fn prepare_ephemeral_containers(new: &mut Value, old: &Value) {
    let containers = at(new, &["spec", "ephemeralContainers"]).clone();
    restore_all_except(new, old, &["metadata"]);
    if let Some(spec) = new.as_object_mut().and_then(|fields| ensure_object(fields, &["spec"])) {
        spec.insert("ephemeralContainers".into(), containers);
    }
}

/// Requires existing ephemeral containers to be unchanged and the resulting Pod to be valid.
pub(crate) fn validate_ephemeral_containers_update(
    new: &FieldRef<'_>,
    old: &FieldRef<'_>,
    errors: &mut FieldErrors,
) {
    if is_mirror_pod(old) {
        *errors = FieldErrors::new();
        errors.push(FieldError::forbidden(&Path::root(), "static pods do not support ephemeral containers"));
        return;
    }
    validate_size(&new.get("spec"), errors);
    validate_pod(new, false, errors);
    let containers = new.get2("spec", "ephemeralContainers");
    let by_name = by_key(list(containers.value, &[]), "name");
    for before in old.get2("spec", "ephemeralContainers").items() {
        let name = before.get("name").text();
        let change = match by_name.get(name) {
            None => "removed",
            Some(after) if !semantic_eq(after, before.value) => "changed",
            Some(_) => continue,
        };
        containers
            .forbidden(errors, &format!("existing ephemeral containers {name:?} may not be {change}\n"));
    }
}
