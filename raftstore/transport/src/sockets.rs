//! The TCP sockets of a process. Masters and workers open them only through this module, so that the cluster simulator
//! can provide its own (ADR 33). The counterparts in Go are `net.Listen` and `net.Dialer`.

use std::error::Error as _;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::net::TcpListener;
use tower::ServiceExt;

use crate::{Stream, describe};

static SOCKETS: OnceLock<&'static dyn Sockets> = OnceLock::new();

/// The provider of this module's functions.
pub trait Sockets: Sync {
    /// See [`listen`].
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<ListenSocket>>;
    /// See [`connect`].
    fn connect(&self, address: &str, options: ConnectOptions) -> BoxFuture<'static, io::Result<Stream>>;
}

/// The operations of a [`ListenSocket`].
pub trait Accept: Send + Sync {
    /// Returns the next connection and the address of its client.
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>>;
    /// Returns the bound address.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// A socket that accepts connections until it is dropped.
pub type ListenSocket = Box<dyn Accept>;

/// The options of an outbound socket.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectOptions {
    /// The source address, if the kernel is not to choose it.
    pub source: Option<IpAddr>,
    /// The time for which data may remain unacknowledged before the connection fails (RFC 5482).
    pub user_timeout: Option<Duration>,
}

/// Replaces the kernel as the provider of this process's sockets. Returns `false`, and changes nothing, if the process
/// has already opened a socket.
#[must_use]
pub fn install(sockets: &'static dyn Sockets) -> bool {
    SOCKETS.set(sockets).is_ok()
}

/// Binds `address` and listens on it.
pub fn listen(address: SocketAddr) -> BoxFuture<'static, io::Result<ListenSocket>> {
    SOCKETS.get_or_init(|| &Kernel).listen(address)
}

/// Connects to `host:port`. IPv6 and IPv4 addresses are raced (RFC 8305).
pub fn connect(address: &str, options: ConnectOptions) -> BoxFuture<'static, io::Result<Stream>> {
    SOCKETS.get_or_init(|| &Kernel).connect(address, options)
}

struct Kernel;

impl Sockets for Kernel {
    fn listen(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<ListenSocket>> {
        Box::pin(async move { Ok(TcpListener::bind(address).await?.into()) })
    }

    fn connect(&self, address: &str, options: ConnectOptions) -> BoxFuture<'static, io::Result<Stream>> {
        let url = Uri::builder().scheme("http").authority(address).path_and_query("/").build();
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_local_address(options.source);
        tcp.set_reuse_address(options.source.is_some());
        #[cfg(target_os = "linux")]
        tcp.set_tcp_user_timeout(options.user_timeout);
        Box::pin(async move {
            let error = match tcp.oneshot(url.map_err(io::Error::other)?).await {
                Ok(stream) => return Ok(Box::new(stream.into_inner()) as Stream),
                Err(error) => error,
            };
            let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
            Err(match cause.and_then(io::Error::raw_os_error) {
                Some(code) => io::Error::from_raw_os_error(code),
                None => io::Error::other(describe(&error)),
            })
        })
    }
}

impl Accept for TcpListener {
    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(Stream, SocketAddr)>> {
        let (stream, address) = ready!(TcpListener::poll_accept(self, context))?;
        // This fails only if the connection is broken, which its first read reports.
        let _ = stream.set_nodelay(true);
        Poll::Ready(Ok((Box::new(stream), address)))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        TcpListener::local_addr(self)
    }
}

impl From<TcpListener> for ListenSocket {
    fn from(socket: TcpListener) -> ListenSocket {
        Box::new(socket)
    }
}
