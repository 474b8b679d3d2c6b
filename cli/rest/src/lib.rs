//! The API client of Xebec's own tools: the command line, the administrative commands, drills and scenarios. It
//! exchanges JSON values with one server. The upstream counterpart is client-go's `rest` package.
//!
//! [`Api`] has two kinds of methods:
//! - [`Api::send`], [`Api::exchange`] and [`Api::request`] send a request once, and return a response of any status.
//!   After an error, the request may or may not have taken effect. Recorded histories use only these.
//! - [`Api::get`], [`Api::write`], [`Api::list`], [`Api::stream`] and [`Api::watch`] behave like kubectl. They repeat
//!   a throttled request, and turn a rejection into a [`StatusError`].
//!
//! # Invariants
//! - A write is sent again only if the server has reported that it did not take effect.
//! - All connections come from [`transport`] and no thread is started, so the client runs in the simulator.
//! - Nothing here prints. A program that has a terminal supplies a [`Frontend`].

pub mod agreement;
mod api;
mod client_key;
mod documents;
mod response;
#[cfg(test)]
mod tests;

pub use self::api::{Api, ConnectionError, Direct, Frontend, JSON, MERGE_PATCH};
pub use self::client_key::{client_key_data, to_pem};
pub use self::documents::with_query;
pub use self::response::{Lines, Reply, StatusError, rejection, status};

/// The kubeconfig context and cluster of the masters' virtual IP or load balancer. It is not a valid name for a master.
pub const SHARED_CONTEXT: &str = "admin@xebec";
