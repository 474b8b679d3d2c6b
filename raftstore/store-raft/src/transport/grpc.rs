//! The production peer transport: gRPC over mutual TLS. The etcd counterpart is `rafthttp`.
//!
//! There is one HTTP/2 connection to each peer for each [`store_env::Lane`], so that a heartbeat never waits behind
//! entries.
//!
//! Both ends authenticate. Masters use a certificate from the peer CA whose only name is the [`peer_name`] of
//! their member ID; see [`PeerAuth`] for the alternatives. A call whose claimed sender differs from its
//! certificate is rejected, and the server must be the member that the caller meant to reach.
//!
//! A call that was never sent fails with `Unreachable`. After any other error, the peer may or may not have
//! acted on it.

mod admin;
mod client;
mod connection;
mod listener;
mod message;
mod tls;
mod traffic;

pub use self::admin::{AdminError, add_learner, fetch_cluster_info, has_quorum, remove_member};
pub use self::client::TonicNet;
pub use self::connection::ConnectError;
pub use self::listener::{ListenError, PeerListener};
pub use self::tls::{ANONYMOUS, PeerAuth, PeerTls, TlsError, peer_name};

#[cfg(test)]
mod tests;
