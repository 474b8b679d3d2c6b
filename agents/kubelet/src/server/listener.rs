//! The HTTPS listener: TLS with client certificate verification, serving certificate reload and connection
//! limits.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use rustls::RootCertStore;
use rustls::server::WebPkiClientVerifier;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use crate::config::ServerConfig;
use crate::error::KubeletError;
use crate::server::state::Server;
use crate::server::{auth, routes};

/// Maximum number of concurrent connections. Further connections wait in the accept queue.
const CONNECTIONS_MAX: usize = 512;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A bound listener with a validated TLS configuration.
pub(crate) struct Listener {
    tcp: TcpListener,
    tls: TlsAcceptor,
    config: ServerConfig,
}

impl Listener {
    /// Returns the acceptor for the next connection, reloading the serving certificate if it was renewed.
    fn acceptor(&mut self) -> TlsAcceptor {
        // A closed channel means that the certificate is never renewed.
        if self.config.certificate_pem.has_changed().unwrap_or(false) {
            self.config.certificate_pem.mark_unchanged();
            match tls(&self.config) {
                Ok(renewed) => self.tls = TlsAcceptor::from(Arc::new(renewed)),
                Err(error) => tracing::error!(error, "failed to load renewed serving certificate"),
            }
        }
        self.tls.clone()
    }
}

/// Binds the listener, so that port and certificate errors surface at startup.
pub(crate) async fn listen(
    config: &ServerConfig,
    address: std::net::Ipv4Addr,
) -> Result<Listener, KubeletError> {
    let tls = tls(config).map_err(KubeletError::Server)?;
    let address = SocketAddr::from((address, config.port));
    let tcp = TcpListener::bind(address)
        .await
        .map_err(|error| KubeletError::Server(format!("failed to listen on {address}: {error}")))?;
    Ok(Listener { tcp, tls: TlsAcceptor::from(Arc::new(tls)), config: config.clone() })
}

fn tls(config: &ServerConfig) -> Result<rustls::ServerConfig, String> {
    let own = config.certificate_pem.borrow().clone();
    let chain = certificates(&own, "serving certificate")?;
    let key = PrivateKeyDer::from_pem_slice(own.as_bytes())
        .map_err(|error| format!("failed to parse the serving certificate's key: {error}"))?;
    let mut roots = RootCertStore::empty();
    for ca in certificates(&config.client_ca_pem, "client CA bundle")? {
        roots.add(ca).map_err(|error| format!("invalid client CA: {error}"))?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .build()
        .map_err(|error| format!("invalid client CA: {error}"))?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .map_err(|error| format!("invalid serving certificate: {error}"))?;
    // Protocol upgrades require HTTP/1.1.
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(tls)
}

fn certificates(pem: &str, what: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    match chain {
        Ok(chain) if !chain.is_empty() => Ok(chain),
        Ok(_) => Err(format!("the {what} is empty")),
        Err(error) => Err(format!("failed to parse the {what}: {error}")),
    }
}

/// Serves requests until `server.stop` is cancelled, then closes all connections.
pub(crate) async fn serve(mut listener: Listener, server: Arc<Server>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        // The semaphore is never closed.
        let Ok(permit) = permits.clone().acquire_owned().await else { break };
        let accepted = tokio::select! {
            () = server.stop.cancelled() => break,
            accepted = listener.tcp.accept() => accepted,
        };
        let Ok((stream, _)) = accepted else {
            // Most likely out of file descriptors; wait for other connections to close.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let tls = listener.acceptor();
        let server = server.clone();
        let tasks = server.tasks.clone();
        tasks.spawn(async move {
            let stop = server.stop.clone();
            stop.run_until_cancelled(connection(tls, stream, server)).await;
            drop(permit);
        });
    }
    server.tasks.close();
    server.tasks.wait().await;
}

async fn connection(tls: TlsAcceptor, stream: tokio::net::TcpStream, server: Arc<Server>) {
    // Disable Nagle's algorithm to keep exec sessions responsive.
    let _ = stream.set_nodelay(true);
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, tls.accept(stream)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => {
            tracing::debug!(%error, "TLS handshake failed");
            return;
        }
        Err(_) => return,
    };
    let caller = auth::caller(stream.get_ref().1.peer_certificates());
    let service = service_fn(move |request| {
        let server = server.clone();
        let caller = caller.clone();
        async move { Ok::<_, Infallible>(routes::handle(&server, &caller, request).await) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = served.await {
        tracing::debug!(%error, "connection closed with error");
    }
}

#[cfg(test)]
mod tests {
    use std::error::Error;
    use std::net::Ipv4Addr;

    use rustls_pki_types::ServerName;
    use tokio::sync::watch;

    use super::*;

    /// Returns whether the next connection is served with the `expected` certificate.
    async fn serves(listener: &mut Listener, expected: &str) -> Result<bool, Box<dyn Error>> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(expected.as_bytes())?)?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let (ours, theirs) = tokio::io::duplex(16 * 1024);
        let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
        let connecting = connector.connect(ServerName::try_from("node")?, theirs);
        let acceptor = listener.acceptor();
        // The server side fails for lack of a client certificate, which does not matter here.
        let (_, connected) = tokio::join!(acceptor.accept(ours), connecting);
        Ok(connected.is_ok())
    }

    #[tokio::test]
    async fn new_connections_get_the_renewed_certificate() -> Result<(), Box<dyn Error>> {
        let [old, new] = [(); 2].map(|()| rcgen::generate_simple_self_signed(["node".to_owned()]));
        let (old, new) = (old?, new?);
        let pem = |made: &rcgen::CertifiedKey<rcgen::KeyPair>| {
            [made.cert.pem(), made.signing_key.serialize_pem()].concat()
        };
        let (renewed, certificate_pem) = watch::channel(pem(&old));
        let config = ServerConfig { port: 0, certificate_pem, client_ca_pem: old.cert.pem() };
        let mut listener = listen(&config, Ipv4Addr::LOCALHOST).await?;
        assert!(serves(&mut listener, &old.cert.pem()).await?);
        renewed.send_replace("no certificate".to_owned());
        assert!(serves(&mut listener, &old.cert.pem()).await?, "an invalid certificate is ignored");
        renewed.send_replace(pem(&new));
        assert!(serves(&mut listener, &new.cert.pem()).await?);
        assert!(!serves(&mut listener, &old.cert.pem()).await?);
        Ok(())
    }
}
