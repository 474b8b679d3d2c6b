//! The protocol of a master's certificates endpoint.

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::bootstrap::host_certificates::CertificateStatus;
use crate::clients::admin::Admin;
use crate::pki::ca_rotation::{NewCas, Phase};

/// The URL path of the endpoint. Nodes may GET the [`Bundle`]; only administrators may POST a [`Request`].
pub(crate) const CERTIFICATES_PATH: &str = "/xebec/v1/certificates";
/// The number of nodes in one [`Request::ProbeNodes`].
pub(crate) const PROBES_MAX: usize = 128;

/// The trusted API CAs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Bundle {
    /// The certificates in PEM, starting with the one that signs.
    pub(crate) ca: String,
}

/// A request to one master. The response is always a [`Report`].
#[derive(Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "camelCase")]
pub(crate) enum Request {
    /// Changes nothing.
    Status,
    /// Reissues the master's certificates.
    Reissue,
    /// Starts a CA rotation.
    Prepare { cas: NewCas },
    /// Moves the CA rotation `id` to `phase`, and reissues the master's certificates.
    Advance { id: String, phase: Phase },
    /// Finds the kubelets, given by name, host and port, that serve no certificate of the CA that signs.
    ProbeNodes { nodes: Vec<(String, String, u16)> },
}

/// The certificates of one master. It contains no secret.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    pub(crate) certificates: Vec<CertificateStatus>,
    /// As in [`Bundle`].
    pub(crate) ca: String,
    /// The ID and phase of the CA rotation in progress.
    pub(crate) rotation: Option<(String, Phase)>,
    /// Whether the master's certificates come from the CAs that sign.
    pub(crate) is_current: bool,
    /// The names of the members of the cluster.
    pub(crate) masters: Vec<String>,
    /// The result of [`Request::ProbeNodes`].
    pub(crate) stale_nodes: Vec<String>,
}

/// Sends `request` to the master at `url`.
pub(crate) async fn call(admin: &Admin, url: &str, request: &Request) -> Result<Report> {
    let response = admin.post(url, CERTIFICATES_PATH, serde_json::to_vec(request)?).await;
    Ok(serde_json::from_slice(&response.with_context(|| url.to_owned())?)?)
}
