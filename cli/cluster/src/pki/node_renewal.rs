//! Renews a node's certificate that the masters no longer accept because of its dates (ADR 23). There is no upstream
//! counterpart: a kubelet then needs a bootstrap token.
//!
//! The worker posts to [`PATH`] with a [`Claim`] as its bearer token. The new certificate is for the same key, so a
//! request can be repeated, and is of no use to someone who has only seen it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use apimachinery::json::is_ready;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use client::tls::{ClientTls, Trust};
use client::transport::request_once;
use futures::future::BoxFuture;
use http::{Request, StatusCode, Uri};
use jiff::Timestamp;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest, Sha256};

use crate::pki::node_credentials::{NodeCertificates, load_saved};
use crate::pki::x509::{self, CertKeyPair, Subject};

/// The URL path of the endpoint.
pub const PATH: &str = "/xebec/v1/node-renewal";
/// The group of a client whose claim is valid. RBAC lets it post to [`PATH`].
pub const GROUP: &str = "xebec:renewing-nodes";
/// The annotation in which a worker records the [`key_hash`] of its current client certificate on its Node.
pub(crate) const KEY_ANNOTATION: &str = "xebec.io/client-key-sha256";
/// What to do if the masters reject a claim.
pub(crate) const ADVICE: &str = "the masters do not renew this node's certificate, and log why; if its Node was deleted \
                                 or replaced, restart the worker with a join token";
const TOKEN_PREFIX: &str = "xebec-node:";
const RESPONSE_BYTES_MAX: usize = 64 << 10;
/// Longer than a master waits for a quorum.
const TIMEOUT: Duration = Duration::from_secs(6);

/// A certificate, and the proof that the sender has its key. It is also the body of the request.
#[derive(Serialize, Deserialize)]
pub struct Claim {
    /// The node's certificate in PEM.
    pub certificate: String,
    /// A CSR for its key, in PEM.
    pub request: String,
}

/// The body of the response.
#[derive(Serialize, Deserialize)]
pub struct Response {
    /// The new certificate in PEM, or `None` if the old one is valid on the master's clock.
    pub certificate: Option<String>,
}

/// The subject of a claim's CSR. It tells that from the node's other requests, which anyone who may list CSRs has.
fn purpose() -> Subject {
    Subject { common_name: "xebec:node-renewal".to_owned(), ..Subject::default() }
}

/// Returns the SHA-256 of the public key of the first certificate in `pem`, in hexadecimal.
pub(crate) fn key_hash(pem: &str) -> Result<String> {
    Ok(hex::encode(Sha256::digest(x509::public_key(pem)?)))
}

impl Claim {
    /// Builds the claim for a bundle of a certificate and its key, and returns it with that key.
    fn new(pem: &str) -> Result<(Claim, String)> {
        let CertKeyPair { cert, key } = CertKeyPair::from_pem(pem).context("the certificate has no key")?;
        Ok((Claim { certificate: cert, request: x509::request_with_key(&purpose(), &key)? }, key))
    }

    /// Decodes a bearer token, or returns `None` if it is of another kind.
    pub fn from_token(token: &str) -> Option<Claim> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.strip_prefix(TOKEN_PREFIX)?).ok()?).ok()
    }

    /// Returns the name of the node, if one of the CAs in `bundle` has issued the certificate to a node, at whatever
    /// time, and the sender has its key.
    pub fn verify(&self, bundle: &str) -> Result<String> {
        let (chain, end) = (x509::certificates(&self.certificate)?, x509::validity(&self.certificate)?.end);
        x509::verify(&chain, x509::issuing_cas(x509::certificates(bundle)?), end)?;
        let (key, is_for_renewal) = x509::read_request(&self.request, &purpose())?;
        ensure!(
            is_for_renewal && key == x509::public_key(&self.certificate)?,
            "the request does not belong to the certificate"
        );
        let subject = x509::subject(&self.certificate)?;
        ensure!(subject.organization.as_deref() == Some(auth::NODES), "the certificate is not a node's");
        let name = subject.common_name.strip_prefix(auth::NODE_USER_PREFIX);
        Ok(name.context("the certificate is not a node's")?.to_owned())
    }

    /// Fails unless the certificate is the one that `node` last used. Keys that it has replaced stay expired, and so do
    /// those of an earlier Node with its name.
    pub fn check_node(&self, node: Option<&Value>) -> Result<()> {
        let node = node.context("the Node does not exist")?;
        let metadata = &node["metadata"];
        ensure!(metadata["deletionTimestamp"].is_null(), "the Node is being deleted");
        if let Some(recorded) = metadata["annotations"][KEY_ANNOTATION].as_str() {
            ensure!(recorded == key_hash(&self.certificate)?, "the Node has another key");
            return Ok(());
        }
        // The worker last ran an earlier release, or stopped within seconds of its join.
        let created: Timestamp = metadata["creationTimestamp"].as_str().unwrap_or_default().parse()?;
        ensure!(
            created.as_second() < x509::validity(&self.certificate)?.end,
            "the Node is newer than the certificate"
        );
        ensure!(!is_ready(node), "the Node is ready, and has recorded no key");
        Ok(())
    }
}

/// What the masters made of a claim.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// The worker's directory has a certificate that a master accepts, whether new or not.
    Valid,
    /// No master accepted the claim, and at least one rejected it.
    Rejected,
}

/// Asks the `configured` and the saved masters to renew the certificate in the worker's directory `dir`, and saves the
/// result. Fails if no master has decided.
pub(crate) fn renew<'a>(dir: &'a Path, configured: &'a [Uri]) -> BoxFuture<'a, Result<Outcome>> {
    Box::pin(async move {
        let (cluster, certificates) = load_saved(dir)?;
        let (claim, key) = Claim::new(&certificates.client)?;
        let body = serde_json::to_vec(&claim)?;
        let token = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(&body));
        let tls = ClientTls { trust: Trust::Ca(cluster.ca), identity: None };
        let mut servers: Vec<Uri> = cluster.servers.iter().filter_map(|server| server.parse().ok()).collect();
        servers.extend(
            configured.iter().filter(|server| !servers.contains(server)).cloned().collect::<Vec<_>>(),
        );
        // One master with a wrong clock must not decide every time.
        servers.shuffle(&mut rand::rng());
        let (mut is_rejected, mut failures) = (false, Vec::new());
        for server in servers {
            let url = format!("{}{PATH}", server.to_string().trim_end_matches('/'));
            let request =
                Request::post(url).header("content-type", "application/json").body(body.clone().into())?;
            match tokio::time::timeout(TIMEOUT, request_once(&tls, Some(&token), request, RESPONSE_BYTES_MAX))
                .await
            {
                Ok(Ok((status, body))) if status.is_success() => {
                    if let Some(cert) = serde_json::from_slice::<Response>(&body)?.certificate {
                        NodeCertificates::joined(dir, &CertKeyPair { cert, key })?;
                        tracing::info!(%server, "renewed a node certificate that was no longer valid");
                    }
                    return Ok(Outcome::Valid);
                }
                Ok(Ok((StatusCode::UNAUTHORIZED, _))) => is_rejected = true,
                Ok(Ok((status, _))) => failures.push(format!("{server}: {status}")),
                Ok(Err(error)) => failures.push(format!("{server}: {error}")),
                Err(_) => failures.push(format!("{server}: timed out")),
            }
        }
        if is_rejected {
            Ok(Outcome::Rejected)
        } else {
            Err(anyhow!("no master can renew the certificate: {}", failures.join("; ")))
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use time::OffsetDateTime;

    use super::*;
    use crate::pki::x509::{CertificateAuthority, LEAF_LIFETIME};

    #[test]
    fn only_the_latest_key_of_an_existing_node_is_renewed() -> Result<()> {
        let long_ago = OffsetDateTime::now_utc() - LEAF_LIFETIME * 2_i32;
        let new_ca = || CertificateAuthority::from_pair(&x509::generate_ca("ca", long_ago)?);
        let (ca, foreign_ca) = (new_ca()?, new_ca()?);
        let expired = |ca: &CertificateAuthority, user: &str, group: &str| {
            let subject = Subject::in_group(user, group);
            Claim::new(&ca.issue(&subject, LEAF_LIFETIME, long_ago)?.pem())
        };
        let (own, key) = expired(&ca, "system:node:n", auth::NODES)?;
        let (earlier, _) = expired(&ca, "system:node:n", auth::NODES)?;
        assert_eq!(own.verify(&ca.cert)?, "n");
        assert!(!own.certificate.contains("PRIVATE"));

        let with_request = |request| Claim { certificate: own.certificate.clone(), request };
        for (case, claim) in [
            ("another CA", expired(&foreign_ca, "system:node:n", auth::NODES)?.0),
            ("an admin", expired(&ca, "admin", auth::MASTERS)?.0),
            ("another group", expired(&ca, "system:node:n", "users")?.0),
            ("another key", with_request(earlier.request.clone())),
            (
                "a published CSR",
                with_request(x509::request_with_key(&x509::subject(&own.certificate)?, &key)?),
            ),
        ] {
            assert!(claim.verify(&ca.cert).is_err(), "{case}");
        }

        let node = json!({"metadata": {"annotations": {KEY_ANNOTATION: key_hash(&own.certificate)?}}});
        own.check_node(Some(&node))?;
        assert!(earlier.check_node(Some(&node)).is_err() && own.check_node(None).is_err());
        let unrecorded = |created: Timestamp, ready: &str| {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            own.check_node(Some(&json!({"metadata": {"creationTimestamp": created}, "status": status})))
        };
        unrecorded(Timestamp::UNIX_EPOCH, "Unknown")?;
        assert!(
            unrecorded(Timestamp::UNIX_EPOCH, "True").is_err()
                && unrecorded(Timestamp::now(), "Unknown").is_err()
        );
        Ok(())
    }
}
