//! The endpoint that renews an expired node certificate, and the authenticator that admits its clients. See
//! [`cluster::pki::node_renewal`] for the protocol.

use std::time::Duration;

use anyhow::Result;
use apimachinery::{ApiError, GroupResource};
use apiserver::ExtensionHandler;
use async_trait::async_trait;
use auth::{Authenticated, TokenAuthenticator, UserInfo};
use cluster::bootstrap::master_config::MasterConfig;
use cluster::pki::cluster_cas::api_bundle;
use cluster::pki::node_renewal::{Claim, GROUP, Response};
use cluster::pki::reloading::Reloading;
use cluster::pki::x509::{self, CertificateAuthority, Subject};
use component_base::BlockingQueue;
use jiff::Timestamp;
use registry::{codec, keys, store_errors};
use serde_json::Value;
use store::{Consistency, KeyRange, Range, StoreHandle};

use crate::join_endpoint::{check_name, internal, master_names};

/// The time to wait for a quorum. It is shorter than the worker's timeout, so that the worker sees the reason.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(4);

/// The handler of [`cluster::pki::node_renewal::PATH`].
pub(crate) struct NodeRenewal {
    config: MasterConfig,
    store: StoreHandle,
    bundle: Reloading<String>,
    files: BlockingQueue,
}

impl NodeRenewal {
    pub(crate) fn new(config: &MasterConfig, store: StoreHandle) -> Result<NodeRenewal> {
        let (bundle, files) = (api_bundle(&config.pki)?, cluster::pki::access_queue(&config.pki));
        Ok(NodeRenewal { config: config.clone(), store, bundle, files })
    }

    /// Returns the name of the node that may renew with `claim`, according to the local replica.
    fn admit(&self, claim: &Claim) -> Result<String> {
        let name = claim.verify(&self.bundle.current())?;
        let key = keys::object_key(&GroupResource::new("", "nodes"), "", &name);
        let found = self.store.range_local(&Range::now(KeyRange::key(key)))?;
        let node = found.kvs.first().map(|kv| codec::decode(&kv.value)).transpose()?;
        let admitted = claim
            .check_node(node.as_ref())
            .and_then(|()| check_name(&name, &master_names(&self.store, &self.config.tls_sans)));
        if let Err(reason) = &admitted {
            tracing::warn!(node = name, %reason, "refused to renew a node certificate");
        }
        admitted.map(|()| name)
    }
}

#[async_trait]
impl TokenAuthenticator for NodeRenewal {
    async fn authenticate(
        &self,
        token: &str,
        audiences: &[String],
        _: Timestamp,
    ) -> Result<Option<Authenticated>, auth::ExternalError> {
        let Some(claim) = Claim::from_token(token).filter(|_| audiences.is_empty()) else { return Ok(None) };
        let user = UserInfo::new(format!("xebec:renewing-node:{}", self.admit(&claim)?), [GROUP]);
        Ok(Some(Authenticated { user, audiences: Vec::new() }))
    }
}

#[async_trait]
impl ExtensionHandler for NodeRenewal {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let claim: Claim = serde_json::from_slice(body)
            .map_err(|error| ApiError::bad_request(format!("invalid request: {error}")))?;
        // A master that is cut off may not know that the Node was deleted.
        let barrier = self.store.barrier(Consistency::Linearizable, BARRIER_TIMEOUT).await;
        barrier.map_err(|error| store_errors::read_error(&error))?;
        let name = self.admit(&claim).map_err(|_| ApiError::unauthorized())?;
        let now = cluster::pki::now();
        let mut response = Response { certificate: None };
        if !x509::validity(&claim.certificate).map_err(internal)?.contains(&now.unix_timestamp()) {
            let pki = self.config.pki.clone();
            let ca = self.files.run(move || CertificateAuthority::load(&pki, "ca")).await;
            let ca = ca.map_err(ApiError::internal)?.map_err(internal)?;
            response.certificate =
                Some(ca.sign_request(&claim.request, &Subject::node(&name), now).map_err(internal)?);
            tracing::info!(node = name, "renewed a node certificate that was no longer valid");
        }
        serde_json::to_value(response).map_err(ApiError::internal)
    }
}
