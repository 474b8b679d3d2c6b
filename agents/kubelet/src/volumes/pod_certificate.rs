//! The `podCertificate` source of projected volumes (KEP-4317): generates a key, asks the signer for a certificate
//! with a PodCertificateRequest, and repeats both when the signer says so. The upstream counterpart is
//! `pkg/kubelet/podcertificate`.
//!
//! Each setup or refresh of the volume takes one step, so nothing waits for a signer. Keys exist only in memory
//! and on the volume's tmpfs; a restarted kubelet reads them back from there, and renews them at once.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use aws_lc_rs::signature::Ed25519KeyPair;
use client::k8s_openapi::ByteString;
use client::k8s_openapi::api::certificates::v1::{PodCertificateRequest, PodCertificateRequestSpec};
use client::k8s_openapi::api::core::v1::{Node, Pod, PodCertificateProjection, ServiceAccount};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use client::kube::api::{ListParams, PostParams};
use client::kube::{self, Api, Client, Resource, ResourceExt};
use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};

use crate::pod::identity::PodIdentity;
use crate::pod::spec::service_account;
use crate::volumes::trust_bundle::pem_blocks;

/// How long a renewal may take before the pod gets a warning. A certificate has ten minutes or more left when its
/// renewal starts.
const RENEWAL_PATIENCE: SignedDuration = SignedDuration::from_mins(2);

/// Why there is no new certificate.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PodCertificateError {
    #[error("credential bundle is not issued yet: waiting for the controller of the signer {0}")]
    Pending(String),
    #[error("PodCertificateRequest was {answer}: reason={reason:?} message={message:?}")]
    Refused { answer: String, reason: String, message: String },
    #[error("failed to generate a key: {0}")]
    Key(#[from] rcgen::Error),
    #[error("failed to generate a key: {0}")]
    Interrupted(#[from] tokio::task::JoinError),
    #[error("failed to request a pod certificate: {0}")]
    Request(#[from] Box<kube::Error>),
}

/// A private key and its certificate chain, in PEM.
#[derive(Clone)]
pub(super) struct Credential {
    pub(super) key: String,
    pub(super) chain: String,
    refresh_at: Timestamp,
}

impl Credential {
    /// Reads what an earlier kubelet has written to the volume at `dir`. The signer's time for its renewal is lost, so
    /// that is due now. A part that the source does not project stays empty.
    fn recover(dir: &Path, source: &PodCertificateProjection, now: Timestamp) -> Option<Credential> {
        let read = |path: Option<&str>| match path {
            Some(path) => fs::read_to_string(dir.join(path)).ok(),
            None => Some(String::new()),
        };
        if source.credential_bundle_path.is_some() {
            let bundle = read(source.credential_bundle_path.as_deref())?;
            let (key, chain) = bundle.split_at(bundle.find("-----BEGIN CERTIFICATE-----")?);
            return Some(Credential { key: key.to_owned(), chain: chain.to_owned(), refresh_at: now });
        }
        let key = read(source.key_path.as_deref())?;
        let chain = read(source.certificate_chain_path.as_deref())?;
        Some(Credential { key, chain, refresh_at: now })
    }
}

/// A key that has no certificate yet.
#[derive(Clone)]
struct Application {
    key: String,
    /// The PKCS#10 request, in DER.
    proof: Vec<u8>,
    /// The name of the PodCertificateRequest, once it exists.
    request: Option<String>,
}

#[derive(Clone, Default)]
struct State {
    issued: Option<Credential>,
    application: Option<Application>,
    /// Why the renewal of `issued` is late.
    overdue: Option<String>,
}

/// The credentials of the pods on the node.
pub(super) struct PodCertificates {
    client: Client,
    /// By pod UID and source. Only a pod's own worker uses its entries.
    states: Mutex<HashMap<(String, String), State>>,
}

impl PodCertificates {
    pub(super) fn new(client: Client) -> PodCertificates {
        PodCertificates { client, states: Mutex::default() }
    }

    /// Returns the credential of the source that `id` identifies within the pod. During a renewal, that is the
    /// previous one, which after a restart comes from the volume at `dir`.
    pub(super) async fn get(
        &self,
        pod: &Pod,
        id: String,
        dir: &Path,
        source: &PodCertificateProjection,
        now: Timestamp,
    ) -> Result<Credential, PodCertificateError> {
        let key = (PodIdentity::of(pod).uid, id);
        let known = self.states.lock().get(&key).cloned();
        let mut state = known
            .unwrap_or_else(|| State { issued: Credential::recover(dir, source, now), ..State::default() });
        if let Some(issued) = &state.issued
            && now < issued.refresh_at
        {
            return Ok(issued.clone());
        }
        let result = match (self.apply(pod, source, &mut state.application, now).await, state.issued.clone())
        {
            (Ok(issued), _) => {
                state = State { issued: Some(issued.clone()), ..State::default() };
                Ok(issued)
            }
            (Err(error), Some(previous)) => {
                if now.duration_since(previous.refresh_at) > RENEWAL_PATIENCE {
                    state.overdue =
                        Some(format!("The certificate of volume {} was not renewed: {error}", key.1));
                }
                Ok(previous)
            }
            (Err(error), None) => Err(error),
        };
        self.states.lock().insert(key, state);
        result
    }

    /// Returns a message if a certificate of the pod should have been renewed by now.
    pub(super) fn overdue(&self, uid: &str) -> Option<String> {
        self.states
            .lock()
            .iter()
            .filter(|((pod, _), _)| pod == uid)
            .find_map(|(_, state)| state.overdue.clone())
    }

    /// Drops the keys of a terminated pod.
    pub(super) fn forget(&self, uid: &str) {
        self.states.lock().retain(|(pod, _), _| pod != uid);
    }

    /// Looks for the signer's answer, and creates the request if it does not exist. A refused request is thus
    /// repeated only when it has expired or been deleted.
    async fn apply(
        &self,
        pod: &Pod,
        source: &PodCertificateProjection,
        application: &mut Option<Application>,
        now: Timestamp,
    ) -> Result<Credential, PodCertificateError> {
        let application = match application {
            Some(application) => application,
            None => {
                let key_type = source.key_type.clone();
                application.insert(tokio::task::spawn_blocking(move || generate(&key_type)).await??)
            }
        };
        let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
        let requests: Api<PodCertificateRequest> =
            Api::namespaced(self.client.clone(), &PodIdentity::of(pod).namespace);
        if let Some(name) = &application.request {
            let own = ListParams::default().fields(&format!("spec.nodeName={node},metadata.name={name}"));
            let found = requests.list(&own).await.map_err(Box::new)?.items.pop();
            if let Some(request) =
                found.filter(|request| request.spec.stub_pkc_s10_request.0 == application.proof)
            {
                return answer(request, &application.key, now);
            }
        }
        let request = self.request(pod, node, source, &application.proof).await?;
        application.request =
            requests.create(&PostParams::default(), &request).await.map_err(Box::new)?.metadata.name;
        Err(PodCertificateError::Pending(source.signer_name.clone()))
    }

    async fn request(
        &self,
        pod: &Pod,
        node: &str,
        source: &PodCertificateProjection,
        proof: &[u8],
    ) -> Result<PodCertificateRequest, Box<kube::Error>> {
        let identity = PodIdentity::of(pod);
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &identity.namespace);
        let account = accounts.get(service_account(pod)).await?;
        let node = Api::<Node>::all(self.client.clone()).get(node).await?;
        Ok(PodCertificateRequest {
            metadata: ObjectMeta {
                generate_name: Some("req-".to_owned()),
                owner_references: Some(Vec::from_iter(pod.owner_ref(&()))),
                ..ObjectMeta::default()
            },
            spec: PodCertificateRequestSpec {
                signer_name: source.signer_name.clone(),
                pod_name: identity.name,
                pod_uid: identity.uid,
                service_account_name: account.name_any(),
                service_account_uid: account.uid().unwrap_or_default(),
                node_name: node.name_any(),
                node_uid: node.uid().unwrap_or_default(),
                max_expiration_seconds: source.max_expiration_seconds,
                stub_pkc_s10_request: ByteString(proof.to_vec()),
                unverified_user_annotations: source.user_annotations.clone(),
            },
            status: None,
        })
    }
}

/// Reads the signer's answer, of which the API server allows at most one.
fn answer(
    request: PodCertificateRequest,
    key: &str,
    now: Timestamp,
) -> Result<Credential, PodCertificateError> {
    let status = request.status.unwrap_or_default();
    let Some(condition) = status.conditions.into_iter().flatten().next() else {
        return Err(PodCertificateError::Pending(request.spec.signer_name));
    };
    let (Some(chain), Some(refresh_at)) = (status.certificate_chain, status.begin_refresh_at) else {
        let answer = condition.type_.to_lowercase();
        return Err(PodCertificateError::Refused {
            answer,
            reason: condition.reason,
            message: condition.message,
        });
    };
    // A node whose clock is ahead must not renew without pause.
    let refresh_at = refresh_at.0.max(now.saturating_add(RENEWAL_PATIENCE).unwrap_or(now));
    Ok(Credential { key: key.to_owned(), chain: pem_blocks(&chain).collect(), refresh_at })
}

/// Generates a key, which takes seconds for RSA, and an empty request that proves its possession.
fn generate(key_type: &str) -> Result<Application, rcgen::Error> {
    let key = match key_type {
        "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072)?,
        "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096)?,
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384)?,
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512)?,
        // rcgen would write version 2 of PKCS#8, which OpenSSL 3.0 cannot read.
        "ED25519" => {
            let encoded = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1());
            KeyPair::try_from(encoded.map_err(|_| rcgen::Error::KeyGenerationUnavailable)?.as_ref())?
        }
        _ => return Err(rcgen::Error::KeyGenerationUnavailable),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let proof = params.serialize_request(&key)?.der().to_vec();
    Ok(Application { key: key.serialize_pem(), proof, request: None })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const KEY: &str = "key\n";
    const CHAIN: &str = "-----BEGIN CERTIFICATE-----\n";

    fn without_signer() -> PodCertificates {
        let service = tower::service_fn(|_: http::Request<kube::client::Body>| async {
            http::Response::builder().status(403).body(http_body_util::Full::new(bytes::Bytes::new()))
        });
        PodCertificates::new(Client::new(service, "default"))
    }

    #[tokio::test]
    async fn restarted_kubelet_keeps_the_credential_and_reports_a_late_renewal() -> std::io::Result<()> {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"namespace": "n", "uid": "u"}}))?;
        let start = Timestamp::UNIX_EPOCH;
        for mut source in [
            json!({"credentialBundlePath": "both"}),
            json!({"keyPath": "key", "certificateChainPath": "chain"}),
        ] {
            source["keyType"] = json!("ECDSAP256");
            let source: PodCertificateProjection = serde_json::from_value(source)?;
            let dir = tempfile::tempdir()?;
            let first =
                Box::pin(without_signer().get(&pod, "v".to_owned(), dir.path(), &source, start)).await;
            assert!(first.is_err(), "a new pod waits for its signer");

            fs::write(dir.path().join("key"), KEY)?;
            fs::write(dir.path().join("chain"), CHAIN)?;
            fs::write(dir.path().join("both"), [KEY, CHAIN].concat())?;
            let restarted = without_signer();
            for (now, is_overdue) in [(start, false), (start + RENEWAL_PATIENCE * 2, true)] {
                let kept = Box::pin(restarted.get(&pod, "v".to_owned(), dir.path(), &source, now)).await;
                assert!(kept.is_ok_and(|kept| kept.key == KEY && kept.chain == CHAIN));
                assert_eq!(restarted.overdue("u").is_some(), is_overdue);
            }
        }
        Ok(())
    }
}
