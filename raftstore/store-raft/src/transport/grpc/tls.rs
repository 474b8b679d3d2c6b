//! Certificates of the members among themselves.

use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use store_api::MemberId;
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

const SUFFIX: &str = ".peer.xebec";

/// The DNS name that a member's peer certificate carries, and by which the others know it.
pub fn peer_name(id: MemberId) -> String {
    format!("member-{id}{SUFFIX}")
}

/// What a member needs to prove itself to the others and to check them.
#[derive(Clone)]
pub struct PeerTls {
    pub(crate) client: Arc<ClientConfig>,
    pub(crate) server: Arc<ServerConfig>,
}

/// How members prove to each other who they are.
#[derive(Clone)]
pub enum PeerAuth {
    /// By a certificate of the peer CA that carries [`peer_name`].
    Member(PeerTls),
    /// By any certificate of the peer CA: whoever has one is taken for the member it says it is, and a
    /// member that is called must carry the host it is called at. It is what etcd does.
    Ca(PeerTls),
    /// Not at all, over plain TCP: for members on one machine.
    Plain,
}

impl From<PeerTls> for PeerAuth {
    fn from(tls: PeerTls) -> PeerAuth {
        PeerAuth::Member(tls)
    }
}

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// They cannot be read.
    #[error("{what} is not PEM: {source}")]
    Pem {
        /// Which of them.
        what: &'static str,
        /// What is wrong.
        source: rustls::pki_types::pem::Error,
    },
    /// They do not fit together.
    #[error("the peer certificates cannot be used: {0}")]
    Unusable(String),
}

impl PeerTls {
    /// Takes PEM: the peer CA, this member's certificate (with any intermediate ones) and its key. The
    /// certificate must be good for both ends of a connection and carry [`peer_name`].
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
        let key = || {
            PrivateKeyDer::from_pem_slice(key)
                .map_err(|source| TlsError::Pem { what: "the key of the peer certificate", source })
        };
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
            .build()
            .map_err(|error| unusable(&error))?;
        let versions = &[&rustls::version::TLS13];
        let mut server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| unusable(&error))?
            .with_client_cert_verifier(verifier)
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
        Ok(PeerTls { client: Arc::new(client), server: Arc::new(server) })
    }
}

/// The name that a member's certificate must have, for rustls.
pub(crate) fn server_name(id: MemberId) -> ServerName<'static> {
    ServerName::try_from(peer_name(id)).expect("invariant: the name of a member is a DNS name")
}

/// The name in an address, for rustls.
pub(crate) fn host_name(address: &str) -> Result<ServerName<'static>, String> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|error| format!("{address}: {error}"))
}

/// Which member a certificate belongs to, which the peer CA is known to have signed.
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
