//! The mutual TLS configuration for Raft peer traffic between members.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::Result;
use store::{MemberId, PeerTls};
use time::OffsetDateTime;

use crate::pki::cluster_cas::issue_peer_certificate;
use crate::pki::reloading::Reloading;

/// Returns a configuration that follows the files of the CA, the certificate and the key.
pub fn from_files(ca: &Path, certificate: &Path, key: &Path) -> Result<PeerTls> {
    let paths = [ca, certificate, key].map(Path::to_owned).into();
    Ok(dynamic(Reloading::load(paths, |pem| from_pem(&pem[0], &pem[1], &pem[2]))?))
}

/// Returns a configuration with a certificate for `id`, which is reissued whenever the peer CA in `pki` or one of
/// the files `renewed_with` changes.
pub fn issued(pki: &Path, id: MemberId, address: IpAddr, renewed_with: &[PathBuf]) -> Result<PeerTls> {
    let paths = [&[pki.join("peer-ca.crt"), pki.join("peer-ca.key")], renewed_with].concat();
    let pki = pki.to_owned();
    Ok(dynamic(Reloading::load(paths, move |pem| {
        let pair = issue_peer_certificate(&pki, id, address, OffsetDateTime::now_utc())?;
        from_pem(&pem[0], &pair.cert, &pair.key)
    })?))
}

fn from_pem(ca: &str, certificate: &str, key: &str) -> Result<PeerTls> {
    Ok(PeerTls::from_pem(ca.as_bytes(), certificate.as_bytes(), key.as_bytes())?)
}

fn dynamic(tls: Reloading<PeerTls>) -> PeerTls {
    PeerTls::dynamic(move || tls.current())
}
