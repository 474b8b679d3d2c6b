//! The protocol of a master's certificates endpoint.

use anyhow::{Context, Result};
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::bootstrap::host_certificates::CertificateStatus;
use crate::clients::admin::Admin;
use crate::pki::ca_rotation::{NewCas, Phase};

/// The URL path of the endpoint. Nodes may GET the [`Bundle`]; only administrators may POST a [`Request`].
pub const CERTIFICATES_PATH: &str = "/xebec/v1/certificates";
/// The number of nodes in one [`Request::ProbeNodes`].
pub const PROBES_MAX: usize = 128;

/// The trusted API CAs.
#[derive(Serialize, Deserialize)]
pub struct Bundle {
    /// The certificates in PEM, starting with the one that signs.
    pub ca: String,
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
