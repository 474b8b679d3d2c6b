//! The connections of every component: one [`listener`] and HTTP [`server`], and one outbound [`connector`] and HTTP
//! [`client`]. The upstream counterpart is etcd's `client/pkg/transport`.
//!
//! # Invariants
//! - Clients that have not authenticated cannot lock out those that have.
//! - Every outbound connection states its [`Route`], and only [`Route::External`] can lead through a proxy.
//! - Streams, bodies, handlers and futures are boxed at this crate's boundary, so that the generic code of hyper, h2
//!   and rustls is compiled here once. A public `async fn` would be compiled again in each crate that awaits it.

mod body;
pub mod client;
pub mod connector;
mod error;
pub mod listener;
pub mod proxy;
pub mod server;
pub mod sockets;
#[cfg(test)]
mod tests;
pub mod tls;

use tokio::io::{AsyncRead, AsyncWrite};

pub use self::body::Body;
pub use self::client::Client;
pub use self::connector::{Connector, Route};
pub use self::error::{BoxError, Error, describe};

/// A duplex byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// An open connection, with or without TLS.
pub type Stream = Box<dyn Io>;
