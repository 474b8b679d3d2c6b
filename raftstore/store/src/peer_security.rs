//! The ways in which members authenticate each other.

use std::sync::Arc;

use store_api::MemberId;
use store_raft::transport::grpc::{ANONYMOUS, PeerAuth, PeerTls};

use crate::error::{BoxError, Error};

#[derive(Clone)]
pub(crate) enum PeerSecurity {
    /// Mutual TLS with any certificate of the peer CA, as in etcd.
    Tls(PeerTls),
    /// Mutual TLS with certificates that name the member ID.
    PerMemberTls(Arc<dyn Fn(MemberId) -> Result<PeerTls, BoxError> + Send + Sync>),
    /// No encryption and no authentication.
    Plaintext,
}

impl PeerSecurity {
    /// Returns the credentials of the member `id`.
    pub(crate) fn member_auth(&self, id: MemberId) -> Result<PeerAuth, Error> {
        Ok(match self {
            PeerSecurity::Tls(tls) => PeerAuth::Ca(tls.clone()),
            PeerSecurity::PerMemberTls(load) => PeerAuth::Member(load(id).map_err(Error::Certificate)?),
            PeerSecurity::Plaintext => PeerAuth::Plain,
        })
    }

    /// Returns the credentials for calls made before any member ID is known. A peer whose ID is not known
    /// either is verified by host name.
    pub(crate) fn anonymous_auth(&self) -> Result<PeerAuth, Error> {
        self.member_auth(ANONYMOUS)
    }
}
