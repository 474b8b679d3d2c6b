//! Secret: `stringData`, size limits and the keys required by each type.
//!
//! The upstream counterpart is `pkg/registry/core/secret`.

use std::collections::HashMap;

use apimachinery::{FieldError, FieldErrors, names};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::core::config_map::{DATA_BYTES_MAX, decode_base64, validate_immutable_data};
use crate::field_ref::FieldRef;
use crate::json::{Fields, ensure_object, set_if_zero};
use crate::selectable_field::SelectableField;
use crate::strategy::Strategy;
use crate::table::{Printer, Row};

pub(super) const KIND: BuiltinKind = BuiltinKind::new::<Secret>(|kind| {
    kind.selectable_fields([SelectableField::new("type")]).strategy(SecretStrategy)
});

struct SecretStrategy;

impl Strategy for SecretStrategy {
    fn set_defaults(&self, fields: &mut Fields) {
        set_if_zero(fields, "type", "Opaque");
        merge_string_data(fields);
    }

    fn validate(&self, object: &FieldRef<'_>, _old: Option<&FieldRef<'_>>, errors: &mut FieldErrors) {
        let data = object.get("data");
        let mut bytes = 0;
        for (key, value) in data.entries() {
            errors.push_invalid(&value.path, key, names::config_map_key(key));
            bytes += decode_base64(&value).len();
        }
        if bytes > DATA_BYTES_MAX {
            errors.push(FieldError::too_long(&data.path, DATA_BYTES_MAX));
        }
        let require_key = |errors: &mut FieldErrors, key: &str| {
            if data.value.get(key).is_none() {
                errors.push(FieldError::required(&data.path.key(key), ""));
            }
        };
        match object.get("type").text() {
            "kubernetes.io/service-account-token" => {
                let key = "kubernetes.io/service-account.name";
                let annotations = object.get2("metadata", "annotations");
                if annotations.get(key).is_zero() {
                    errors.push(FieldError::required(&annotations.path.key(key), ""));
                }
            }
            "kubernetes.io/dockercfg" => validate_docker_config(&data, ".dockercfg", errors),
            "kubernetes.io/dockerconfigjson" => validate_docker_config(&data, ".dockerconfigjson", errors),
            "kubernetes.io/basic-auth"
                if data.get("username").is_absent() && data.get("password").is_absent() =>
            {
                require_key(errors, "username");
                require_key(errors, "password");
            }
            "kubernetes.io/ssh-auth" if data.get("ssh-privatekey").is_zero() => {
                errors.push(FieldError::required(&data.path.key("ssh-privatekey"), ""));
            }
            "kubernetes.io/tls" => {
                require_key(errors, "tls.crt");
                require_key(errors, "tls.key");
            }
            _ => {}
        }
    }

    fn validate_update(&self, new: &FieldRef<'_>, old: &FieldRef<'_>, errors: &mut FieldErrors) {
        new.get("type").require_unchanged(&old.get("type"), errors);
        validate_immutable_data(new, old, errors);
    }

    fn warnings(&self, new: &Value, _old: Option<&Value>) -> Vec<String> {
        let secret = FieldRef::root(new);
        if secret.get("type").text() != "kubernetes.io/tls" {
            return Vec::new();
        }
        let lacks_pem = |key: &str| {
            !String::from_utf8_lossy(&decode_base64(&secret.get2("data", key))).contains("-----BEGIN ")
        };
        let malformed =
            [("tls.crt", "certificate"), ("tls.key", "key")].into_iter().find(|(key, _)| lacks_pem(key));
        Vec::from_iter(
            malformed.map(|(_, input)| format!("tls: failed to find any PEM data in {input} input")),
        )
    }

    fn print(&self, row: &Row<'_>, table: &mut Printer) {
        table.name(row);
        table.string("Type", row.text(&["type"]));
        table.string("Data", row.len(&["data"]));
        table.age(row);
    }
}

/// Moves the write-only `stringData` into `data`.
fn merge_string_data(fields: &mut Fields) {
    let Some(Value::Object(string_data)) = fields.remove("stringData") else { return };
    let Some(data) = ensure_object(fields, &["data"]) else { return };
    for (key, text) in string_data {
        let text = text.as_str().unwrap_or_default();
        data.insert(key, Value::from(STANDARD.encode(text)));
    }
}

fn validate_docker_config(data: &FieldRef<'_>, key: &str, errors: &mut FieldErrors) {
    if data.value.get(key).is_none() {
        return errors.push(FieldError::required(&data.path.key(key), ""));
    }
    let content = decode_base64(&data.get(key));
    if let Err(error) = serde_json::from_slice::<HashMap<String, IgnoredAny>>(&content) {
        let path = data.path.key(key);
        errors.push(FieldError::invalid(&path, "<secret contents redacted>", error.to_string()));
    }
}
