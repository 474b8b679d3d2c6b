//! The front-proxy CA and client certificate, with which masters authenticate to extension API servers. The
//! upstream counterparts are kubeadm's `front-proxy-ca` and `front-proxy-client`.
//!
//! The CA is derived from the key of the API CA instead of being stored. All masters therefore have the same one.
//! Its key is Ed25519, whose signatures are deterministic.

use std::path::Path;

use anyhow::Result;
use apiserver::FrontProxy;
use cluster::pki::ca_rotation::Rotation;
use cluster::pki::x509::{self, CertKeyPair, CertificateAuthority, Subject};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, KeyUsagePurpose};
use sha2::{Digest, Sha256};
use time::OffsetDateTime;

const CLIENT_NAME: &str = "front-proxy-client";
/// The PKCS #8 encoding of an Ed25519 key, up to its 32-byte seed (RFC 8410).
const ED25519_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Issues a client certificate from the front-proxy CA of the PKI directory `pki`.
///
/// During a CA rotation, the old CA signs and the new one is published too, so that extension API servers know it
/// by the time that it is used.
pub(crate) fn issue(pki: &Path, now: OffsetDateTime) -> Result<FrontProxy> {
    let api_ca = x509::read_pair(&pki.join("ca.crt"), &pki.join("ca.key"))?;
    let ca = match Rotation::read(pki)?.as_ref().and_then(Rotation::api_cas) {
        Some([old, new]) => {
            let mut ca = derive(old)?;
            ca.cert += &derive(new)?.cert;
            ca
        }
        None => derive(&api_ca)?,
    };
    let subject = Subject { common_name: CLIENT_NAME.to_owned(), ..Subject::default() };
    let client = CertificateAuthority::from_pair(&ca)?.issue_lasting(&subject, now)?;
    Ok(FrontProxy {
        client_ca: api_ca.cert,
        ca: ca.cert,
        common_name: subject.common_name,
        certificate: client.cert,
        key: client.key,
    })
}

fn derive(api_ca: &CertKeyPair) -> Result<CertKeyPair> {
    let secret = x509::key_pair(&api_ca.key)?.serialize_der();
    let seed = Sha256::new().chain_update("xebec front-proxy CA").chain_update(secret).finalize();
    let key = KeyPair::try_from([ED25519_PREFIX, &seed[..]].concat())?;
    let validity = x509::validity(&api_ca.cert)?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "xebec-front-proxy-ca");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = OffsetDateTime::from_unix_timestamp(validity.start)?;
    params.not_after = OffsetDateTime::from_unix_timestamp(validity.end)?;
    Ok(CertKeyPair { cert: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_of_one_cluster_derive_the_same_ca() -> Result<()> {
        let (tmp, now) = (tempfile::tempdir()?, OffsetDateTime::now_utc());
        let derive = |cluster: &str, at| {
            let pki = tmp.path().join(cluster);
            CertificateAuthority::load_or_create(&pki, "ca", "xebec-ca", now)?;
            issue(&pki, at)
        };
        let first = derive("a", now)?;
        assert_eq!(first.ca, derive("a", now + time::Duration::days(1))?.ca);
        assert_ne!(first.ca, derive("b", now)?.ca);
        assert_ne!(first.ca, first.client_ca);
        Ok(())
    }
}
