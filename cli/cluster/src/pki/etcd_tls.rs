//! The TLS configuration of an etcd listener. The etcd counterpart is `TLSInfo` in `client/pkg/transport`.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme,
};
use store::etcd::TlsSource;
use time::OffsetDateTime;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};

use crate::pki::reloading::Reloading;
use crate::pki::x509::{self, CertificateAuthority, Subject};

/// A protocol version, named as in etcd's flags.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum TlsVersion {
    /// TLS 1.2.
    #[value(name = "TLS1.2")]
    Tls12,
    /// TLS 1.3.
    #[value(name = "TLS1.3")]
    Tls13,
}

/// What a listener offers, and whom it accepts. The default is every version and cipher suite, and any client.
#[derive(Clone, Debug, Default)]
pub struct EtcdTls {
    /// The lowest version.
    pub min_version: Option<TlsVersion>,
    /// The highest version.
    pub max_version: Option<TlsVersion>,
    /// The cipher suites of TLS 1.2, by Go's names; empty means all. As in Go, those of TLS 1.3 are always offered.
    pub cipher_suites: Vec<String>,
    /// The CA bundle that must have issued a client's certificate. Without it, the next two fields have no effect.
    pub client_ca: Option<PathBuf>,
    /// A revocation list in DER or PEM.
    pub client_crl: Option<PathBuf>,
    /// If not empty, a client's certificate must be valid for one of these host names or addresses.
    pub client_hostnames: Vec<String>,
}

impl EtcdTls {
    /// Returns a configuration that follows its files.
    pub fn with_files(self, certificate: &Path, key: &Path) -> Result<TlsSource> {
        self.load(vec![certificate.to_owned(), key.to_owned()], |pem| (pem[0].clone(), pem[1].clone()))
    }

    /// Returns a configuration with a new certificate for `subject`, which no client can verify.
    pub fn self_signed(self, subject: &Subject, now: OffsetDateTime) -> Result<TlsSource> {
        let ca = CertificateAuthority::from_pair(&x509::generate_ca("xebec-auto-tls", now)?)?;
        let pair = ca.issue_lasting(subject, now)?;
        self.load(Vec::new(), move |_| (pair.cert.clone().into_bytes(), pair.key.clone().into_bytes()))
    }

    /// Follows `paths`, from whose contents `identity` takes the certificate and the key, and the policy's own files.
    fn load(
        mut self,
        mut paths: Vec<PathBuf>,
        identity: impl Fn(&[Vec<u8>]) -> (Vec<u8>, Vec<u8>) + Send + Sync + 'static,
    ) -> Result<TlsSource> {
        let own = paths.len();
        if let Some(ca) = self.client_ca.take() {
            paths.push(ca);
            paths.extend(self.client_crl.take());
        }
        let config = Reloading::load_bytes(paths, move |files| {
            let (certificate, key) = identity(files);
            self.config(&certificate, &key, files.get(own), files.get(own + 1))
        })?;
        Ok(Arc::new(move || config.current()))
    }

    /// Returns the requested cipher suites that are never offered, because they lack forward secrecy or are no AEAD.
    pub fn obsolete_suites(&self) -> Vec<&str> {
        let is_obsolete =
            |name: &&str| name.starts_with("TLS_RSA_") || name.contains("_CBC_") || name.contains("_RC4_");
        self.cipher_suites.iter().map(String::as_str).filter(is_obsolete).collect()
    }

    fn config(
        &self,
        certificate: &[u8],
        key: &[u8],
        ca: Option<&Vec<u8>>,
        crl: Option<&Vec<u8>>,
    ) -> Result<Arc<ServerConfig>> {
        let allowed =
            self.min_version.unwrap_or(TlsVersion::Tls12)..=self.max_version.unwrap_or(TlsVersion::Tls13);
        ensure!(!allowed.is_empty(), "min version (TLS1.3) is greater than max version (TLS1.2)");
        let all = [(TlsVersion::Tls12, &TLS12), (TlsVersion::Tls13, &TLS13)].into_iter();
        let versions: Vec<_> =
            all.filter(|(name, _)| allowed.contains(name)).map(|(_, version)| version).collect();

        let mut provider = default_provider();
        let mut selected = Vec::new();
        for name in &self.cipher_suites {
            // rustls calls `TLS_AES_…` `TLS13_AES_…`, and Go also knows the ChaCha20 suites without their hash.
            let spellings = [name.clone(), name.replace("TLS_", "TLS13_"), format!("{name}_SHA256")];
            let mut suites = provider.cipher_suites.iter().map(|suite| suite.suite());
            match suites.find(|suite| spellings.contains(&format!("{suite:?}"))) {
                Some(suite) => selected.push(suite),
                None if self.obsolete_suites().contains(&name.as_str()) => {}
                None => bail!("unexpected TLS cipher suite {name:?}"),
            }
        }
        if !self.cipher_suites.is_empty() {
            provider
                .cipher_suites
                .retain(|suite| suite.tls13().is_some() || selected.contains(&suite.suite()));
        }

        let provider = Arc::new(provider);
        let builder =
            ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&versions)?;
        let builder = match ca {
            Some(ca) => {
                let mut roots = RootCertStore::empty();
                for root in CertificateDer::pem_slice_iter(ca) {
                    roots.add(root.context("invalid PEM in the client CA")?)?;
                }
                let issued = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
                let hostnames = self.client_hostnames.iter().map(|name| ServerName::try_from(name.clone()));
                builder.with_client_cert_verifier(Arc::new(Verifier {
                    issued: issued.context("invalid client CA")?,
                    revoked: crl.map(|crl| revoked_serials(crl)).transpose()?.unwrap_or_default(),
                    hostnames: hostnames.collect::<Result<_, _>>().context("invalid allowed host name")?,
                }))
            }
            None => builder.with_no_client_auth(),
        };
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificate).collect();
        let key = PrivateKeyDer::from_pem_slice(key).context("invalid PEM in the server key")?;
        let mut config =
            builder.with_single_cert(chain.context("invalid PEM in the server certificate")?, key)?;
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Arc::new(config))
    }
}

/// Returns the serial numbers in a revocation list. As in etcd, the file is trusted as it is, whoever signed it.
fn revoked_serials(file: &[u8]) -> Result<Vec<Vec<u8>>> {
    let mut lists: Vec<CertificateRevocationListDer<'_>> =
        CertificateRevocationListDer::pem_slice_iter(file).collect::<Result<_, _>>().unwrap_or_default();
    if lists.is_empty() {
        lists.push(file.into());
    }
    let mut serials = Vec::new();
    for list in &lists {
        let (_, list) =
            CertificateRevocationList::from_der(list).context("invalid certificate revocation list")?;
        serials.extend(list.iter_revoked_certificates().map(|revoked| revoked.serial().to_bytes_be()));
    }
    Ok(serials)
}

/// Accepts the certificates of a CA, except those that are revoked or for another host.
#[derive(Debug)]
struct Verifier {
    issued: Arc<dyn ClientCertVerifier>,
    revoked: Vec<Vec<u8>>,
    hostnames: Vec<ServerName<'static>>,
}

impl ClientCertVerifier for Verifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.issued.verify_client_cert(leaf, intermediates, now)?;
        if !self.revoked.is_empty() {
            for certificate in intermediates.iter().chain([leaf]) {
                let (_, parsed) =
                    X509Certificate::from_der(certificate).map_err(|_| CertificateError::BadEncoding)?;
                if self.revoked.contains(&parsed.serial.to_bytes_be()) {
                    return Err(CertificateError::Revoked.into());
                }
            }
        }
        let leaf = ParsedCertificate::try_from(leaf)?;
        if !self.hostnames.is_empty()
            && self.hostnames.iter().all(|name| verify_server_name(&leaf, name).is_err())
        {
            return Err(CertificateError::NotValidForName.into());
        }
        Ok(verified)
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.issued.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.issued.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.issued.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.issued.supported_verify_schemes()
    }
}
