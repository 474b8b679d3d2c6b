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
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::ServerConfig;
use crate::error::KubeletError;
use crate::server::auth::{self, Caller};
use crate::server::routes;
use crate::server::state::Server;
use crate::server::unauthorized::Unauthorized;

/// Maximum number of concurrent connections of authorized clients. Further ones wait, and count as
/// [`Unauthorized`] until they are served.
const CONNECTIONS_MAX: usize = 512;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// A bound listener with a validated TLS configuration.
pub(crate) struct Listener {
    tcp: TcpListener,
    tls: TlsAcceptor,
    config: ServerConfig,
    handshake_timeout: Duration,
}

impl Listener {
    /// Returns the acceptor for the next connection, reloading the certificates if they were replaced.
    fn acceptor(&mut self) -> TlsAcceptor {
        // A closed channel means that the certificate is never renewed.
        let sources = [&mut self.config.certificate_pem, &mut self.config.client_ca_pem];
        if sources.iter().any(|source| source.has_changed().unwrap_or(false)) {
            sources.into_iter().for_each(|source| source.mark_unchanged());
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
    Ok(Listener {
        tcp,
        tls: TlsAcceptor::from(Arc::new(tls)),
        config: config.clone(),
        handshake_timeout: HANDSHAKE_TIMEOUT,
    })
}

fn tls(config: &ServerConfig) -> Result<rustls::ServerConfig, String> {
    let own = config.certificate_pem.borrow().clone();
    let chain = certificates(&own, "serving certificate")?;
    let key = PrivateKeyDer::from_pem_slice(own.as_bytes())
        .map_err(|error| format!("failed to parse the serving certificate's key: {error}"))?;
    let mut roots = RootCertStore::empty();
    for ca in certificates(&config.client_ca_pem.borrow(), "client CA bundle")? {
        roots.add(ca).map_err(|error| format!("invalid client CA: {error}"))?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone())
        .allow_unauthenticated()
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
pub(crate) async fn serve(listener: Listener, server: Arc<Server>) {
    let shared = server.clone();
    let handle = move |stream, caller| serve_http(stream, caller, shared.clone());
    accept(listener, &server.stop, &server.tasks, handle).await;
    server.tasks.close();
    server.tasks.wait().await;
}

/// Passes each connection to `handle` after its handshake, until `stop` is cancelled.
async fn accept<F: Future<Output = ()> + Send>(
    mut listener: Listener,
    stop: &CancellationToken,
    tasks: &TaskTracker,
    handle: impl Fn(TlsStream<TcpStream>, Caller) -> F + Clone + Send + Sync + 'static,
) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut unauthorized = Unauthorized::default();
    while let Some(accepted) = stop.run_until_cancelled(listener.tcp.accept()).await {
        let Ok((stream, peer)) = accepted else {
            // Most likely out of file descriptors; wait for other connections to close.
            tokio::time::sleep(Duration::from_millis(100)).await;
            continue;
        };
        let place = unauthorized.admit(peer.ip());
        let (tls, timeout) = (listener.acceptor(), listener.handshake_timeout);
        let (permits, handle) = (permits.clone(), handle.clone());
        tasks.spawn(stop.clone().run_until_cancelled_owned(async move {
            let occupied = place.clone().drop_guard();
            let Some(Some(stream)) = place.run_until_cancelled(handshake(tls, stream, timeout)).await else {
                return;
            };
            let caller = auth::caller(stream.get_ref().1.peer_certificates());
            if !caller.is_authorized() {
                place.run_until_cancelled(handle(stream, caller)).await;
            } else if let Some(Ok(_permit)) = place.run_until_cancelled(permits.acquire()).await {
                drop(occupied);
                handle(stream, caller).await;
            }
        }));
    }
}

async fn handshake(tls: TlsAcceptor, stream: TcpStream, timeout: Duration) -> Option<TlsStream<TcpStream>> {
    // Disable Nagle's algorithm to keep exec sessions responsive.
    let _ = stream.set_nodelay(true);
    let accepted = tokio::time::timeout(timeout, tls.accept(stream)).await.ok()?;
    accepted.inspect_err(|error| tracing::debug!(%error, "TLS handshake failed")).ok()
}

async fn serve_http(stream: TlsStream<TcpStream>, caller: Caller, server: Arc<Server>) {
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
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::sync::watch;

    use super::*;
    use crate::server::unauthorized::UNAUTHORIZED_MAX;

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
        let config =
            ServerConfig { port: 0, certificate_pem, client_ca_pem: watch::channel(old.cert.pem()).1 };
        let mut listener = listen(&config, Ipv4Addr::LOCALHOST).await?;
        assert!(serves(&mut listener, &old.cert.pem()).await?);
        renewed.send_replace("no certificate".to_owned());
        assert!(serves(&mut listener, &old.cert.pem()).await?, "an invalid certificate is ignored");
        renewed.send_replace(pem(&new));
        assert!(serves(&mut listener, &new.cert.pem()).await?);
        assert!(!serves(&mut listener, &old.cert.pem()).await?);
        Ok(())
    }

    #[tokio::test]
    async fn idle_connections_do_not_lock_out_the_api_server() -> Result<(), Box<dyn Error>> {
        let key = rcgen::KeyPair::generate()?;
        let mut params = rcgen::CertificateParams::new(["node".to_owned()])?;
        params.distinguished_name.push(rcgen::DnType::CommonName, "system:kube-apiserver");
        let certificate = params.self_signed(&key)?;
        let (_renewed, certificate_pem) = watch::channel([certificate.pem(), key.serialize_pem()].concat());
        let config =
            ServerConfig { port: 0, certificate_pem, client_ca_pem: watch::channel(certificate.pem()).1 };
        let mut listener = listen(&config, Ipv4Addr::LOCALHOST).await?;
        listener.handshake_timeout = Duration::from_secs(3600);
        let address = listener.tcp.local_addr()?;
        let mut roots = RootCertStore::empty();
        roots.add(certificate.der().clone())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let client = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_client_auth_cert(vec![certificate.der().clone()], key.serialize_der().try_into()?)?;
        let connector = tokio_rustls::TlsConnector::from(Arc::new(client));
        let connect = async || -> Result<_, Box<dyn Error>> {
            let stream = TcpStream::connect(address).await?;
            let mut stream = connector.connect(ServerName::try_from("node")?, stream).await?;
            stream.write_u8(1).await?;
            assert_eq!(stream.read_u8().await?, 1);
            Ok(stream)
        };
        let clients = async {
            let mut established = connect().await?;
            let mut idle = std::collections::VecDeque::new();
            for _ in 0..CONNECTIONS_MAX + 8 {
                idle.push_back(TcpStream::connect(address).await?);
                if idle.len() > UNAUTHORIZED_MAX
                    && let Some(mut oldest) = idle.pop_front()
                {
                    assert!(oldest.read_u8().await.is_err(), "the oldest idle connection is closed");
                }
            }
            connect().await?;
            established.write_u8(2).await?;
            assert_eq!(established.read_u8().await?, 2);
            Ok::<_, Box<dyn Error>>(())
        };
        let echo = |mut stream: TlsStream<TcpStream>, _| async move {
            while let Ok(byte) = stream.read_u8().await {
                let _ = stream.write_u8(byte).await;
            }
        };
        let (stop, tasks) = (CancellationToken::new(), TaskTracker::new());
        tokio::select! {
            () = accept(listener, &stop, &tasks, echo) => Err("the listener stopped".into()),
            done = tokio::time::timeout(Duration::from_secs(120), clients) => done?,
        }
    }
}
