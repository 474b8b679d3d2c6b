//! Client certificate verification. The upstream counterpart is `k8s.io/apiserver/pkg/authentication/request/x509`.
//!
//! The handshake only proves that the client holds the key of its certificate. The chain is verified afterwards by
//! [`ClientVerifier::identify`], so that an expired or foreign certificate gets a 401 instead of a TLS alert.
//! `webpki` rejects X.509 version 1, which `openssl x509 -req` produces, so that version is verified here.

use std::sync::Arc;
use std::time::Duration;

use auth::ClientCertificate;
use jiff::Timestamp;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

/// Verifies client certificates against the client CAs.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    webpki: Arc<dyn ClientCertVerifier>,
    authorities: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(
        authorities: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let mut roots = RootCertStore::empty();
        for ca in &authorities {
            roots.add(ca.clone())?;
        }
        let algorithms = provider.signature_verification_algorithms;
        let webpki = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|error| Error::General(error.to_string()))?;
        Ok(ClientVerifier { webpki, authorities, algorithms })
    }

    /// Verifies the chain that a client presented, leaf first. Returns `None` if it is empty.
    pub(super) fn identify(&self, chain: &[CertificateDer<'_>], now: Timestamp) -> Option<ClientCertificate> {
        let (leaf, intermediates) = chain.split_first()?;
        Some(match self.verify_chain(leaf, intermediates, now.as_second()) {
            Ok(()) => ClientCertificate::read(leaf),
            Err(error) => ClientCertificate::read(leaf).untrusted(error),
        })
    }

    fn verify_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: i64,
    ) -> Result<(), Error> {
        let parsed = parse(leaf)?;
        if parsed.version() == X509Version::V1 {
            let is_trusted =
                self.authorities.iter().flat_map(parse).any(|ca| self.is_signed_by(&parsed, &ca));
            return if is_trusted { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) };
        }
        // The leaf's validity is checked on every request, so one that is not yet valid may become usable later.
        let seconds = now.max(parsed.validity().not_before.timestamp()).try_into().unwrap_or(0);
        let at = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        self.webpki.verify_client_cert(leaf, intermediates, at).map(drop)
    }

    fn is_signed_by(&self, leaf: &X509Certificate<'_>, ca: &X509Certificate<'_>) -> bool {
        let (key, signature) = (&ca.public_key().subject_public_key.data, &leaf.signature_value.data);
        let oid = leaf.signature_algorithm.algorithm.as_bytes();
        leaf.issuer().as_raw() == ca.subject().as_raw()
            && self.algorithms.all.iter().any(|algorithm| {
                // An algorithm identifier starts with the tag and length of its OID.
                algorithm.signature_alg_id().get(2..).is_some_and(|id| id.starts_with(oid))
                    && algorithm.verify_signature(key, leaf.tbs_certificate.as_ref(), signature).is_ok()
            })
    }
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, Error> {
    X509Certificate::from_der(der).map(|(_, parsed)| parsed).map_err(|_| CertificateError::BadEncoding.into())
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.webpki.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(leaf)?;
        if parsed.version() != X509Version::V1 {
            return self.webpki.verify_tls12_signature(message, leaf, signed);
        }
        let key = &parsed.public_key().subject_public_key.data;
        let schemes = self.algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
        schemes
            .flat_map(|(_, algorithms)| algorithms.iter())
            .any(|algorithm| algorithm.verify_signature(key, message, signed.signature()).is_ok())
            .then(HandshakeSignatureValid::assertion)
            .ok_or(CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let parsed = parse(leaf)?;
        let key = parsed.public_key().raw;
        crypto::verify_tls13_signature_with_raw_key(message, &key.into(), signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
