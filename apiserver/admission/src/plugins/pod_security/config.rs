//! The `PodSecurityConfiguration`: cluster-wide defaults and exemptions.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::policy::{PREFIX, Policy, policy_with_defaults};

const MODES: [&str; 3] = ["enforce", "audit", "warn"];

/// An invalid `PodSecurityConfiguration`.
#[derive(Debug, thiserror::Error)]
#[error("invalid PodSecurityConfiguration: {0}")]
pub struct PodSecurityConfigError(String);

/// The configuration of the PodSecurity plugin. By default every mode is privileged and nothing is exempt.
#[derive(Clone, Debug, Default)]
pub struct PodSecurityConfig {
    pub(super) defaults: Policy,
    pub(super) exemptions: Exemptions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Exemptions {
    pub(super) usernames: Vec<String>,
    pub(super) namespaces: Vec<String>,
    runtime_classes: Vec<String>,
}

impl Exemptions {
    pub(super) fn covers_runtime_class(&self, pod: &Value) -> bool {
        self.runtime_classes.iter().any(|class| pod["spec"]["runtimeClassName"] == **class)
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Document {
    api_version: String,
    kind: String,
    defaults: BTreeMap<String, String>,
    exemptions: Exemptions,
}

impl PodSecurityConfig {
    /// Validates a `pod-security.admission.config.k8s.io` document.
    pub fn from_value(document: &Value) -> Result<PodSecurityConfig, PodSecurityConfigError> {
        let invalid = PodSecurityConfigError;
        let document = Document::deserialize(document).map_err(|error| invalid(error.to_string()))?;
        let version = document.api_version.strip_prefix("pod-security.admission.config.k8s.io/");
        if !matches!(version, Some("v1" | "v1beta1" | "v1alpha1"))
            || document.kind != "PodSecurityConfiguration"
        {
            let expected = "expected apiVersion pod-security.admission.config.k8s.io/v1 and kind PodSecurityConfiguration";
            return Err(invalid(expected.to_owned()));
        }
        // The defaults have the syntax of a namespace's labels. Every mode is set, so that none follows `enforce`.
        let mut labels: Value = MODES.iter().map(|mode| (format!("{PREFIX}{mode}"), "privileged")).collect();
        for (key, value) in &document.defaults {
            if !MODES.contains(&key.strip_suffix("-version").unwrap_or(key)) {
                return Err(invalid(format!("unknown field defaults.{key}")));
            }
            if !value.is_empty() {
                labels[format!("{PREFIX}{key}")] = json!(value);
            }
        }
        let (defaults, errors) =
            policy_with_defaults(&json!({"metadata": {"labels": labels}}), Policy::default());
        if !errors.is_empty() {
            return Err(invalid(
                errors.to_string().replace(&format!("metadata.labels[{PREFIX}"), "defaults["),
            ));
        }
        Ok(PodSecurityConfig { defaults, exemptions: document.exemptions })
    }
}
