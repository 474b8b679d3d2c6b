//! Errors of outbound requests.

/// Any error.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A failed connection or request. The message includes all causes, in the words of Go's `net/http` where users
/// search for them. It never includes a proxy's credentials.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(clippy::error_impl_error, reason = "the crate has one error type, used as `transport::Error`")]
pub enum Error {
    /// The URL has no host, or a scheme that the connector does not allow.
    #[error("invalid URL {url:?}: {reason}")]
    Url {
        /// The rejected URL.
        url: String,
        /// What it lacks.
        reason: &'static str,
    },
    /// No TCP connection was established.
    #[error("dial tcp {address}: {reason}")]
    Dial {
        /// `host:port`
        address: String,
        /// The failure of the lookup or of the connection.
        reason: String,
    },
    /// A setting does not name a usable proxy.
    #[error(
        "invalid {0}: expected a URL such as http://proxy.example:3128, with the scheme http, https or socks5"
    )]
    ProxySetting(&'static str),
    /// The proxy is unreachable, or did not connect to the server.
    #[error("proxyconnect tcp {proxy}: {reason} (if the server needs no proxy, add it to NO_PROXY)")]
    Proxy {
        /// The proxy's `host:port`.
        proxy: String,
        /// The failure of the connection, or the proxy's answer.
        reason: String,
    },
    /// The dialer of a [`Route::Tunnel`](crate::Route::Tunnel) failed.
    #[error("{0}")]
    Tunnel(String),
    /// The TLS handshake failed.
    #[error("tls: {0}")]
    Tls(String),
    /// The connection was not ready within the connector's timeout.
    #[error("connection timed out")]
    TimedOut,
    /// The exchange failed on an established connection. Unlike after the other errors, the server may have received
    /// the request.
    #[error("{0}")]
    Http(String),
}

/// Joins the messages of an error and its causes.
pub fn describe(error: &(dyn std::error::Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}
