//! What the `apiserver.config.k8s.io` configuration files have in common.

use jiff::SignedDuration;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

/// An invalid configuration, with the path of the field at fault.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(String);

impl ConfigError {
    pub(crate) fn new(message: impl std::fmt::Display) -> ConfigError {
        ConfigError(message.to_string())
    }

    /// Prefixes the message with the field that contains the error.
    pub(crate) fn at(self, field: impl std::fmt::Display) -> ConfigError {
        ConfigError(format!("{field}: {}", self.0))
    }
}

/// Fails with `message` unless `condition` holds.
pub(crate) fn require(condition: bool, message: &str) -> Result<(), ConfigError> {
    if condition { Ok(()) } else { Err(ConfigError::new(message)) }
}

/// Validates each item of the list `field`.
pub(crate) fn each<T, U>(
    field: &str,
    items: impl IntoIterator<Item = T>,
    validate: impl Fn(T) -> Result<U, ConfigError>,
) -> Result<Vec<U>, ConfigError> {
    let items = items.into_iter().enumerate();
    items
        .map(|(index, item)| validate(item).map_err(|error| error.at(format_args!("{field}[{index}]"))))
        .collect()
}

/// Parses a YAML or JSON document of `kind`. `T` holds the fields other than `apiVersion` and `kind`.
pub(crate) fn parse<T: DeserializeOwned>(text: &str, kind: &str) -> Result<T, ConfigError> {
    let mut fields: serde_json::Map<String, Value> = yaml_serde::from_str(text).map_err(ConfigError::new)?;
    let version = fields.remove("apiVersion").unwrap_or_default();
    let version = version.as_str().and_then(|version| version.strip_prefix("apiserver.config.k8s.io/"));
    require(
        matches!(version, Some("v1" | "v1beta1" | "v1alpha1"))
            && fields.remove("kind").is_some_and(|found| found == kind),
        &format!("expected apiVersion apiserver.config.k8s.io/v1 and kind {kind}"),
    )?;
    let mut document = Value::Object(fields);
    // A key without a value, such as a list whose entries are commented out, means unset.
    resources::json::remove_nulls(&mut document);
    T::deserialize(document).map_err(ConfigError::new)
}

/// Deserializes a `metav1.Duration`.
pub(crate) fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<SignedDuration, D::Error> {
    let nanos = resources::duration::parse_nanos(&String::deserialize(deserializer)?);
    nanos.map(SignedDuration::from_nanos).map_err(serde::de::Error::custom)
}

/// The API version of the reviews that a webhook receives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReviewVersion {
    /// `v1`
    V1,
    /// `v1beta1`
    V1Beta1,
}

impl ReviewVersion {
    pub(crate) fn in_group(self, group: &str) -> String {
        format!("{group}/{}", if self == ReviewVersion::V1 { "v1" } else { "v1beta1" })
    }
}

impl std::str::FromStr for ReviewVersion {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<ReviewVersion, ConfigError> {
        ReviewVersion::deserialize(Value::from(text)).map_err(ConfigError::new)
    }
}
