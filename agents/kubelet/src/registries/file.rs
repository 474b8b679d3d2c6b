//! The syntax of `registries.yaml`. As in k3s, every field may be missing or empty.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Formatter};

use serde::{Deserialize, Deserializer};

/// Reads an empty value as the default.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct File {
    #[serde(deserialize_with = "or_default")]
    pub(super) mirrors: BTreeMap<String, Option<Mirror>>,
    #[serde(deserialize_with = "or_default")]
    pub(super) configs: BTreeMap<String, Option<HostConfig>>,
    /// The predecessor of `configs.HOST.auth`.
    #[serde(deserialize_with = "or_default")]
    pub(super) auths: BTreeMap<String, Option<Auth>>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Mirror {
    /// URLs that are tried in order, before the registry itself.
    #[serde(deserialize_with = "or_default")]
    pub(super) endpoint: Vec<String>,
    /// Regular expressions for the names of repositories, with what the endpoints call them.
    #[serde(deserialize_with = "or_default")]
    pub(super) rewrite: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct HostConfig {
    pub(super) auth: Option<Auth>,
    #[serde(deserialize_with = "or_default")]
    pub(super) tls: Tls,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Auth {
    #[serde(deserialize_with = "or_default")]
    pub(super) username: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) password: String,
    /// `USERNAME:PASSWORD` in base64.
    #[serde(deserialize_with = "or_default")]
    pub(super) auth: String,
    #[serde(alias = "identitytoken", alias = "token", deserialize_with = "or_default")]
    pub(super) identity_token: String,
}

impl Debug for Auth {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auth").finish_non_exhaustive()
    }
}

/// An empty path is none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Tls {
    #[serde(deserialize_with = "or_default")]
    pub(super) ca_file: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) cert_file: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) key_file: String,
    #[serde(deserialize_with = "or_default")]
    pub(super) insecure_skip_verify: bool,
}
