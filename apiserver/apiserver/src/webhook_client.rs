//! The HTTPS client for webhooks and extension API servers. The upstream counterpart is `ClientManager` in
//! `k8s.io/apiserver/pkg/util/webhook`.
//!
//! A Service is resolved to one of its ready endpoints for each request, and reached through `egress`. A URL is
//! outside the cluster, and reached through `HTTPS_PROXY` if that applies. Only HTTP/1.1 is used,
//! which spreads concurrent requests over the endpoints. Redirects are not followed.

pub(crate) mod service_resolver;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HOST, USER_AGENT};
use http::{HeaderMap, Method, Request, Response, Uri};
use http_body_util::{BodyExt, Limited};
use parking_lot::Mutex;
use registry::Registry;
use serde_json::Value;
use transport::tls::{ClientTls, TlsError, Trust};
use transport::{Body, BoxError, Client, Connector, Route, Stream, describe};

pub use self::service_resolver::ServiceReference;
use crate::egress::Egress;

/// Number of TLS configurations whose connections are kept. The least recently used one is dropped first.
const POOLS_MAX: usize = 200;
/// Number of idle connections to one address, and the time for which they are kept.
const IDLE_CONNECTIONS_MAX: usize = 25;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Limit of a response body: a base64-encoded patch as large as the largest request body.
const RESPONSE_BYTES_MAX: usize = 5 * 1024 * 1024;
/// Number of bytes of an error response that are quoted.
const QUOTED_BYTES_MAX: usize = 2048;

/// Called with the size of each further piece of a response. The call fails if it returns false.
type Admit<'a> = &'a mut (dyn FnMut(usize) -> bool + Send);

/// The location of a webhook.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WebhookTarget {
    /// An `https` URL.
    Url(String),
    /// A Service, and the path and query to request from it.
    Service(ServiceReference, String),
}

/// How to reach and authenticate to a webhook.
#[derive(Clone, PartialEq, Eq)]
pub struct WebhookConfig {
    /// The location.
    pub target: WebhookTarget,
    /// Server verification and the client certificate.
    pub tls: ClientTls,
    /// Token for the `Authorization` header.
    pub bearer_token: Option<String>,
}

impl WebhookConfig {
    /// Creates a configuration without a token.
    pub fn new(target: WebhookTarget, tls: ClientTls) -> WebhookConfig {
        WebhookConfig { target, tls, bearer_token: None }
    }

    /// Reads a `WebhookClientConfig`: `url` or `service`, and `caBundle`. Invalid settings fail each call.
    pub fn from_client_config(config: &Value) -> WebhookConfig {
        let target = match config["url"].as_str() {
            Some(url) => WebhookTarget::Url(url.to_owned()),
            None => WebhookTarget::Service(
                ServiceReference::from_value(&config["service"]),
                config["service"]["path"].as_str().unwrap_or_default().to_owned(),
            ),
        };
        // Keeping an undecodable bundle prevents a fallback to the system's CAs.
        let encoded = config["caBundle"].as_str().unwrap_or_default();
        let ca_bundle = BASE64_STANDARD.decode(encoded).unwrap_or_else(|_| encoded.into());
        let trust = if ca_bundle.is_empty() {
            Trust::System
        } else {
            Trust::Ca(String::from_utf8_lossy(&ca_bundle).into_owned())
        };
        WebhookConfig::new(target, ClientTls { trust, identity: None })
    }

    /// Returns the URL as the webhook sees it.
    pub fn url(&self) -> String {
        match &self.target {
            WebhookTarget::Url(url) => url.clone(),
            WebhookTarget::Service(service, path) => {
                format!("https://{}:{}/{}", service.host(), service.port, path.trim_start_matches('/'))
            }
        }
    }
}

/// A failed call, in the words of Go's HTTP client where clients match on them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WebhookError(pub String);

/// The connections to the replicas of one server.
struct Pool {
    tls: ClientTls,
    server_name: String,
    /// A URL may have the host name of a Service, but takes another route.
    is_service: bool,
    connector: Connector,
    client: Client,
}

/// An HTTPS client with a bounded cache of connections. The default one reaches URLs only.
#[derive(Default)]
pub struct WebhookClient {
    registry: Option<Arc<Registry>>,
    egress: Egress,
    /// The most recently used last.
    pools: Mutex<VecDeque<Arc<Pool>>>,
}

impl WebhookClient {
    /// Creates a client that resolves Services from `registry`.
    pub(crate) fn new(registry: Arc<Registry>, egress: Egress) -> WebhookClient {
        WebhookClient { registry: Some(registry), egress, pools: Mutex::default() }
    }

    /// Posts a JSON document and returns the body of a successful response. As upstream, the webhook learns
    /// its deadline from the `timeout` parameter.
    pub async fn post_json(
        &self,
        config: &WebhookConfig,
        body: Vec<u8>,
        timeout: Duration,
        admit: Admit<'_>,
    ) -> Result<Bytes, WebhookError> {
        let url = config.url();
        let separator = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{separator}timeout={}s", timeout.as_secs().max(1));
        let request = Request::post(&url).header(CONTENT_TYPE, "application/json");
        let request = request.header(ACCEPT, "application/json, */*");
        let (parts, body) = self.send(config, &url, request, body, timeout, admit).await?.into_parts();
        if parts.status.is_success() {
            return Ok(body);
        }
        let quoted = String::from_utf8_lossy(&body[..body.len().min(QUOTED_BYTES_MAX)]);
        Err(WebhookError(match parts.status.as_u16() {
            404 => "the server could not find the requested resource".to_owned(),
            500 => format!(
                "an error on the server ({:?}) has prevented the request from succeeding",
                quoted.trim()
            ),
            code => format!("the server responded with the status code {code}: {:?}", quoted.trim()),
        }))
    }

    /// Sends a GET and returns the response, whatever its status.
    pub async fn get(
        &self,
        config: &WebhookConfig,
        headers: HeaderMap,
        timeout: Duration,
    ) -> Result<Response<Bytes>, WebhookError> {
        let url = config.url();
        let mut request = Request::builder().method(Method::GET).uri(&url);
        if let Some(all) = request.headers_mut() {
            *all = headers;
        }
        self.send(config, &url, request, Vec::new(), timeout, &mut |_| true).await
    }

    /// Opens a dedicated connection, for a request that streams or upgrades. The caller applies the timeout.
    pub(crate) async fn connect(&self, config: &WebhookConfig) -> Result<Stream, WebhookError> {
        let connect = async {
            let (destination, pool) = self.route(config, &config.url().parse()?).await?;
            Ok(pool.connector.connect(&format!("https://{destination}").parse()?).await?)
        };
        connect.await.map_err(|error: BoxError| WebhookError(describe(&*error)))
    }

    async fn send(
        &self,
        config: &WebhookConfig,
        url: &str,
        mut request: http::request::Builder,
        body: Vec<u8>,
        timeout: Duration,
        admit: Admit<'_>,
    ) -> Result<Response<Bytes>, WebhookError> {
        let verb = if request.method_ref() == Some(&Method::POST) { "Post" } else { "Get" };
        let exchange = async {
            let uri: Uri = url.parse()?;
            let (destination, pool) = self.route(config, &uri).await?;
            let path = uri.path_and_query().map_or("/", |path| path.as_str()).trim_start_matches('/');
            if let Some(token) = &config.bearer_token {
                request = request.header(AUTHORIZATION, format!("Bearer {token}").as_bytes());
            }
            let request = request
                .uri(format!("https://{destination}/{path}"))
                .header(HOST, uri.authority().map_or("", |authority| authority.as_str()))
                .header(USER_AGENT, "kube-apiserver-admission")
                .body(Body::full(body))?;
            let (parts, body) = pool.client.request(request).await?.into_parts();
            let (mut body, mut content) = (Body::new(Limited::new(body, RESPONSE_BYTES_MAX)), Vec::new());
            while let Some(frame) = body.frame().await {
                let data = frame?.into_data().unwrap_or_default();
                if !admit(data.len()) {
                    return Err("the response is too large for its request".into());
                }
                content.extend_from_slice(&data);
            }
            Ok::<_, BoxError>(Response::from_parts(parts, content.into()))
        };
        let reason = match tokio::time::timeout(timeout, Box::pin(exchange)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => describe(&*error),
            Err(_) => "context deadline exceeded".to_owned(),
        };
        Err(WebhookError(format!("{verb} {url:?}: {reason}")))
    }

    /// Returns the authority to dial for `uri`, and the means to dial it.
    async fn route(&self, config: &WebhookConfig, uri: &Uri) -> Result<(String, Arc<Pool>), BoxError> {
        let host = uri.host().filter(|_| uri.scheme_str() == Some("https")).ok_or("not an https URL")?;
        let destination = match (&config.target, &self.registry) {
            (WebhookTarget::Url(_), _) => format!("{host}:{}", uri.port_u16().unwrap_or(443)),
            (WebhookTarget::Service(service, _), Some(registry)) => {
                service.resolve(registry).await?.to_authority()
            }
            (WebhookTarget::Service(..), None) => return Err("this client cannot resolve Services".into()),
        };
        Ok((destination, self.pool(config, host)?))
    }

    fn pool(&self, config: &WebhookConfig, host: &str) -> Result<Arc<Pool>, TlsError> {
        let is_service = matches!(config.target, WebhookTarget::Service(..));
        let mut pools = self.pools.lock();
        let found = pools.iter().position(|pool| {
            pool.server_name == host && pool.is_service == is_service && pool.tls == config.tls
        });
        let pool = match found.and_then(|index| pools.remove(index)) {
            Some(pool) => pool,
            None => {
                let route = if is_service { self.egress.route() } else { Route::external() };
                let connector =
                    Connector::new(route).with_tls(config.tls.http1_config()?).with_server_name(host);
                let mut options = Client::options();
                options.pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(IDLE_CONNECTIONS_MAX);
                let client = Client::new(connector.clone(), &options);
                Arc::new(Pool {
                    tls: config.tls.clone(),
                    server_name: host.to_owned(),
                    is_service,
                    connector,
                    client,
                })
            }
        };
        if pools.len() >= POOLS_MAX {
            pools.pop_front();
        }
        pools.push_back(Arc::clone(&pool));
        Ok(pool)
    }
}
