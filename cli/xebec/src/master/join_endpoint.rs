//! The master's side of a worker join: signs the node certificate. See [`crate::bootstrap::worker_join`] for
//! the protocol.

use anyhow::Result;
use apimachinery::{ApiError, names};
use apiserver::ExtensionHandler;
use controllers::certificates::signers::is_api_server_name;
use registry::DNS_ADDRESS_NUMBER;
use store::StoreHandle;

use crate::bootstrap::master_config::MasterConfig;
use crate::bootstrap::worker_join::{JoinRequest, JoinResponse};
use crate::networking::Networking;
use crate::pki::x509::{self, CertificateAuthority, Subject};

/// The join endpoint on a master. Requests have already been authenticated and authorized by the API server.
pub(crate) struct JoinHandler {
    ca: CertificateAuthority,
    store: StoreHandle,
    networking: Networking,
}

impl JoinHandler {
    /// Creates a handler that signs with the cluster CA and reads the list of masters from the store.
    pub(crate) fn new(config: &MasterConfig, store: StoreHandle) -> Result<JoinHandler> {
        let ca = x509::read_pair(&config.pki.join("ca.crt"), &config.pki.join("ca.key"))?;
        Ok(JoinHandler {
            ca: CertificateAuthority::from_pair(&ca)?,
            store,
            networking: config.networking.clone(),
        })
    }

    fn response(&self, body: &[u8]) -> Result<JoinResponse, ApiError> {
        let bad = |reason: String| ApiError::bad_request(format!("invalid join request: {reason}"));
        let request: JoinRequest = serde_json::from_slice(body).map_err(|error| bad(error.to_string()))?;
        check_name(&request.node_name)
            .map_err(|reason| bad(format!("nodeName {:?}: {reason}", request.node_name)))?;
        let subject = Subject {
            common_name: format!("{}{}", auth::NODE_USER_PREFIX, request.node_name),
            organization: Some(auth::NODES.to_owned()),
            // Masters verify the node by name. No IP SAN is issued, because the address could belong to
            // another host.
            dns_names: vec![request.node_name.clone()],
            ..Subject::default()
        };
        let now = time::OffsetDateTime::now_utc();
        let certificate = self
            .ca
            .sign_request(&request.certificate_request, &subject, now)
            .map_err(|error| bad(format!("{error:#}")))?;
        let cluster_dns = self.networking.service_address(DNS_ADDRESS_NUMBER);
        let urls = self.store.status().members.into_iter().map(|(member, _)| member.client_url);
        Ok(JoinResponse {
            certificate,
            ca: self.ca.cert.clone(),
            // A master that is still joining has no client URL.
            servers: urls.filter(|url| !url.is_empty()).collect(),
            cluster_dns: cluster_dns.map_err(|error| ApiError::internal(format!("{error:#}")))?.into(),
            cluster_domain: self.networking.cluster_domain.clone(),
            service_cidr: self.networking.service_cidr.clone(),
            pod_cidr: self.networking.pod_cidr.clone(),
        })
    }
}

/// Validates a node name. The name becomes a DNS SAN, so the API server's names are rejected.
fn check_name(node_name: &str) -> Result<(), String> {
    let errors = names::dns1123_subdomain(node_name);
    if !errors.is_empty() {
        return Err(errors.join(", "));
    }
    if is_api_server_name(node_name) {
        return Err("is reserved for the API server".to_owned());
    }
    Ok(())
}

impl ExtensionHandler for JoinHandler {
    fn handle(&self, body: &[u8]) -> Result<serde_json::Value, ApiError> {
        let response = self.response(body)?;
        serde_json::to_value(response).map_err(|error| ApiError::internal(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_server_names_are_rejected_as_node_names() {
        for name in ["worker-1", "kubernetes.example.com", "master-1"] {
            assert_eq!(check_name(name), Ok(()), "{name}");
        }
        for name in ["kubernetes", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
            assert!(check_name(name).is_err(), "{name}");
        }
        assert!(check_name("Not_A_Name").is_err());
    }
}
