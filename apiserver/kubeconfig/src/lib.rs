//! HTTP clients that are configured by kubeconfig files: those of the command line, and those of the authentication and
//! authorization webhooks. The upstream counterpart is `k8s.io/client-go/tools/clientcmd`.
//!
//! `kube` parses the file, runs credential plugins and sets the headers. The connections are [`transport`]'s.

use std::sync::Arc;

use http::{HeaderName, HeaderValue, Request};
pub use kube::client::Body;
use kube::client::ConfigExt;
pub use kube::config::{Kubeconfig, KubeconfigError};
pub use kube::{Client, Config, Error};
use tower::{BoxError, ServiceBuilder};
use transport::proxy::Proxies;
use transport::{Connector, Route};

/// Returns the settings of the current context. `proxy_url` is set only if the file has a `proxy-url`.
pub fn current_context(file: Kubeconfig) -> Result<Config, KubeconfigError> {
    let context = file.contexts.iter().find(|named| Some(&named.name) == file.current_context.as_ref());
    let name = context.and_then(|named| named.context.as_ref()).map(|context| &context.cluster);
    let cluster = file.clusters.iter().find(|named| Some(&named.name) == name);
    let proxy_url = cluster.and_then(|named| named.cluster.as_ref()?.proxy_url.as_ref());
    let has_proxy_url = proxy_url.is_some_and(|url| !url.is_empty());
    let mut config = Config::try_from(file)?;
    if !has_proxy_url {
        // `kube` has put `HTTPS_PROXY` there, without regard to `NO_PROXY`.
        config.proxy_url = None;
    }
    Ok(config)
}

/// Creates a client that connects through the kubeconfig's `proxy-url`, or else by `route`. It never repeats a request
/// that was sent. This needs a tokio runtime, and blocks while a credential plugin runs.
pub fn client(config: &Config, route: Route) -> Result<Client, Box<Error>> {
    let mut connector = Connector::new(match &config.proxy_url {
        Some(url) => Route::External(Arc::new(Proxies::from_proxy_url(&url.to_string()))),
        None => route,
    });
    let credentials = config.auth_layer()?;
    if config.cluster_url.scheme_str() == Some("https") {
        connector = connector.with_tls(Arc::new(config.rustls_client_config()?));
    }
    if let Some(name) = &config.tls_server_name {
        connector = connector.with_server_name(name);
    }
    if let Some(timeout) = config.connect_timeout {
        connector = connector.with_timeout(timeout);
    }
    let http = transport::Client::new(connector, &transport::Client::options());
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(credentials)
        .layer(with_impersonation_headers(config)?.extra_headers_layer()?)
        .map_err(BoxError::from)
        .service_fn(move |request: Request<Body>| http.request(request.map(transport::Body::new)));
    Ok(Client::new(service, &config.default_namespace))
}

/// Turns the user and the groups to impersonate into plain headers, because `kube` rejects names that are not ASCII.
fn with_impersonation_headers(config: &Config) -> Result<Config, Box<Error>> {
    let mut config = config.clone();
    let user = config.auth_info.impersonate.take().map(|user| ("impersonate-user", user));
    let groups = config.auth_info.impersonate_groups.take().unwrap_or_default();
    for (header, name) in user.into_iter().chain(groups.into_iter().map(|group| ("impersonate-group", group)))
    {
        let name =
            HeaderValue::from_bytes(name.as_bytes()).map_err(|error| Error::HttpError(error.into()))?;
        config.headers.push((HeaderName::from_static(header), name));
    }
    Ok(config)
}
