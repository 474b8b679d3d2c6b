//! Configuration in, a running server out.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use admission::Admission;
use auth::{Authenticator, TokenSigner, UserInfo};
use axum::body::Body;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use kinds::Catalog;
use registry::{Environment, Registry, ServiceRanges};
use store_api::StoreHandle;
use tokio::net::TcpListener;

use crate::audit::AuditSink;
use crate::authorization::Authorization;
use crate::chain::{Chain, Peer};
use crate::health::Readiness;
use crate::lookup::RegistryLookup;
use crate::metrics::Metrics;
use crate::node_proxy::NodeDialer;
use crate::serve::{Serving, Tasks, TlsConfig};
use crate::turns::Turns;
use crate::usage::Summaries;

/// What the Service `kubernetes` sends to when the server listens nowhere.
const DEFAULT_PORT: u16 = 6443;

/// Everything a server is made of.
pub struct ApiServerConfig {
    /// Where it listens; port 0 takes a free one, see [`ApiServer::addresses`].
    pub listeners: Vec<SocketAddr>,
    /// Its certificate and the client authorities.
    pub tls: TlsConfig,
    /// The store of this process.
    pub store: StoreHandle,
    /// The kinds that are served.
    pub kinds: &'static Catalog,
    /// Clock, uids and randomness.
    pub environment: Arc<dyn Environment>,
    /// Signs and thereby defines ServiceAccount tokens.
    pub tokens: Arc<TokenSigner>,
    /// What happens between authorization and the store.
    pub admission: Admission,
    /// The addresses and ports that Services get.
    pub service_ranges: ServiceRanges,
    /// Further paths, answered by whoever wires the server.
    pub extensions: Vec<Extension>,
    /// The way to the kubelets; `None` answers 503 to logs, exec and the like.
    pub nodes: Option<Arc<dyn NodeDialer>>,
    /// Where it is told who changed what; `None` tells nobody.
    pub audit: Option<Arc<dyn AuditSink>>,
    /// How long running requests may go on after [`ApiServer::shutdown`].
    pub drain: Duration,
}

/// A path of its own behind the same rooms as every other: authenticated, and authorized by path.
pub struct Extension {
    /// The whole path; only POST is answered.
    pub path: &'static str,
    /// What answers it.
    pub handler: Arc<dyn ExtensionHandler>,
}

/// Answers the requests of an [`Extension`].
pub trait ExtensionHandler: Send + Sync + 'static {
    /// From the body of a request to the JSON of its answer. Must not wait for anything.
    fn handle(&self, body: &[u8]) -> Result<serde_json::Value, apimachinery::ApiError>;
}

/// Why a server did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address cannot be listened on.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address.
        address: SocketAddr,
        /// Why.
        #[source]
        source: std::io::Error,
    },
    /// The certificate, key or client authority is of no use.
    #[error("the TLS configuration of the API server is not usable")]
    Tls(#[source] rustls::Error),
    /// The key of ServiceAccount tokens is of no use.
    #[error("the ServiceAccount key of the API server is not usable")]
    Tokens(#[source] auth::KeyError),
}

/// What all rooms share.
pub(crate) struct Server {
    pub(crate) registry: Arc<Registry>,
    pub(crate) store: StoreHandle,
    pub(crate) kinds: &'static Catalog,
    pub(crate) authenticator: Authenticator,
    pub(crate) authorization: Authorization,
    pub(crate) admission: Admission,
    pub(crate) tokens: Arc<TokenSigner>,
    pub(crate) lookup: Arc<RegistryLookup>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) readiness: Readiness,
    pub(crate) nodes: Option<Arc<dyn NodeDialer>>,
    pub(crate) audit: Option<Arc<dyn AuditSink>>,
    /// Those who charge the quotas of a namespace, one at a time.
    pub(crate) quota_turns: Turns,
    /// What the nodes said last of what they use.
    pub(crate) usage: Summaries,
    /// The port that the Service `kubernetes` sends to.
    pub(crate) service_port: u16,
}

/// A running API server. Dropping it does not stop it: call [`ApiServer::shutdown`].
pub struct ApiServer {
    chain: Arc<Chain>,
    addresses: Vec<SocketAddr>,
    drain: Duration,
}

impl ApiServer {
    /// Binds the listeners and starts to serve. Answers come at once; `/readyz` says when the store
    /// has a quorum and the bootstrap objects are there.
    pub async fn start(config: ApiServerConfig) -> Result<ApiServer, StartError> {
        let tls = config.tls.into_rustls().map_err(StartError::Tls)?;
        let verifier = config.tokens.verifier().map_err(StartError::Tokens)?;
        let mut listeners = Vec::new();
        for address in config.listeners {
            let bound = TcpListener::bind(address).await;
            listeners.push(bound.map_err(|source| StartError::Bind { address, source })?);
        }
        let addresses: Vec<SocketAddr> =
            listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();

        let registry = Arc::new(Registry::new(
            config.store.clone(),
            config.kinds,
            config.environment,
            config.service_ranges,
        ));
        let lookup = Arc::new(RegistryLookup::new(Arc::clone(&registry)));
        let tasks = Tasks::new();
        let server = Arc::new(Server {
            authenticator: Authenticator::new(verifier, lookup.clone()),
            authorization: Authorization::new(),
            admission: config.admission,
            tokens: config.tokens,
            lookup,
            metrics: Arc::default(),
            readiness: Readiness::new(config.store.clone()),
            nodes: config.nodes,
            audit: config.audit,
            usage: Summaries::default(),
            quota_turns: Turns::default(),
            service_port: addresses.first().map_or(DEFAULT_PORT, SocketAddr::port),
            store: config.store,
            kinds: config.kinds,
            registry,
        });
        server.authorization.load(&server.registry);
        tasks.spawn(crate::authorization::follow(Arc::clone(&server), tasks.stop.clone()));
        tasks.spawn(crate::health::bootstrap(Arc::clone(&server), tasks.stop.clone()));

        let chain = Arc::new(Chain::new(server, tasks, config.extensions));
        let serving = Serving::new(Arc::clone(&chain), tls);
        for listener in listeners {
            serving.spawn_listener(listener);
        }
        Ok(ApiServer { chain, addresses, drain: config.drain })
    }

    /// Where it listens.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// A way in for a component of this process: the same rooms, no socket. `identity` is who the
    /// component is; this is the only place that turns a name into an identity without a credential.
    pub fn in_process(&self, identity: UserInfo) -> InProcess {
        InProcess { chain: Arc::clone(&self.chain), peer: Arc::new(Peer::InProcess(identity)) }
    }

    /// Takes no more requests, ends the watches, lets the rest finish for the configured time.
    pub async fn shutdown(&self) {
        self.chain.tasks.shut_down(self.drain).await;
    }
}

/// The API without a socket, for one component.
#[derive(Clone)]
pub struct InProcess {
    chain: Arc<Chain>,
    peer: Arc<Peer>,
}

impl<B> tower::Service<Request<B>> for InProcess
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (chain, peer) = (Arc::clone(&self.chain), Arc::clone(&self.peer));
        Box::pin(async move { Ok(chain.serve(&peer, request.map(Body::new)).await) })
    }
}
