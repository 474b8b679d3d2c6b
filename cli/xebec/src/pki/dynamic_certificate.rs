//! Certificates that are reloaded when their files change. The upstream counterpart is
//! `k8s.io/apiserver/pkg/server/dynamiccertificates`.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustls::client::{ResolvesClientCert, verify_server_name};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::{ServerConfig, SignatureScheme};

use crate::pki::x509::{self, CertKeyPair};

/// The minimum time between two reads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// A certificate and key in files, which handshakes reread.
pub(crate) struct DynamicCertificate {
    certificate: PathBuf,
    key: PathBuf,
    state: Mutex<State>,
}

struct State {
    read_at: Instant,
    /// The last contents of the files, which may be invalid.
    files: CertKeyPair,
    current: Arc<CertifiedKey>,
}

fn parse(pair: &CertKeyPair) -> Result<Arc<CertifiedKey>> {
    let chain = CertificateDer::pem_slice_iter(pair.cert.as_bytes()).collect::<Result<_, _>>()?;
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes())?;
    Ok(Arc::new(CertifiedKey::from_der(chain, key, &rustls::crypto::aws_lc_rs::default_provider())?))
}

impl DynamicCertificate {
    /// Loads the files, which must be valid now.
    pub(crate) fn load(certificate: &Path, key: &Path) -> Result<Arc<DynamicCertificate>> {
        let files = x509::read_pair(certificate, key)?;
        let current = parse(&files).with_context(|| {
            format!("{} is not a valid certificate for {}", certificate.display(), key.display())
        })?;
        let state = Mutex::new(State { read_at: Instant::now(), files, current });
        Ok(Arc::new(DynamicCertificate { certificate: certificate.to_owned(), key: key.to_owned(), state }))
    }

    /// Returns `config` with this certificate in place of its own.
    pub(crate) fn serve_with(self: Arc<Self>, mut config: Arc<ServerConfig>) -> Arc<ServerConfig> {
        Arc::make_mut(&mut config).cert_resolver = self;
        config
    }

    /// Returns the latest valid pair. The files are replaced one after the other, so they may not match briefly.
    fn current(&self, now: Instant) -> Arc<CertifiedKey> {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if now.saturating_duration_since(state.read_at) >= RELOAD_INTERVAL {
            state.read_at = now;
            let changed =
                x509::read_pair(&self.certificate, &self.key).ok().filter(|files| *files != state.files);
            if let Some(files) = changed {
                let path = self.certificate.display();
                match parse(&files) {
                    Ok(renewed) => {
                        tracing::info!(%path, "reloaded certificate");
                        state.current = renewed;
                    }
                    Err(error) => {
                        tracing::warn!(%path, %error, "invalid certificate or key; keeping the previous one")
                    }
                }
                state.files = files;
            }
        }
        state.current.clone()
    }
}

impl std::fmt::Debug for DynamicCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("DynamicCertificate").field(&self.certificate).finish()
    }
}

impl ResolvesServerCert for DynamicCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current(Instant::now()))
    }
}

impl ResolvesClientCert for DynamicCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.current(Instant::now()))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// The API server's certificates: the cluster's own, and the operator's for clients that request their names.
#[derive(Debug)]
pub(crate) struct ServingCertificates {
    own: Arc<DynamicCertificate>,
    named: Vec<Arc<DynamicCertificate>>,
}

impl ServingCertificates {
    /// Loads the certificate in a master's directory, and the `CERT,KEY` pairs of `--tls-sni-cert-key`.
    pub(crate) fn load(dir: &Path, named: &[String]) -> Result<Arc<ServingCertificates>> {
        let own = DynamicCertificate::load(&dir.join("apiserver.crt"), &dir.join("apiserver.key"))?;
        let named = named.iter().map(|pair| {
            let (certificate, key) = pair.split_once(',').context("expected CERT,KEY")?;
            DynamicCertificate::load(Path::new(certificate), Path::new(key))
        });
        let named = named.collect::<Result<_>>().context("invalid --tls-sni-cert-key")?;
        Ok(Arc::new(ServingCertificates { own, named }))
    }

    fn select(&self, name: Option<&str>, now: Instant) -> Arc<CertifiedKey> {
        let name = name.and_then(|name| ServerName::try_from(name).ok());
        let has_name = |candidate: &Arc<CertifiedKey>| {
            let leaf = candidate.end_entity_cert().and_then(ParsedCertificate::try_from).ok();
            leaf.zip(name.as_ref()).is_some_and(|(leaf, name)| verify_server_name(&leaf, name).is_ok())
        };
        self.named
            .iter()
            .map(|named| named.current(now))
            .find(has_name)
            .unwrap_or_else(|| self.own.current(now))
    }
}

impl ResolvesServerCert for ServingCertificates {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.select(hello.server_name(), Instant::now()))
    }
}

#[cfg(test)]
mod tests {
    use time::OffsetDateTime;

    use super::*;
    use crate::files;
    use crate::pki::x509::{CertificateAuthority, LEAF_LIFETIME, Subject};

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
        let mut now = Instant::now();
        let mut check = |name, expected: &CertKeyPair| {
            now += RELOAD_INTERVAL;
            assert_eq!(
                certificates.select(name, now).cert,
                parse(expected).expect("a valid pair").cert,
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
