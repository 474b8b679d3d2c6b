//! Peer authentication with mutual TLS.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use store_api::MemberId;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

const SUFFIX: &str = ".peer.xebec";
/// The member ID used by a caller that has no ID or does not know it.
pub const ANONYMOUS: MemberId = MemberId(0);

/// Returns the DNS name that identifies a member in its peer certificate.
pub fn peer_name(id: MemberId) -> String {
    format!("member-{id}{SUFFIX}")
}

/// The client and server TLS configuration for peer connections.
#[derive(Clone)]
pub struct PeerTls {
    current: Arc<dyn Fn() -> Arc<TlsConfigs> + Send + Sync>,
    /// Whether the certificate contains a [`peer_name`].
    names_member: bool,
}

/// The configuration that is in effect at one time.
pub(crate) struct TlsConfigs {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
    pub(crate) verifier: Arc<dyn ClientCertVerifier>,
}

/// The way peers authenticate each other.
#[derive(Clone)]
pub enum PeerAuth {
    /// Mutual TLS with a certificate from the peer CA that contains the member's [`peer_name`].
    Member(PeerTls),
    /// Mutual TLS with any certificate from the peer CA, as in etcd. A caller's claimed member ID is trusted,
    /// and a server's certificate must match the host that was dialed.
    Ca(PeerTls),
    /// Plain TCP without authentication, for members on a single machine.
    Plain,
}

impl PeerAuth {
    /// Returns [`PeerAuth::Member`] if the certificate contains a [`peer_name`], and otherwise [`PeerAuth::Ca`].
    pub fn for_certificate(tls: PeerTls) -> PeerAuth {
        if tls.names_member { PeerAuth::Member(tls) } else { PeerAuth::Ca(tls) }
    }
}

impl From<PeerTls> for PeerAuth {
    fn from(tls: PeerTls) -> PeerAuth {
        PeerAuth::Member(tls)
    }
}

/// An invalid peer TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// An input is not valid PEM.
    #[error("{what} is not valid PEM")]
    Pem {
        /// The input that failed to parse.
        what: &'static str,
        /// The parse error.
        source: rustls::pki_types::pem::Error,
    },
    /// The certificates and key are invalid or do not match.
    #[error("invalid peer certificates: {0}")]
    Unusable(String),
}

impl PeerTls {
    /// Builds the configuration from the PEM-encoded peer CA, certificate chain and private key. The
    /// certificate must allow both client and server authentication and contain the member's [`peer_name`].
    pub fn from_pem(ca: &[u8], certificate: &[u8], key: &[u8]) -> Result<PeerTls, TlsError> {
        let read = |what, pem: &[u8]| -> Result<Vec<CertificateDer<'static>>, TlsError> {
            let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem).collect();
            all.map_err(|source| TlsError::Pem { what, source })
        };
        let unusable = |error: &dyn std::fmt::Display| TlsError::Unusable(error.to_string());
        let mut roots = RootCertStore::empty();
        for root in read("the peer CA", ca)? {
            roots.add(root).map_err(|error| unusable(&error))?;
        }
        let roots = Arc::new(roots);
        let chain = read("the peer certificate", certificate)?;
        let names_member = chain.first().and_then(member_of).is_some();
        let key = || {
            PrivateKeyDer::from_pem_slice(key)
                .map_err(|source| TlsError::Pem { what: "the peer private key", source })
        };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| unusable(&error))?;
        let versions = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| unusable(&error))?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain.clone(), key()?)
            .map_err(|error| unusable(&error))?;
        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(versions)
            .map_err(|error| unusable(&error))?
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key()?)
            .map_err(|error| unusable(&error))?;
        server.alpn_protocols = vec![b"h2".to_vec()];
        client.alpn_protocols = vec![b"h2".to_vec()];
        let configs = Arc::new(TlsConfigs { client: Arc::new(client), server: Arc::new(server), verifier });
        Ok(PeerTls { current: Arc::new(move || configs.clone()), names_member })
    }

    /// Returns a configuration that calls `current` for each handshake, so that the certificate and the CA can be
    /// replaced without a restart. An accepted connection is closed within seconds once its CA is no longer trusted.
    pub fn dynamic(current: impl Fn() -> PeerTls + Send + Sync + 'static) -> PeerTls {
        let names_member = current().names_member;
        PeerTls { current: Arc::new(move || current().configs()), names_member }
    }

    pub(crate) fn configs(&self) -> Arc<TlsConfigs> {
        (self.current)()
    }
}

/// Returns the TLS server name of a member.
pub(crate) fn server_name(id: MemberId) -> ServerName<'static> {
    ServerName::try_from(peer_name(id)).expect("invariant: a peer name is a valid DNS name")
}

/// Returns the host part of `address` as a TLS server name.
pub(crate) fn host_name(
    address: &str,
) -> Result<ServerName<'static>, rustls::pki_types::InvalidDnsNameError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned())
}

/// Returns the member ID in a certificate that has already been verified against the peer CA.
pub(crate) fn member_of(certificate: &CertificateDer<'_>) -> Option<MemberId> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let names = certificate.subject_alternative_name().ok()??;
    names.value.general_names.iter().find_map(|name| match name {
        GeneralName::DNSName(name) => {
            name.strip_prefix("member-")?.strip_suffix(SUFFIX)?.parse().ok().map(MemberId)
        }
        _ => None,
    })
}
