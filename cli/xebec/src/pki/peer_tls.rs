//! The mutual TLS configuration for Raft peer traffic between masters.

use std::net::IpAddr;
use std::path::Path;

use anyhow::Result;
use store::{MemberId, PeerTls};
use time::OffsetDateTime;

use crate::files;
use crate::pki::cluster_cas::issue_peer_certificate;
use crate::pki::x509::CertKeyPair;

/// Issues a peer certificate for `id` from the peer CA in `pki` and returns its TLS configuration.
pub(crate) fn peer_tls(pki: &Path, id: MemberId, address: IpAddr) -> Result<PeerTls> {
    tls_config(pki, &issue_peer_certificate(pki, id, address, OffsetDateTime::now_utc())?)
}

/// Returns the TLS configuration for an existing peer certificate, trusting the peer CA in `pki`.
pub(crate) fn tls_config(pki: &Path, pair: &CertKeyPair) -> Result<PeerTls> {
    let ca = files::read_to_string(&pki.join("peer-ca.crt"))?;
    Ok(PeerTls::from_pem(ca.as_bytes(), pair.cert.as_bytes(), pair.key.as_bytes())?)
}
