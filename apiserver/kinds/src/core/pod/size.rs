//! Limits on the size of a pod spec. There is no upstream counterpart.
//!
//! A volume or a container of 30 bytes takes kilobytes in the caches of the controllers and of the kubelet, which
//! cannot skip an object. Without these limits, a few stored pods or templates would exhaust their memory at every
//! start.

use apimachinery::{FieldError, FieldErrors};
use serde_json::Value;

use crate::field_ref::FieldRef;
use crate::json::{at, list};

/// The limit on each list of containers.
const CONTAINERS_MAX: usize = 4096;
/// The limit on volumes, and on the sources of all projected volumes.
const VOLUMES_MAX: usize = 1024;
const OBJECTS_MAX: usize = 32_768;
/// The limit on the values in a pod's rules about other pods, which the scheduler evaluates for every pod of the cluster.
const INTER_POD_VALUES_MAX: usize = 4096;

/// Rejects a pod spec with too many containers, volumes or nested objects.
pub(super) fn validate_size(spec: &FieldRef<'_>, errors: &mut FieldErrors) {
    for name in ["containers", "initContainers", "ephemeralContainers"] {
        spec.get(name).at_most(errors, CONTAINERS_MAX);
    }
    let volumes = spec.get("volumes");
    volumes.at_most(errors, VOLUMES_MAX);
    let sources = list(volumes.value, &[]).iter().map(|volume| list(volume, &["projected", "sources"]).len());
    if sources.sum::<usize>() > VOLUMES_MAX {
        volumes.forbidden(errors, &format!("may not have more than {VOLUMES_MAX} projected sources in all"));
    }
    if objects(spec.value) > OBJECTS_MAX {
        let detail = format!("may not contain more than {OBJECTS_MAX} objects, such as variables and mounts");
        errors.push(FieldError::forbidden(&spec.path, detail));
    }
    if has_oversized_inter_pod_rules(spec.value) {
        let detail = format!(
            "may not have more than {INTER_POD_VALUES_MAX} values in podAffinity, podAntiAffinity and \
             topologySpreadConstraints together"
        );
        errors.push(FieldError::forbidden(&spec.path, detail));
    }
}

/// Returns whether a pod spec exceeds [`INTER_POD_VALUES_MAX`].
pub(super) fn has_oversized_inter_pod_rules(spec: &Value) -> bool {
    let rules: [&[&str]; 3] =
        [&["affinity", "podAffinity"], &["affinity", "podAntiAffinity"], &["topologySpreadConstraints"]];
    rules.iter().map(|path| values(at(spec, path))).sum::<usize>() > INTER_POD_VALUES_MAX
}

/// Counts a value and everything in it. Its depth is bounded by the decoder.
fn values(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(values).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(values).sum::<usize>(),
        _ => 1,
    }
}

/// Counts the objects in a value. Its depth is bounded by the decoder.
fn objects(value: &Value) -> usize {
    match value {
        Value::Array(items) => items.iter().map(objects).sum(),
        Value::Object(fields) => 1 + fields.values().map(objects).sum::<usize>(),
        _ => 0,
    }
}
