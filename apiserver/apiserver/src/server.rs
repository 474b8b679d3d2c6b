//! API server configuration, startup and shutdown, and the in-process loopback client.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use admission::Admission;
use auth::{Authenticator, TokenSigner, UserInfo};
use axum::body::Body;
use bytes::Bytes;
use component_base::Health;
use futures::future::BoxFuture;
use http::{Request, Response};
use kinds::SharedCatalog;
use registry::{Environment, Registry, ServiceRanges};
use store_api::{Revision, StoreHandle};
use tokio::sync::watch;
use transport::sockets::{self, ListenSocket};

use crate::aggregator::{Aggregator, FrontProxy};
use crate::audit::{AbandonedRequests, AuditSink};
use crate::authorizer::ServerAuthorizer;
use crate::backends::Backends;
use crate::backends::catalog::CatalogBackend;
use crate::backends::metrics_api;
use crate::backends::pod_peers::{self, PodPeersBackend};
use crate::custom_resources::CustomResources;
use crate::dynamic_admission::DynamicAdmission;
use crate::egress::Egress;
use crate::extension::Extension;
use crate::filters::FilterChain;
use crate::filters::authentication::Peer;
use crate::flow_control::{FlowControl, Limits, LimitsError};
use crate::health::Readiness;
use crate::keyed_semaphore::KeyedSemaphore;
use crate::leader::Announcer;
use crate::listener::{Acceptor, TlsConfig};
use crate::lookup::RegistryLookup;
use crate::metrics::{Metrics, MetricsSource};
use crate::node_proxy::NodeDialer;
use crate::openapi_v2::OpenApiV2;
use crate::openapi_v3::OpenApiV3;
use crate::progress::Progress;
use crate::quorum::QuorumMonitor;
use crate::response::encoding_cache::EncodingCaches;
use crate::state::ServerState;
use crate::tasks::Tasks;
use crate::webhook_client::WebhookClient;
use crate::zpages::ZPages;
use crate::{jobs, resources};

/// Target port of the `kubernetes` Service if the server has no listeners.
const DEFAULT_PORT: u16 = 6443;

/// Configuration of an [`ApiServer`].
pub struct ApiServerConfig {
    /// Addresses to listen on. Port 0 picks a free port; see [`ApiServer::addresses`].
    pub listeners: Vec<SocketAddr>,
    /// Serving certificate and client CAs.
    pub tls: TlsConfig,
    /// Handle to the store member in this process.
    pub store: StoreHandle,
    /// Kinds to serve. Changes made through a clone of this handle take effect immediately.
    pub kinds: SharedCatalog,
    /// Source of time, UIDs and randomness.
    pub environment: Arc<dyn Environment>,
    /// Signer of ServiceAccount tokens. Its public keys also verify them.
    pub tokens: Arc<TokenSigner>,
    /// Authenticators for bearer tokens that the cluster did not issue, in order.
    pub token_authenticators: Vec<Arc<dyn auth::TokenAuthenticator>>,
    /// The authorizer chain, or `None` for only the built-in authorizers.
    pub authorizer_chain: Option<Arc<dyn auth::AuthorizerChain>>,
    /// Admission plugin chain.
    pub admission: Admission,
    /// Service CIDR and NodePort range.
    pub service_ranges: ServiceRanges,
    /// Whether a new cluster gets the `local-path` StorageClass.
    pub has_local_path: bool,
    /// Additional non-resource endpoints.
    pub extensions: Vec<Extension>,
    /// Kubelet client. If `None`, logs, exec and similar requests fail with 503.
    pub nodes: Option<Arc<dyn NodeDialer>>,
    /// Credentials for extension API servers. If `None`, they cannot authenticate proxied requests.
    pub front_proxy: Option<FrontProxy>,
    /// Audit log sink, or `None` to disable auditing.
    pub audit: Option<Arc<dyn AuditSink>>,
    /// The process's background jobs, which `/readyz` and `/metrics` report. The server adds its own.
    pub health: Health,
    /// Limits on the resources of requests. [`Limits::api_threads`] is for the caller, which owns the runtime.
    pub limits: Limits,
    /// Grace period for in-flight requests during [`ApiServer::shutdown`].
    pub drain: Duration,
}

/// An error that prevented the server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener could not be bound.
    #[error("failed to listen on {address}")]
    Bind {
        /// Address of the listener.
        address: SocketAddr,
        /// Underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The certificate, private key or a client CA is invalid.
    #[error("invalid TLS configuration for the API server")]
    Tls(#[source] rustls::Error),
    /// The server could not work under its limits.
    #[error(transparent)]
    Limits(#[from] LimitsError),
    /// An extension has a path that any URL wildcard would grant.
    #[error("the path of the extension {0} must start with {prefix}", prefix = auth::own_endpoints::PREFIX)]
    ExtensionPath(&'static str),
}

/// A running API server. Dropping it does not stop it: call [`ApiServer::shutdown`].
pub struct ApiServer {
    chain: Arc<FilterChain>,
    acceptor: Arc<Acceptor>,
    addresses: Vec<SocketAddr>,
    drain: Duration,
}

impl ApiServer {
    /// Binds the listeners and starts serving immediately. `/readyz` succeeds once the store has a quorum and
    /// the bootstrap objects exist.
    pub async fn start(config: ApiServerConfig) -> Result<ApiServer, StartError> {
        config.limits.validate()?;
        for extension in &config.extensions {
            if !extension.path.starts_with(auth::own_endpoints::PREFIX) {
                return Err(StartError::ExtensionPath(extension.path));
            }
        }
        let tls = config.tls.into_rustls().map_err(StartError::Tls)?;
        let verifier = config.tokens.verifier();
        let mut listeners = Vec::new();
        for address in config.listeners {
            let bound = sockets::listen(address).await;
            listeners.push(bound.map_err(|source| StartError::Bind { address, source })?);
        }
        let addresses: Vec<SocketAddr> =
            listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();

        let metrics = Arc::new(Metrics::new().with_store(config.store.clone()).with_health(&config.health));
        let registry =
            Registry::new(config.store.clone(), config.kinds, config.environment, config.service_ranges)
                .with_health(&config.health);
        let observer = Arc::clone(&metrics);
        registry.observe_commits(move |verb, duration| observer.observe_commit(verb, duration));
        let registry = Arc::new(registry);
        let lookup = Arc::new(RegistryLookup::new(Arc::clone(&registry)));
        let tasks = Tasks::new(&config.health);
        let egress = Egress::new(Arc::clone(&registry), config.nodes.clone());
        let webhook_client = Arc::new(WebhookClient::new(Arc::clone(&registry), egress.clone()));
        let server = Arc::new(ServerState {
            authenticator: Authenticator::new(verifier, lookup.clone())
                .with_external(config.token_authenticators),
            custom_resources: CustomResources::new(Arc::clone(&registry), Arc::clone(&webhook_client)),
            authorizer: Arc::new(ServerAuthorizer::new(config.authorizer_chain)),
            admission: config.admission,
            dynamic_admission: DynamicAdmission::new(),
            aggregator: Aggregator::new(
                Arc::clone(&registry),
                Arc::clone(&webhook_client),
                tasks.clone(),
                config.front_proxy,
            ),
            abandoned: AbandonedRequests::new(tasks.clone(), metrics.audit_errors.clone()),
            webhook_client,
            egress,
            tokens: config.tokens,
            lookup,
            flow_control: FlowControl::new(config.limits, Arc::clone(&metrics.flow_control)),
            metrics,
            openapi_v2: OpenApiV2::default(),
            openapi_v3: OpenApiV3::default(),
            zpages: ZPages::new(registry.now()),
            announcer: Announcer::new(&config.store),
            quorum: QuorumMonitor::default(),
            readiness: Readiness::new(config.store.clone(), config.health),
            nodes: config.nodes,
            node_activity: crate::node_activity::NodeActivity::default(),
            controller_backlog: Default::default(),
            audit: config.audit,
            tasks,
            encodings: Arc::new(EncodingCaches::new(config.limits.list_cache_bytes())),
            kubelet_dials: KeyedSemaphore::new(crate::node_proxy::DIALS_MAX),
            quota_locks: KeyedSemaphore::new(1),
            has_local_path: config.has_local_path,
            watch_floor: OnceLock::new(),
            service_port: addresses.first().map_or(DEFAULT_PORT, SocketAddr::port),
            store: config.store,
            registry,
        });
        jobs::start(&server);
        server.authorizer.built_in.first_list().await;
        let mut backends = Backends::new(CatalogBackend::new(resources::builtin()));
        metrics_api::register(&mut backends);
        backends.register(pod_peers::group_version(), PodPeersBackend);
        let chain = Arc::new(FilterChain::new(server, backends, config.extensions));
        let acceptor = Acceptor::new(Arc::clone(&chain), tls);
        for listener in listeners {
            acceptor.spawn_listener(listener);
        }
        Ok(ApiServer { chain, acceptor, addresses, drain: config.drain })
    }

    /// Also serves on `listener`, for a socket that needs options of its own.
    pub fn listen(&self, listener: ListenSocket) {
        self.acceptor.spawn_listener(listener);
    }

    /// Replaces the configured serving certificate with one that `resolver` selects for each connection.
    pub fn set_certificate_resolver(&self, resolver: Arc<dyn rustls::server::ResolvesServerCert>) {
        self.acceptor.set_certificate_resolver(resolver);
    }

    /// Replaces the client CAs and the front-proxy credentials. Requests on established connections are
    /// authenticated by the new CAs too.
    pub fn set_trust(
        &self,
        client_authorities: Vec<rustls::pki_types::CertificateDer<'static>>,
        front_proxy: FrontProxy,
    ) -> Result<(), rustls::Error> {
        self.acceptor.set_client_authorities(client_authorities)?;
        self.chain.server.aggregator.set_front_proxy(front_proxy);
        Ok(())
    }

    /// Returns the count of completed work, which can be read while the server's threads are stuck.
    pub fn progress(&self) -> Arc<Progress> {
        Arc::clone(&self.acceptor.progress)
    }

    /// Returns the bound addresses.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Sets the store's quota and the limits of its history. There are none until this is called.
    pub fn set_store_budget(&self, budget: registry::shares::Budget) {
        self.chain.server.registry.shares().set_budget(budget);
    }

    /// Returns a client for a component in this process. Its requests pass through the filter chain as
    /// `identity`. This is the only way to obtain an identity without a credential.
    pub fn in_process(&self, identity: UserInfo) -> InProcess {
        InProcess { chain: Arc::clone(&self.chain), peer: Arc::new(Peer::InProcess(identity)) }
    }

    /// Returns the channel through which the controllers' backlog reaches this master's status.
    pub fn controller_backlog(&self) -> tokio::sync::watch::Sender<Option<endpoints::pressure::Backlog>> {
        self.chain.server.controller_backlog.clone()
    }

    /// Appends the metrics of `source` to `/metrics`.
    pub fn add_metrics(&self, source: Arc<dyn MetricsSource>) {
        self.chain.server.metrics.add_source(source);
    }

    /// Sets the flags that `/flagz` reports, which must contain no credentials. Only the first call has an effect.
    pub fn publish_flags(&self, flags: BTreeMap<String, String>) {
        self.chain.server.zpages.flags.get_or_init(|| flags);
    }

    /// Ends each later watch with 410 Gone once `floor` exceeds the revision at which it started, so that its client
    /// lists again. In-process clients are exempt. Only the first call has an effect.
    pub fn set_watch_floor(&self, floor: watch::Receiver<Revision>) {
        self.chain.server.watch_floor.get_or_init(|| floor);
    }

    /// Stops accepting requests, ends all watches and waits up to the drain period for other requests to
    /// finish.
    pub async fn shutdown(&self) {
        self.chain.server.tasks.shut_down(self.drain).await;
    }
}

/// An in-process client of the API server: a tower service that needs no socket.
#[derive(Clone)]
pub struct InProcess {
    chain: Arc<FilterChain>,
    peer: Arc<Peer>,
}

impl<B> tower::Service<Request<B>> for InProcess
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<axum::BoxError>,
{
    type Response = Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<Body>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let (chain, peer) = (Arc::clone(&self.chain), Arc::clone(&self.peer));
        Box::pin(async move { Ok(chain.serve(&peer, request.map(Body::new)).await) })
    }
}
