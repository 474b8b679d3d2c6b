//! Parsing of a namespace's `pod-security.kubernetes.io/` labels.

use apimachinery::field_error::{FieldError, FieldErrors, Path};
use apimachinery::object;
use serde_json::Value;

pub(super) const PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security level, from least to most restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Level {
    Privileged,
    Baseline,
    Restricted,
}

/// The Kubernetes version whose checks apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Version {
    /// Kubernetes 1.N.
    Minor(u32),
    /// The latest version.
    Latest,
}

/// A level at a specific version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

impl Standard {
    const PRIVILEGED: Standard = Standard { level: Level::Privileged, version: Version::Latest };
}

impl std::fmt::Display for Standard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.version {
            Version::Latest => write!(f, "{level}:latest"),
            Version::Minor(minor) => write!(f, "{level}:v1.{minor}"),
        }
    }
}

/// The standard for each mode of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Policy {
    pub(super) enforce: Standard,
    pub(super) warn: Standard,
    pub(super) audit: Standard,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy { enforce: Standard::PRIVILEGED, warn: Standard::PRIVILEGED, audit: Standard::PRIVILEGED }
    }
}

impl Policy {
    /// Returns whether every mode is at the privileged level, so that nothing needs checking.
    pub(super) fn is_privileged(&self) -> bool {
        [self.enforce, self.warn, self.audit].iter().all(|standard| standard.level == Level::Privileged)
    }
}

/// Parses a namespace's policy and returns it with any label errors. An invalid `enforce` level falls back to
/// restricted; an invalid `warn` or `audit` level falls back to privileged.
pub(super) fn policy_with_defaults(namespace: &Value, defaults: Policy) -> (Policy, FieldErrors) {
    let mut errors = FieldErrors::new();
    let enforce = standard(namespace, "enforce", defaults.enforce, Level::Restricted, &mut errors);
    let is_given = |mode: &str| object::label(namespace, &format!("{PREFIX}{mode}")).is_some();
    // `warn` and `audit` default to `enforce`, so that users learn of a violating workload before its pods
    // are rejected.
    let mut with_enforce_default = |mode: &str, default: Standard| {
        let own = standard(namespace, mode, default, Level::Privileged, &mut errors);
        if is_given("enforce") && !is_given(mode) && enforce.level > own.level { enforce } else { own }
    };
    let (audit, warn) =
        (with_enforce_default("audit", defaults.audit), with_enforce_default("warn", defaults.warn));
    (Policy { enforce, warn, audit }, errors)
}

fn standard(
    namespace: &Value,
    mode: &str,
    mut standard: Standard,
    on_error: Level,
    errors: &mut FieldErrors,
) -> Standard {
    let read = |name: String| -> Option<(String, Path)> {
        let key = format!("{PREFIX}{name}");
        let text = object::label(namespace, &key)?.to_owned();
        Some((text, Path::new("metadata").child("labels").key(&key)))
    };
    if let Some((text, path)) = read(mode.to_owned()) {
        standard.level = match text.as_str() {
            "privileged" => Level::Privileged,
            "baseline" => Level::Baseline,
            "restricted" => Level::Restricted,
            _ => {
                let detail = "must be one of privileged, baseline, restricted";
                errors.push(FieldError::invalid(&path, text, detail));
                on_error
            }
        };
    }
    if let Some((text, path)) = read(format!("{mode}-version")) {
        match version(&text) {
            Some(version) => standard.version = version,
            None => errors.push(FieldError::invalid(&path, text, "must be \"latest\" or \"v1.x\"")),
        }
    }
    standard
}

fn version(text: &str) -> Option<Version> {
    if text == "latest" {
        return Some(Version::Latest);
    }
    let minor = text.strip_prefix("v1.")?;
    let is_plain =
        minor == "0" || (!minor.starts_with('0') && minor.bytes().all(|byte| byte.is_ascii_digit()));
    minor.parse().ok().filter(|_| is_plain).map(Version::Minor)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn check(labels: Value, expected: [&str; 3], errors: &[&str]) {
        let labels: serde_json::Map<String, Value> = labels
            .as_object()
            .into_iter()
            .flatten()
            .map(|(key, value)| (format!("{PREFIX}{key}"), value.clone()))
            .collect();
        let (policy, found) =
            policy_with_defaults(&json!({"metadata": {"name": "n", "labels": labels}}), Policy::default());
        let display = [policy.enforce, policy.warn, policy.audit].map(|standard| standard.to_string());
        assert_eq!(display, expected);
        let found: Vec<String> = found.iter().map(ToString::to_string).collect();
        assert_eq!(found, errors);
    }

    #[test]
    fn labels_select_enforce_warn_and_audit_levels() {
        let open = "privileged:latest";
        check(json!({}), [open; 3], &[]);
        let restricted = "restricted:latest";
        check(json!({"enforce": "restricted"}), [restricted; 3], &[]);
        check(
            json!({"enforce": "baseline", "enforce-version": "v1.24", "warn": "privileged", "audit": "restricted"}),
            ["baseline:v1.24", open, restricted],
            &[],
        );
        check(json!({"warn": "baseline"}), [open, "baseline:latest", open], &[]);
        check(
            json!({"enforce": "strict", "warn": "x", "audit-version": "v1.02"}),
            [restricted, open, restricted],
            &[
                "metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \"strict\": \
                 must be one of privileged, baseline, restricted",
                "metadata.labels[pod-security.kubernetes.io/audit-version]: Invalid value: \"v1.02\": \
                 must be \"latest\" or \"v1.x\"",
                "metadata.labels[pod-security.kubernetes.io/warn]: Invalid value: \"x\": \
                 must be one of privileged, baseline, restricted",
            ],
        );
    }
}
