//! ConfigMaps, Secrets and LimitRanges.

use apimachinery::quantity::Quantity;
use apimachinery::{FieldError, FieldErrors, Path, names};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use crate::Kind;
use crate::field_ref::FieldRef;
use crate::json::same;

/// The most that all values of a ConfigMap or Secret may take.
const DATA_BYTES_MAX: usize = 1024 * 1024;

pub(super) fn rules(kind: &Kind, object: &FieldRef<'_>, errors: &mut FieldErrors) {
    match kind.gvk.kind.as_str() {
        "ConfigMap" => config_map(object, errors),
        "Secret" => secret(object, errors),
        _ => limit_range(object, errors),
    }
}

pub(super) fn changes(kind: &Kind, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
    if kind.gvk.kind == "Secret" {
        new.get("type").unchanged(&old.get("type"), errors);
    }
    if !old.get("immutable").truth() {
        return;
    }
    let detail = "field is immutable when `immutable` is set";
    if !new.get("immutable").truth() {
        new.get("immutable").forbidden(errors, detail);
    }
    for name in ["data", "binaryData"] {
        if !same(new.get(name).value, old.get(name).value) {
            new.get(name).forbidden(errors, detail);
        }
    }
}

fn config_map(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let (data, binary) = (object.get("data"), object.get("binaryData"));
    let mut bytes = 0;
    for (key, value) in data.entries() {
        errors.push_invalid(&value.path, key, names::config_map_key(key));
        if binary.value.get(key).is_some() {
            errors.push(FieldError::invalid(&value.path, key, "duplicate of key present in binaryData"));
        }
        bytes += value.len();
    }
    for (key, value) in binary.entries() {
        errors.push_invalid(&value.path, key, names::config_map_key(key));
        bytes += decoded(&value).len();
    }
    if bytes > DATA_BYTES_MAX {
        errors.push(FieldError::too_long(&Path::root(), DATA_BYTES_MAX));
    }
}

fn decoded(value: &FieldRef<'_>) -> Vec<u8> {
    STANDARD.decode(value.text()).unwrap_or_default()
}

fn secret(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let data = object.get("data");
    let mut bytes = 0;
    for (key, value) in data.entries() {
        errors.push_invalid(&value.path, key, names::config_map_key(key));
        bytes += decoded(&value).len();
    }
    if bytes > DATA_BYTES_MAX {
        errors.push(FieldError::too_long(&data.path, DATA_BYTES_MAX));
    }
    let need = |errors: &mut FieldErrors, key: &str| {
        let there = data.value.get(key).is_some();
        if !there {
            errors.push(FieldError::required(&data.path.key(key), ""));
        }
        there
    };
    match object.get("type").text() {
        "kubernetes.io/service-account-token" => {
            let key = "kubernetes.io/service-account.name";
            let annotations = object.get2("metadata", "annotations");
            if annotations.get(key).is_zero() {
                errors.push(FieldError::required(&annotations.path.key(key), ""));
            }
        }
        "kubernetes.io/dockercfg" => docker(&data, ".dockercfg", need(errors, ".dockercfg"), errors),
        "kubernetes.io/dockerconfigjson" => {
            docker(&data, ".dockerconfigjson", need(errors, ".dockerconfigjson"), errors);
        }
        "kubernetes.io/basic-auth"
            if data.get("username").is_absent() && data.get("password").is_absent() =>
        {
            need(errors, "username");
            need(errors, "password");
        }
        "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_zero() => {
            errors.push(FieldError::required(&data.path.key("ssh-privatekey"), ""));
        }
        "kubernetes.io/tls" => {
            need(errors, "tls.crt");
            need(errors, "tls.key");
        }
        _ => {}
    }
}

fn docker(data: &FieldRef<'_>, key: &str, there: bool, errors: &mut FieldErrors) {
    if !there {
        return;
    }
    let content = decoded(&data.get(key));
    if let Err(error) = serde_json::from_slice::<serde_json::Map<String, Value>>(&content) {
        let path = data.path.key(key);
        errors.push(FieldError::invalid(&path, "<secret contents redacted>", error.to_string()));
    }
}

fn limit_range(object: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut seen = Vec::new();
    for item in object.get2("spec", "limits").items() {
        let limited = item.get("type");
        let name = limited.text();
        let messages = names::qualified_name(name);
        let known = name.contains('/') || ["Pod", "Container", "PersistentVolumeClaim"].contains(&name);
        if messages.is_empty() && !known {
            limited.invalid(errors, "must be a standard limit type or fully qualified");
        }
        errors.push_invalid(&limited.path, name, messages);
        if seen.contains(&name) {
            errors.push(FieldError::duplicate(&limited.path, name));
        }
        seen.push(name);
        let sizes = [item.get2("min", "storage"), item.get2("max", "storage")];
        if name == "PersistentVolumeClaim" && sizes.iter().all(FieldRef::is_absent) {
            let detail = "either minimum or maximum storage value is required, but neither was provided";
            item.get("limits").missing(errors, detail);
        }
        if name == "Pod" {
            for name in ["default", "defaultRequest"] {
                if item.get(name).len() > 0 {
                    item.get(name).forbidden(errors, "may not be specified when `type` is 'Pod'");
                }
            }
        }
        let order = [
            ("min", "min", "max", "min value {} is greater than max value {}"),
            (
                "defaultRequest",
                "min",
                "defaultRequest",
                "min value {} is greater than default request value {}",
            ),
            (
                "defaultRequest",
                "defaultRequest",
                "max",
                "default request value {} is greater than max value {}",
            ),
            (
                "defaultRequest",
                "defaultRequest",
                "default",
                "default request value {} is greater than default limit value {}",
            ),
            ("default", "min", "default", "min value {} is greater than default value {}"),
            ("default", "default", "max", "default value {} is greater than max value {}"),
        ];
        for (blamed, small, large, detail) in order {
            for (name, low) in item.get(small).entries() {
                let high = item.get(large).get(name);
                let amounts = (Quantity::from_value(low.value), Quantity::from_value(high.value));
                if let (Some(a), Some(b)) = amounts
                    && a.millis() > b.millis()
                {
                    let detail = detail.replacen("{}", low.text(), 1).replacen("{}", high.text(), 1);
                    // Beside a default limit upstream shows the value that it is compared with.
                    let shown =
                        if (blamed == large) == (blamed == "default") { low.value } else { high.value };
                    errors.push(FieldError::invalid(&item.get(blamed).path.key(name), shown.clone(), detail));
                }
            }
        }
    }
}
