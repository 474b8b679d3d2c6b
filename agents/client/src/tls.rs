//! TLS client configuration for connections to a master.

use std::io;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use sha2::{Digest, Sha256};

/// The trust anchor and client identity for a connection.
#[derive(Clone, Debug)]
pub struct ClientTls {
    /// The CA that a master's certificate must chain to.
    pub trust: Trust,
    /// The client certificate chain and key, in PEM; `None` for anonymous or bearer token access.
    pub identity: Option<(String, String)>,
}

/// The CA that a master's certificate must chain to.
#[derive(Clone, Debug)]
pub enum Trust {
    /// A bundle of CA certificates, in PEM.
    Ca(String),
    /// The SHA-256 of a DER-encoded CA certificate, which the master must present in its chain. Used by a
    /// client that has only a join token.
    PinnedCa([u8; 32]),
}

/// An error in the TLS certificates or key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A PEM block is malformed.
    #[error("{what} is not valid PEM")]
    Pem {
        /// The input that failed to parse.
        what: &'static str,
        /// The parse error.
        #[source]
        source: rustls::pki_types::pem::Error,
    },
    /// rustls rejected a certificate or key.
    #[error("invalid certificate or key")]
    Rustls(#[from] rustls::Error),
}

impl ClientTls {
    /// Builds a rustls configuration that negotiates only HTTP/2.
    pub fn config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let pem = |what| move |source| TlsError::Pem { what, source };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder =
            ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
        let builder = match &self.trust {
            Trust::Ca(ca) => {
                let mut roots = RootCertStore::empty();
                for cert in CertificateDer::pem_slice_iter(ca.as_bytes()) {
                    roots.add(cert.map_err(pem("the CA certificate"))?)?;
                }
                builder.with_root_certificates(roots)
            }
            Trust::PinnedCa(sha256) => builder
                .dangerous() // As strict as a root store that contains only the pinned CA.
                .with_custom_certificate_verifier(Arc::new(PinnedCa { sha256: *sha256, provider })),
        };
        let mut config = match &self.identity {
            Some((cert, key)) => {
                let chain = CertificateDer::pem_slice_iter(cert.as_bytes())
                    .collect::<Result<Vec<_>, _>>()
                    .map_err(pem("the client certificate"))?;
                let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(pem("the client key"))?;
                builder.with_client_auth_cert(chain, key)?
            }
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(Arc::new(config))
    }
}

/// A verifier that requires the chain to include, and be signed by, the CA with a pinned hash.
#[derive(Debug)]
struct PinnedCa {
    sha256: [u8; 32],
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for PinnedCa {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let pinned = intermediates.iter().find(|cert| Sha256::digest(cert.as_ref())[..] == self.sha256);
        let Some(root) = pinned else {
            return Err(rustls::Error::General(
                "the server's CA does not match the hash in the token: the token belongs to another cluster, or the \
                 connection is being intercepted"
                    .to_owned(),
            ));
        };
        let mut roots = RootCertStore::empty();
        roots.add(root.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
            .build()
            .map_err(|error| rustls::Error::General(error.to_string()))?;
        verifier.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, dss, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidInput, error)
    }
}
