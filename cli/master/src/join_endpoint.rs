//! The join endpoint: signs the certificate of a worker, or sends the cluster's keys to a master. See
//! [`cluster::bootstrap::worker_join`] and [`cluster::bootstrap::master_join`] for the protocols.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use apimachinery::{ApiError, GroupResource, StatusReason, names};
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use auth::UserInfo;
use cluster::bootstrap::master_config::MasterConfig;
use cluster::bootstrap::master_join::{MasterJoin, MasterJoinRequest, MasterJoinResponse};
use cluster::bootstrap::worker_join::JoinRequest;
use cluster::pki::node_credentials::JoinResponse;
use cluster::pki::x509::{self, CertificateAuthority, Subject};
use component_base::BlockingQueue;
use controllers::certificates::signers::check_node_name;
use registry::{DNS_ADDRESS_NUMBER, keys, store_errors};
use store::{Consistency, KeyRange, Range, StoreHandle};

use crate::master_tokens::{MasterTokens, NODE_TOKEN_USER};

/// The time to wait for a quorum. It is shorter than the worker's timeout, so that the worker sees the reason.
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// The join endpoint on a master. Requests have already been authenticated and authorized by the API server.
pub(crate) struct JoinHandler {
    store: StoreHandle,
    config: MasterConfig,
    master_tokens: Arc<MasterTokens>,
    files: BlockingQueue,
}

impl JoinHandler {
    /// Creates a handler that signs with the cluster CA and reads the list of masters from the store.
    pub(crate) fn new(
        config: &MasterConfig,
        store: StoreHandle,
        master_tokens: Arc<MasterTokens>,
    ) -> JoinHandler {
        let files = cluster::pki::access_queue(&config.pki);
        JoinHandler { store, config: config.clone(), master_tokens, files }
    }

    async fn response(&self, user: &UserInfo, body: &[u8]) -> Result<JoinResponse, ApiError> {
        let bad = |reason: String| ApiError::bad_request(format!("invalid join request: {reason}"));
        let request: JoinRequest = serde_json::from_slice(body).map_err(|error| bad(error.to_string()))?;
        // This read comes first because it also brings the list of masters up to date.
        let exists = self.node_exists(&request.node_name).await?;
        check_name(&request.node_name, &master_names(&self.store, &self.config.tls_sans))
            .map_err(|reason| bad(format!("nodeName {:?}: {reason}", request.node_name)))?;
        let now = cluster::pki::now();
        // The CA may have been rotated since the last request.
        let pki = self.config.pki.clone();
        let ca = self.files.run(move || CertificateAuthority::load(&pki, "ca")).await;
        let ca = ca.map_err(ApiError::internal)?.map_err(internal)?;
        let certificate = ca
            .sign_request(&request.certificate_request, &Subject::node(&request.node_name), now)
            .map_err(|error| bad(format!("{error:#}")))?;
        // An unusable token is reported first, so that nobody deletes a node in vain.
        let mut claim = None;
        if let Some(id) = user.name.strip_prefix(NODE_TOKEN_USER) {
            let key = x509::public_key(&certificate).map_err(internal)?;
            claim = Some(self.master_tokens.check_for_node(id, &request.node_name, &key).await?);
        }
        if exists {
            let name = &request.node_name;
            let message = format!(
                "node {name} already exists, and a join token cannot take over its identity; choose another name \
                 with --name NAME, or delete the node first if this host replaces it (kubectl delete node {name})"
            );
            return Err(ApiError::new(409, StatusReason::AlreadyExists, message));
        }
        // The token is used up last, so that a mistake in the request leaves it valid.
        if let Some((record, kv)) = claim {
            self.master_tokens.mark_used(record, &kv, &request.node_name).await?;
        }
        node_response(&self.config, &self.store, &ca, certificate).map_err(internal)
    }

    /// Describes the cluster to a joining master, and includes the keys if the request uses up its token.
    async fn master_response(&self, request: MasterJoinRequest) -> Result<MasterJoinResponse, ApiError> {
        self.master_tokens.verify(&request.credential).await?;
        let has_node = self.node_exists(&request.name).await?;
        let (shared, members) = (self.config.pki.clone(), self.store.status().members);
        let describe = move || MasterJoinResponse::read(&shared, &members, has_node);
        // Read first, so that a failure leaves the token unused.
        let mut response = self.files.run(describe).await.map_err(ApiError::internal)?.map_err(internal)?;
        if request.dry_run {
            response.files.clear();
        } else {
            let id = self.master_tokens.claim(&request.credential, &request.name).await?;
            tracing::info!(master = request.name, token = id, "sent the cluster's keys to a joining master");
        }
        Ok(response)
    }

    /// Returns whether the Node exists. The read is linearizable, so a master that is cut off signs nothing.
    async fn node_exists(&self, name: &str) -> Result<bool, ApiError> {
        let key = keys::object_key(&GroupResource::new("", "nodes"), "", name);
        let range = Range { count_only: true, ..Range::now(KeyRange::key(key)) };
        let read = self.store.range(&range, Consistency::Linearizable, READ_TIMEOUT).await;
        Ok(read.map_err(|error| store_errors::read_error(&error))?.count > 0)
    }
}

pub(crate) fn internal(error: anyhow::Error) -> ApiError {
    ApiError::internal(format!("{error:#}"))
}

/// Adds the cluster's settings to a node's certificate.
pub(crate) fn node_response(
    config: &MasterConfig,
    store: &StoreHandle,
    ca: &CertificateAuthority,
    certificate: String,
) -> Result<JoinResponse> {
    let urls = store.status().members.into_iter().map(|(member, _)| member.client_url);
    Ok(JoinResponse {
        certificate,
        ca: ca.cert.clone(),
        // A master that is still joining has no client URL.
        servers: urls.filter(|url| !url.is_empty()).collect(),
        cluster_dns: config.networking.service_address(DNS_ADDRESS_NUMBER)?.into(),
        cluster_domain: config.networking.cluster_domain.clone(),
        service_cidr: config.networking.service_cidr.clone(),
        pod_cidr: config.networking.pod_cidr.clone(),
        components: config.components.clone(),
    })
}

/// Returns `tls_sans`, the names of the current masters and the hosts in their client URLs.
pub(crate) fn master_names(store: &StoreHandle, tls_sans: &[String]) -> Vec<String> {
    let mut found = tls_sans.to_vec();
    for (member, _) in store.status().members {
        let url = member.client_url.parse::<http::Uri>().unwrap_or_default();
        found.extend(url.host().map(str::to_owned));
        found.push(member.name);
    }
    found
}

/// Validates a node name. The name becomes a DNS SAN, so those of the API server and the masters are rejected.
pub(crate) fn check_name(node_name: &str, masters: &[String]) -> Result<()> {
    let errors = names::dns1123_subdomain(node_name);
    ensure!(errors.is_empty(), "{}", errors.join(", "));
    check_node_name(node_name, masters)
        .map_err(|reason| anyhow!("{reason}; choose another name with --name NAME"))
}

#[async_trait]
impl ExtensionHandler for JoinHandler {
    async fn handle(&self, _body: &[u8]) -> Result<serde_json::Value, ApiError> {
        Err(ApiError::unauthorized())
    }

    async fn handle_for(&self, user: &UserInfo, body: &[u8]) -> Result<serde_json::Value, ApiError> {
        let response = match serde_json::from_slice(body) {
            Ok(MasterJoin { master }) => serde_json::to_value(self.master_response(master).await?),
            Err(_) => serde_json::to_value(self.response(user, body).await?),
        };
        response.map_err(|error| ApiError::internal(error.to_string()))
    }

    fn reveals_secrets(&self, body: &[u8]) -> bool {
        serde_json::from_slice(body).is_ok_and(|MasterJoin { master }| !master.dry_run)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_server_names_are_rejected_as_node_names() {
        let check_name = |name: &str| check_name(name, &["a".to_owned()]);
        assert!(check_name("a").is_err() && check_name("10.0.0.1").is_err());
        for name in ["worker-1", "kubernetes.example.com", "master-1"] {
            assert!(check_name(name).is_ok(), "{name}");
        }
        for name in ["kubernetes", "kubernetes.default.svc", "kubernetes.default.svc.cluster.local"] {
            assert!(check_name(name).is_err(), "{name}");
        }
        assert!(check_name("Not_A_Name").is_err());
    }
}
