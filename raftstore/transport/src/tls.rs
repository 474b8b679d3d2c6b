//! The client side of TLS. The upstream counterpart is `k8s.io/client-go/transport`.

use std::io;
use std::sync::{Arc, LazyLock};

use aws_lc_rs::digest::{SHA256, digest};
use futures::future::BoxFuture;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::Stream;

/// The CAs of the operating system, read by the first handshake that needs them.
static SYSTEM_ROOTS: LazyLock<RootCertStore> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
});

/// The trust anchor and client identity for a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientTls {
    /// What the server's certificate must chain to.
    pub trust: Trust,
    /// The client certificate chain and key, in PEM; `None` for anonymous or bearer token access.
    pub identity: Option<(String, String)>,
}

/// What a server's certificate must chain to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Trust {
    /// The CAs of the operating system, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    System,
    /// A bundle of CA certificates, in PEM. As in Go, blocks that cannot be parsed are skipped.
    Ca(String),
    /// The SHA-256 of a DER-encoded CA certificate, which the server must present in its chain. Used by a
    /// client that has only a join token.
    PinnedCa([u8; 32]),
    /// Nothing: the server is not authenticated.
    Insecure,
}

/// An error in the TLS certificates or key.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// [`Trust::Ca`] has no usable certificate.
    #[error("unable to load root certificates: the CA bundle has no PEM certificate")]
    EmptyBundle,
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
        self.build(vec![b"h2".to_vec()])
    }

    /// Builds a rustls configuration that negotiates no protocol, which servers take for HTTP/1.1.
    pub fn http1_config(&self) -> Result<Arc<ClientConfig>, TlsError> {
        self.build(Vec::new())
    }

    fn build(&self, alpn_protocols: Vec<Vec<u8>>) -> Result<Arc<ClientConfig>, TlsError> {
        let pem = |what| move |source| TlsError::Pem { what, source };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let anchors = match &self.trust {
            Trust::System => Anchors::System,
            Trust::Ca(bundle) => {
                let certificates: Vec<_> =
                    CertificateDer::pem_slice_iter(bundle.as_bytes()).flatten().collect();
                let mut roots = RootCertStore::empty();
                roots.add_parsable_certificates(certificates.iter().cloned());
                if roots.is_empty() {
                    return Err(TlsError::EmptyBundle);
                }
                Anchors::Bundle { roots, certificates }
            }
            Trust::PinnedCa(sha256) => Anchors::Pinned(*sha256),
            Trust::Insecure => Anchors::None,
        };
        let verifier = Verifier { anchors, algorithms: provider.signature_verification_algorithms };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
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
        config.alpn_protocols = alpn_protocols;
        Ok(Arc::new(config))
    }
}

/// Performs the client's handshake on `stream`. The caller applies the timeout.
pub fn handshake(
    config: Arc<ClientConfig>,
    name: ServerName<'static>,
    stream: Stream,
) -> BoxFuture<'static, io::Result<Stream>> {
    Box::pin(async move { Ok(Box::new(TlsConnector::from(config).connect(name, stream).await?) as Stream) })
}

/// A parsed [`Trust`].
#[derive(Debug)]
enum Anchors {
    System,
    Bundle { roots: RootCertStore, certificates: Vec<CertificateDer<'static>> },
    Pinned([u8; 32]),
    None,
}

#[derive(Debug)]
struct Verifier {
    anchors: Anchors,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify_chain = |roots: &RootCertStore| {
            let leaf = ParsedCertificate::try_from(leaf)?;
            verify_server_cert_signed_by_trust_anchor(&leaf, roots, intermediates, now, self.algorithms.all)
        };
        match &self.anchors {
            Anchors::None => return Ok(ServerCertVerified::assertion()),
            Anchors::System => verify_chain(&SYSTEM_ROOTS)?,
            Anchors::Pinned(sha256) => verify_chain(&pinned_root(intermediates, sha256)?)?,
            Anchors::Bundle { roots, certificates } => match verify_chain(roots) {
                // Go accepts a server certificate that is itself in the bundle, even if it is a CA, as the output of
                // `openssl req -x509` is. An expired certificate has another error, which is reported first.
                Err(rustls::Error::InvalidCertificate(
                    CertificateError::Other(_) | CertificateError::UnknownIssuer,
                )) if certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) => {}
                verified => verified?,
            },
        }
        verify_server_name(&ParsedCertificate::try_from(leaf)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match self.anchors {
            // A signature by an unknown key proves nothing, and checking it would reject X.509 version 1.
            Anchors::None => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls12_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        match self.anchors {
            Anchors::None => Ok(HandshakeSignatureValid::assertion()),
            _ => verify_tls13_signature(message, leaf, signature, &self.algorithms),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns a store with only that certificate of `chain` which has the hash `sha256`.
fn pinned_root(chain: &[CertificateDer<'_>], sha256: &[u8; 32]) -> Result<RootCertStore, rustls::Error> {
    let Some(root) = chain.iter().find(|certificate| digest(&SHA256, certificate).as_ref() == sha256) else {
        return Err(rustls::Error::General(
            "the server's CA does not match the hash in the token: the token belongs to another cluster, or the \
             connection is being intercepted"
                .to_owned(),
        ));
    };
    let mut roots = RootCertStore::empty();
    roots.add(root.clone())?;
    Ok(roots)
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidInput, error)
    }
}
