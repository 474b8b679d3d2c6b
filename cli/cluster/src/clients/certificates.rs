//! The protocol of a master's certificates endpoint.

use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::bootstrap::host_certificates::CertificateStatus;
use crate::clients::admin::{Admin, Masters};
use crate::pki::ca_rotation::{NewCas, Phase};
use crate::pki::token_keys;

/// The URL path of the endpoint. Nodes may GET the [`Bundle`]; only administrators may POST a [`Request`].
pub const CERTIFICATES_PATH: &str = "/xebec/v1/certificates";
/// The number of nodes in one [`Request::ProbeNodes`].
pub const PROBES_MAX: usize = 128;

/// What nodes need to know of the cluster's keys.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Bundle {
    /// The trusted API CAs in PEM, starting with the one that signs.
    pub ca: String,
    /// The ID of the key that signs ServiceAccount tokens. Earlier releases send none.
    #[serde(default)]
    pub token_key: Option<String>,
}

/// A request to one master. The response is always a [`Report`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub enum Request {
    /// Changes nothing.
    Status,
    /// Reissues the master's certificates.
    Reissue,
    /// Starts a CA rotation.
    Prepare {
        /// The CAs to rotate to.
        cas: NewCas,
    },
    /// Moves the CA rotation `id` to `phase`, and reissues the master's certificates.
    Advance {
        /// The rotation's ID.
        id: String,
        /// The phase to enter.
        phase: Phase,
    },
    /// Takes a step in the rotation of the ServiceAccount signing key.
    TokenKey {
        /// The step.
        step: token_keys::Step,
    },
    /// Finds the kubelets, given by name, host and port, that serve no certificate of the CA that signs.
    ProbeNodes {
        /// At most [`PROBES_MAX`] nodes.
        nodes: Vec<(String, String, u16)>,
    },
}

/// The certificates of one master. It contains no secret.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// The state of each certificate file.
    pub certificates: Vec<CertificateStatus>,
    /// As in [`Bundle`].
    pub ca: String,
    /// The ID and phase of the CA rotation in progress.
    pub rotation: Option<(String, Phase)>,
    /// Whether the master's certificates come from the CAs that sign.
    pub is_current: bool,
    /// The IDs of the keys of ServiceAccount tokens, starting with the one that signs. Earlier releases send none.
    #[serde(default)]
    pub token_keys: Vec<String>,
    /// The time since those last changed.
    #[serde(default)]
    pub token_keys_age_seconds: u64,
    /// The names of the members of the cluster.
    pub masters: Vec<String>,
    /// The result of [`Request::ProbeNodes`].
    pub stale_nodes: Vec<String>,
}

/// Sends `request` to the master at `url`.
pub fn call<'a>(admin: &'a Admin, url: &'a str, request: &'a Request) -> BoxFuture<'a, Result<Report>> {
    Box::pin(
        async move { admin.post_json(url, CERTIFICATES_PATH, request).await.with_context(|| url.to_owned()) },
    )
}

/// Sends `request` to one master after the other.
pub(crate) async fn on_all(admin: &Admin, masters: &Masters, request: &Request) -> Result<Vec<Report>> {
    let mut reports = Vec::new();
    for (name, url) in &masters.urls {
        let report = call(admin, url, request).await.with_context(|| {
            format!(
                "the rotation stopped at {name}; it needs every master, and continues if you run it again"
            )
        })?;
        ensure!(
            report.masters.iter().all(|member| masters.urls.iter().any(|(known, _)| known == member)),
            "a master has joined meanwhile; run this command again"
        );
        reports.push(report);
    }
    Ok(reports)
}
