//! An HTTPS server in the test process that plays webhooks, extension API servers and identity providers.

use std::sync::Arc;

use anyhow::Result;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::request::Parts;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use rustls::pki_types::PrivateKeyDer;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

/// A running server, which stops on drop.
pub(crate) struct Backend {
    pub(crate) port: u16,
    /// The self-signed certificate in PEM.
    pub(crate) certificate: String,
    _runtime: Runtime,
}

impl Backend {
    /// Listens on `ip` with a certificate for `name`. `respond` maps a request and its JSON body to a response.
    pub(crate) fn start(
        ip: &str,
        name: &str,
        respond: impl Fn(&Parts, &Value) -> Value + Clone + Send + Sync + 'static,
    ) -> Result<Backend> {
        let serving = rcgen::generate_simple_self_signed([name.to_owned()])?;
        let key = PrivateKeyDer::Pkcs8(serving.signing_key.serialize_der().into());
        let config =
            rustls::ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
                .with_safe_default_protocol_versions()?
                .with_no_client_auth()
                .with_single_cert(vec![serving.cert.der().clone()], key)?;
        let (acceptor, runtime) = (TlsAcceptor::from(Arc::new(config)), Runtime::new()?);
        let listener = runtime.block_on(TcpListener::bind((ip, 0)))?;
        let port = listener.local_addr()?.port();
        runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (acceptor, respond) = (acceptor.clone(), respond.clone());
                tokio::spawn(async move {
                    let service = hyper::service::service_fn(|request: Request<Incoming>| async {
                        let (parts, body) = request.into_parts();
                        let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();
                        let response = respond(&parts, &serde_json::from_slice(&body).unwrap_or_default());
                        Ok::<_, !>(Response::new(Full::<Bytes>::from(response.to_string())))
                    });
                    let stream = TokioIo::new(acceptor.accept(stream).await.ok()?);
                    http1::Builder::new().serve_connection(stream, service).await.ok()
                });
            }
        });
        Ok(Backend { port, certificate: serving.cert.pem(), _runtime: runtime })
    }

    pub(crate) fn ca_bundle(&self) -> String {
        BASE64_STANDARD.encode(&self.certificate)
    }
}
