//! The protocol of a master's endpoint for the encryption of Secrets.

use anyhow::{Context, Result};
use registry::encryption::{Policy, RootKeyId, Usage};
use serde::{Deserialize, Serialize};
use store::Revision;

use crate::clients::admin::Admin;

/// The URL path of the endpoint. Only administrators are authorized for it.
pub const SECRETS_ENCRYPT_PATH: &str = "/xebec/v1/secrets-encrypt";

/// A request to one master. The response is always a [`Report`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub enum Request {
    /// Changes nothing.
    Status,
    /// Makes the lease holder look for Secrets to rewrite now.
    Reencrypt,
    /// Adds a root key to this master's key file.
    AddRootKey {
        /// The key, encoded as in that file.
        key: String,
    },
    /// Replaces the cluster's policy if it is still the one of revision `expected`.
    SetPolicy {
        /// The new policy.
        policy: Policy,
        /// The [`Report::revision`] that the change is based on.
        expected: Revision,
    },
}

/// The state of encryption as one master sees it. It contains no secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The cluster's policy.
    pub policy: Policy,
    /// The revision at which the policy was stored.
    pub revision: Revision,
    /// The keys in this master's key file.
    pub root_keys: Vec<RootKeyId>,
    /// How the stored Secrets are encrypted.
    pub usage: Usage,
    /// The name and URL of each member of the cluster.
    pub masters: Vec<(String, String)>,
}

/// Sends `request` to the master at `url`.
pub async fn call(admin: &Admin, url: &str, request: &Request) -> Result<Report> {
    let response = admin.post(url, SECRETS_ENCRYPT_PATH, serde_json::to_vec(request)?).await;
    Ok(serde_json::from_slice(&response.with_context(|| url.to_owned())?)?)
}
