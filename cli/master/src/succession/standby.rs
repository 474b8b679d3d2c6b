//! What listens on the API server's port while a master must not serve. It exchanges announcements with other masters,
//! and answers everything else with 503 and the reason.

use std::sync::Arc;

use anyhow::{Context, Result};
use apimachinery::ApiError;
use cluster::bootstrap::master_config::listen_error_context;
use cluster::files;
use cluster::pki::x509;
use cluster::succession::PATH;
use cluster::succession::client::{GROUP, MESSAGE_BYTES_MAX};
use futures::future::{BoxFuture, join_all};
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Limited};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use transport::Body;
use transport::listener::{self, Connection, ConnectionLimits, Connections, Listener, Shutdown, TlsSource};
use transport::server::{Executor, HttpServer, Incoming};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use super::Lineage;

/// Every worker keeps polling on a connection of its own. A new connection displaces one of those, but not a master's.
const CONNECTIONS_MAX: usize = 1024;

/// Bound sockets that are ready to respond.
pub(super) struct Standby {
    listeners: Vec<BoxFuture<'static, ()>>,
    stop: CancellationToken,
}

impl Standby {
    /// Responds until `work` completes. The sockets are closed when this returns.
    pub(super) async fn during<T>(self, work: impl Future<Output = T>) -> T {
        let work = async {
            let outcome = work.await;
            self.stop.cancel();
            outcome
        };
        tokio::join!(work, join_all(self.listeners)).0
    }
}

/// Binds the API server's addresses. `reason` is the message for clients.
pub(super) async fn listen(lineage: &Arc<Lineage>, reason: watch::Receiver<String>) -> Result<Standby> {
    let tls = Arc::new(tls_config(lineage)?);
    let tls: TlsSource = Arc::new(move || tls.clone());
    let listener = Listener::new(Some(tls), Connections::new(ConnectionLimits::new(CONNECTIONS_MAX)));
    let (stop, mut listeners) = (CancellationToken::new(), Vec::new());
    for address in &lineage.config.api_addresses {
        let (socket, _) =
            listener::bind(*address).await.with_context(|| listen_error_context(&lineage.config))?;
        let (lineage, reason) = (lineage.clone(), reason.clone());
        let serve = move |connection: Connection| {
            let is_master = connection.certificates.first().is_some_and(is_in_group);
            if is_master {
                connection.slot.keep();
            }
            let (lineage, reason) = (lineage.clone(), reason.clone());
            HttpServer::new(Executor::Runtime).serve(connection.stream, move |request| {
                let reason = reason.borrow().clone();
                Box::pin(respond(lineage.clone(), is_master, reason, request))
            })
        };
        listeners.push(listener.clone().serve(socket, Shutdown::immediate(&stop), serve));
    }
    Ok(Standby { listeners, stop })
}

fn tls_config(lineage: &Lineage) -> Result<ServerConfig> {
    let config = &lineage.config;
    let serving = x509::read_pair(&config.dir.join("apiserver.crt"), &config.dir.join("apiserver.key"))?;
    let mut roots = RootCertStore::empty();
    for ca in x509::issuing_cas(x509::certificates(&files::read_to_string(&config.pki.join("ca.crt"))?)?) {
        roots.add(ca)?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let mut tls = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients.allow_unauthenticated().build()?)
        .with_single_cert(
            x509::certificates(&serving.cert)?,
            PrivateKeyDer::from_pem_slice(serving.key.as_bytes())?,
        )?;
    tls.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(tls)
}

fn is_in_group(certificate: &CertificateDer<'_>) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(certificate) else { return false };
    certificate.subject().iter_organization().any(|group| group.as_str().is_ok_and(|group| group == GROUP))
}

async fn respond(
    lineage: Arc<Lineage>,
    is_master: bool,
    reason: String,
    request: Request<Incoming>,
) -> Response<Body> {
    let (head, body) = request.into_parts();
    let outcome = match (head.uri.path(), head.method) {
        (PATH, Method::GET) if is_master => lineage.response(),
        (PATH, Method::POST) if is_master => match Limited::new(body, MESSAGE_BYTES_MAX).collect().await {
            Ok(body) => lineage.exchange(&body.to_bytes()).await,
            Err(error) => Err(ApiError::bad_request(error.to_string())),
        },
        ("/readyz", _) => {
            let checks = format!("[-]succession failed: {reason}\nreadyz check failed\n");
            return response(StatusCode::SERVICE_UNAVAILABLE, "text/plain; charset=utf-8", checks);
        }
        _ => Err(ApiError::service_unavailable(reason)),
    };
    match outcome {
        Ok(value) => response(StatusCode::OK, "application/json", value.to_string()),
        Err(error) => {
            let status = StatusCode::from_u16(error.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            response(status, "application/json", error.to_status_value().to_string())
        }
    }
}

fn response(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::full(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
