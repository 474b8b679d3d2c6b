//! Server certificates that are reloaded when their files change. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/dynamiccertificates`.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use rustls::client::verify_server_name;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use crate::pki::reloading::Reloading;
use crate::pki::x509;

type DynamicCertificate = Reloading<Arc<CertifiedKey>>;

fn parse(certificate: &str, key: &str) -> Result<Arc<CertifiedKey>> {
    let (chain, key) = (x509::certificates(certificate)?, PrivateKeyDer::from_pem_slice(key.as_bytes())?);
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &rustls::crypto::aws_lc_rs::default_provider())?))
}

fn load(certificate: &Path, key: &Path) -> Result<DynamicCertificate> {
    Reloading::load(vec![certificate.to_owned(), key.to_owned()], |pem| parse(&pem[0], &pem[1])).with_context(
        || format!("{} is not a valid certificate for {}", certificate.display(), key.display()),
    )
}

/// The API server's certificates: the cluster's own, and the operator's for clients that request their names.
#[derive(Debug)]
pub struct ServingCertificates {
    own: DynamicCertificate,
    named: Vec<DynamicCertificate>,
}

impl ServingCertificates {
    /// Loads the certificate in a master's directory, and the `CERT,KEY` pairs of `--tls-sni-cert-key`.
    pub fn load(dir: &Path, named: &[String]) -> Result<Arc<ServingCertificates>> {
        let own = load(&dir.join("apiserver.crt"), &dir.join("apiserver.key"))?;
        let named = named.iter().map(|pair| {
            let (certificate, key) = pair.split_once(',').context("expected CERT,KEY")?;
            load(Path::new(certificate), Path::new(key))
        });
        let named = named.collect::<Result<_>>().context("invalid --tls-sni-cert-key")?;
        Ok(Arc::new(ServingCertificates { own, named }))
    }

    fn select(&self, name: Option<&str>) -> Arc<CertifiedKey> {
        let name = name.and_then(|name| ServerName::try_from(name).ok());
        let has_name = |candidate: &Arc<CertifiedKey>| {
            let leaf = candidate.end_entity_cert().and_then(ParsedCertificate::try_from).ok();
            leaf.zip(name.as_ref()).is_some_and(|(leaf, name)| verify_server_name(&leaf, name).is_ok())
        };
        self.named.iter().map(Reloading::current).find(has_name).unwrap_or_else(|| self.own.current())
    }
}

impl ResolvesServerCert for ServingCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.select(hello.server_name()))
    }
}

#[cfg(test)]
mod tests {
    use time::OffsetDateTime;

    use super::*;
    use crate::files;
    use crate::pki::reloading::reload_all;
    use crate::pki::x509::{CertKeyPair, CertificateAuthority, LEAF_LIFETIME, Subject};

    #[test]
    fn certificate_is_selected_by_name_and_reloaded_once_both_files_match() -> Result<()> {
        let (tmp, issued) = (tempfile::tempdir()?, OffsetDateTime::now_utc());
        let dir = tmp.path();
        let ca = CertificateAuthority::load_or_create(dir, "ca", "test", issued)?;
        let issue = |name: &str| {
            ca.issue(
                &Subject { dns_names: vec![name.to_owned()], ..Subject::default() },
                LEAF_LIFETIME,
                issued,
            )
        };
        let (own, public, renewed) = (issue("kubernetes")?, issue("*.example.com")?, issue("kubernetes")?);
        x509::write_pair(dir, "apiserver", &own)?;
        x509::write_pair(dir, "public", &public)?;
        let certificates =
            ServingCertificates::load(dir, &[format!("{0}/public.crt,{0}/public.key", dir.display())])?;
        let check = |name, expected: &CertKeyPair| {
            // This fails while the files do not match.
            let _ = reload_all();
            assert_eq!(
                certificates.select(name).cert,
                parse(&expected.cert, &expected.key).expect("a valid pair").cert,
                "{name:?}"
            );
        };
        check(Some("api.example.com"), &public);
        check(Some("kubernetes"), &own);
        files::write(&dir.join("apiserver.key"), renewed.key.as_bytes())?;
        check(None, &own);
        files::write(&dir.join("apiserver.crt"), renewed.cert.as_bytes())?;
        check(None, &renewed);
        Ok(())
    }
}
