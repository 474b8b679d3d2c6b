//! Outbound connections: TCP, a proxy or a tunnel, and TLS. The upstream counterpart is the dialing half of Go's
//! `http.Transport`.

use std::io;
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper::rt::ReadBufCursor;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::proxy::matcher::Intercept;
use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tower::ServiceExt;

use crate::Stream;
use crate::error::{Error, describe};
use crate::proxy::Proxies;
use crate::sockets::{self, ConnectOptions};
use crate::tls::{self, ClientTls, Trust};

const SOCKS_PORT: u16 = 1080;

/// Opens a stream to the authority of a URL.
pub type Dialer = Arc<dyn Fn(&Uri) -> BoxFuture<'static, io::Result<Stream>> + Send + Sync>;

/// How a server is reached. There is no default, so that each caller decides whether a proxy may see its traffic.
#[derive(Clone)]
pub enum Route {
    /// Directly, whatever the environment says: a member, a master, a kubelet or a pod.
    Cluster,
    /// Through the proxy that applies, if any: a server outside the cluster, or a cluster as its users see it.
    External(Arc<Proxies>),
    /// Through a stream that the caller provides, and never through a proxy.
    Tunnel(Dialer),
}

impl Route {
    /// Returns the external route that the process's `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY` describe.
    pub fn external() -> Route {
        static PROXIES: LazyLock<Arc<Proxies>> =
            LazyLock::new(|| Arc::new(Proxies::from_variables(&|name| std::env::var(name).ok())));
        Route::External(Arc::clone(&PROXIES))
    }

    pub(crate) fn proxy(&self, url: &Uri) -> Result<Option<Intercept>, Error> {
        match self {
            Route::External(proxies) => proxies.select(url),
            Route::Cluster | Route::Tunnel(_) => Ok(None),
        }
    }
}

/// Opens connections to `http` and `https` URLs.
#[derive(Clone)]
pub struct Connector {
    pub(crate) route: Route,
    tls: Option<Arc<ClientConfig>>,
    server_name: Option<String>,
    timeout: Option<Duration>,
    user_timeout: Option<Duration>,
}

impl Connector {
    /// Creates a connector that has no timeout, and verifies `https` servers with the system's CAs.
    pub fn new(route: Route) -> Connector {
        Connector { route, tls: None, server_name: None, timeout: None, user_timeout: None }
    }

    /// Uses `config` for TLS, and rejects `http` URLs, so that a mistyped scheme cannot expose a credential.
    pub fn with_tls(self, config: Arc<ClientConfig>) -> Connector {
        Connector { tls: Some(config), ..self }
    }

    /// Requires `name` in the server's certificate, in place of the URL's host.
    pub fn with_server_name(self, name: &str) -> Connector {
        Connector { server_name: Some(name.to_owned()), ..self }
    }

    /// Limits the time from the name lookup to the end of the TLS handshake.
    pub fn with_timeout(self, timeout: Duration) -> Connector {
        Connector { timeout: Some(timeout), ..self }
    }

    /// Closes a direct connection whose data the peer's kernel has not acknowledged for `timeout` (RFC 5482). Unlike
    /// a ping, that costs nothing and does not take a busy server for a dead one.
    pub fn with_user_timeout(self, timeout: Duration) -> Connector {
        Connector { user_timeout: Some(timeout), ..self }
    }

    /// Opens a connection to the server of `url`. For an `http` URL with an HTTP proxy, the stream ends at the proxy.
    pub fn connect(&self, url: &Uri) -> BoxFuture<'static, Result<Stream, Error>> {
        let opening = self.open(url.clone());
        Box::pin(async move { Ok(opening.await?.stream.into_inner()) })
    }

    fn open(&self, url: Uri) -> BoxFuture<'static, Result<Conn, Error>> {
        let this = self.clone();
        Box::pin(async move {
            let Some(timeout) = this.timeout else { return this.establish(&url).await };
            tokio::time::timeout(timeout, this.establish(&url)).await.map_err(|_| Error::TimedOut)?
        })
    }

    async fn establish(&self, url: &Uri) -> Result<Conn, Error> {
        let invalid = |reason| Error::Url { url: url.to_string(), reason };
        let (is_https, default_port) = match (url.scheme_str(), &self.tls) {
            (Some("https"), _) => (true, 443),
            (Some("http"), None) => (false, 80),
            _ => return Err(invalid("the scheme must be https")),
        };
        let host = url.host().ok_or_else(|| invalid("it has no host"))?;
        let address = format!("{host}:{}", url.port_u16().unwrap_or(default_port));
        let stream = match (&self.route, self.route.proxy(url)?) {
            (Route::Tunnel(dialer), _) => {
                dialer(url).await.map_err(|error| Error::Tunnel(describe(&error)))?
            }
            (_, None) => dial_with(&address, self.user_timeout).await?,
            (_, Some(proxy)) if is_https || is_socks(&proxy) => tunnel(&proxy, &address).await?,
            // Proxies commonly allow `CONNECT` only to port 443, and expect to forward plaintext requests themselves.
            (_, Some(proxy)) => return Ok(Conn { stream: dial_proxy(&proxy).await?.stream, is_proxy: true }),
        };
        if !is_https {
            return Ok(Conn::new(stream));
        }
        let name = self.server_name.as_deref().unwrap_or(host).trim_matches(['[', ']']);
        let name =
            ServerName::try_from(name.to_owned()).map_err(|error| Error::Tls(format!("{error} {name:?}")))?;
        let config = match &self.tls {
            Some(config) => Arc::clone(config),
            None => {
                let system = ClientTls { trust: Trust::System, identity: None };
                system.http1_config().map_err(|error| Error::Tls(describe(&error)))?
            }
        };
        let secured = tls::handshake(config, name, stream).await;
        secured.map(Conn::new).map_err(|error| Error::Tls(describe(&error)))
    }
}

/// Opens a TCP connection to `host:port`, never through a proxy. IPv6 and IPv4 addresses are raced (RFC 8305).
pub fn dial(address: &str) -> BoxFuture<'static, Result<Stream, Error>> {
    dial_with(address, None)
}

fn dial_with(address: &str, user_timeout: Option<Duration>) -> BoxFuture<'static, Result<Stream, Error>> {
    let address = address.to_owned();
    Box::pin(async move {
        let error = match sockets::connect(&address, ConnectOptions { source: None, user_timeout }).await {
            Ok(stream) => return Ok(stream),
            Err(error) => error,
        };
        let reason = match error.kind() {
            io::ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
            io::ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
            io::ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
            _ => error.to_string(),
        };
        Err(Error::Dial { address, reason })
    })
}

fn is_socks(proxy: &Intercept) -> bool {
    matches!(proxy.uri().scheme_str(), Some("socks5" | "socks5h"))
}

fn proxy_error(proxy: &Intercept, error: &(dyn std::error::Error + 'static)) -> Error {
    let proxy = proxy.uri().authority().map(ToString::to_string).unwrap_or_default();
    Error::Proxy { proxy, reason: describe(error) }
}

async fn dial_proxy(proxy: &Intercept) -> Result<Conn, Error> {
    let url = proxy.uri();
    let dialed = if is_socks(proxy) {
        let address = format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(SOCKS_PORT));
        dial(&address).await.map(Conn::new)
    } else {
        Connector::new(Route::Cluster).open(url.clone()).await
    };
    dialed.map_err(|error| proxy_error(proxy, &error))
}

/// Asks `proxy` for a stream to `address`. The proxy resolves the name.
async fn tunnel(proxy: &Intercept, address: &str) -> Result<Stream, Error> {
    let target: Uri = address.parse().map_err(|error| proxy_error(proxy, &error))?;
    let mut dialed = Some(dial_proxy(proxy).await?);
    let once = tower::service_fn(move |_: Uri| {
        std::future::ready(dialed.take().ok_or_else(|| io::Error::other("dialed twice")))
    });
    let tunneled = if is_socks(proxy) {
        let mut socks = SocksV5::new(proxy.uri().clone(), once);
        if let Some((user, password)) = proxy.raw_auth() {
            socks = socks.with_auth(user.to_owned(), password.to_owned());
        }
        socks.oneshot(target).await.map_err(|error| proxy_error(proxy, &error))?
    } else {
        let mut connect = Tunnel::new(proxy.uri().clone(), once);
        if let Some(credentials) = proxy.basic_auth() {
            connect = connect.with_auth(credentials.clone());
        }
        connect.oneshot(target).await.map_err(|error| proxy_error(proxy, &error))?
    };
    Ok(tunneled.stream.into_inner())
}

/// A connector as hyper's connection pool calls it.
#[derive(Clone)]
pub(crate) struct PoolConnector(pub(crate) Connector);

impl tower::Service<Uri> for PoolConnector {
    type Response = Conn;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Conn, Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, url: Uri) -> Self::Future {
        self.0.open(url)
    }
}

/// A stream as hyper's client uses it.
pub(crate) struct Conn {
    stream: TokioIo<Stream>,
    /// Whether the other end is a proxy, which needs the whole URL in the request line.
    is_proxy: bool,
}

impl Conn {
    pub(crate) fn new(stream: Stream) -> Conn {
        Conn { stream: TokioIo::new(stream), is_proxy: false }
    }
}

impl Connection for Conn {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxy)
    }
}

impl hyper::rt::Read for Conn {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl hyper::rt::Write for Conn {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
