//! X.509 primitives: key generation, CAs, certificate signing and verification. The upstream counterpart is
//! kubeadm's `util/pkiutil`.

use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType, DnValue,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SanType,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::der_parser::asn1_rs::Tag;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use crate::files;

/// The lifetime of a CA certificate.
pub const CA_LIFETIME: Duration = Duration::days(3650);
/// The lifetime of certificates issued to users and nodes.
pub(crate) const LEAF_LIFETIME: Duration = Duration::days(365);
/// The amount by which `notBefore` is backdated to tolerate clock skew.
const BACKDATE: Duration = Duration::minutes(5);

/// A certificate chain and its private key, PEM-encoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertKeyPair {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
}

impl CertKeyPair {
    /// Returns the chain and the key as one PEM bundle, which can be replaced atomically on disk.
    pub fn pem(&self) -> String {
        format!("{}\n{}", self.cert.trim_end(), self.key)
    }
}

/// The subject and subject alternative names of a certificate.
#[derive(Clone, Debug, Default)]
pub struct Subject {
    /// The common name, which Kubernetes takes as the user name.
    pub common_name: String,
    /// The organization, which Kubernetes takes as a group.
    pub organization: Option<String>,
    /// The DNS subject alternative names.
    pub dns_names: Vec<String>,
    /// The IP subject alternative names.
    pub addresses: Vec<IpAddr>,
}

/// A certificate authority and its signing key.
pub struct CertificateAuthority {
    /// The CA's certificate in PEM.
    pub cert: String,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Loads `NAME.crt` and `NAME.key` from `dir`, or generates a new self-signed CA.
    pub fn load_or_create(
        dir: &Path,
        name: &str,
        common_name: &str,
        now: OffsetDateTime,
    ) -> Result<CertificateAuthority> {
        let (cert_path, key_path) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        // A key without a certificate is left over from an interrupted start and can be replaced. A
        // certificate without a key has been in use, and replacing it would lock out every client.
        ensure!(
            key_path.exists() || !cert_path.exists(),
            "{} is missing but {} exists; copy the key from another master or from a backup",
            key_path.display(),
            cert_path.display()
        );
        if !cert_path.exists() {
            write_pair(dir, name, &generate_ca(common_name, now)?)?;
        }
        CertificateAuthority::load(dir, name)
    }

    /// Loads `NAME.crt` and `NAME.key` from `dir`.
    pub fn load(dir: &Path, name: &str) -> Result<CertificateAuthority> {
        let path = dir.join(format!("{name}.crt"));
        let pair = read_pair(&path, &path.with_extension("key"))?;
        CertificateAuthority::from_pair(&pair).with_context(|| format!("invalid CA {}", path.display()))
    }

    /// Creates a CA from a bundle and the key of its first certificate.
    pub fn from_pair(pair: &CertKeyPair) -> Result<CertificateAuthority> {
        let key = KeyPair::from_pem(&pair.key)?;
        let matches =
            with_first(&pair.cert, |ca| *ca.public_key().subject_public_key.data == *key.der_bytes())?;
        ensure!(matches, "the key does not belong to the first certificate");
        Ok(CertificateAuthority {
            cert: pair.cert.clone(),
            issuer: Issuer::from_ca_cert_pem(&pair.cert, key)?,
        })
    }

    /// Issues a CA certificate with the name and key of `other`. With it in their chain, the certificates that
    /// `other` issues are valid for clients that trust only this CA.
    pub(crate) fn cross_sign(&self, other: &CertKeyPair, now: OffsetDateTime) -> Result<String> {
        let mut params = ca_params(now);
        params.not_after = OffsetDateTime::from_unix_timestamp(validity(&other.cert)?.end)?;
        params.use_authority_key_identifier_extension = true;
        params.distinguished_name = with_first(&other.cert, subject_name)??;
        if let Some(id) = with_first(&other.cert, subject_key_id)? {
            params.key_identifier_method = KeyIdMethod::PreSpecified(id);
        }
        Ok(params.signed_by(&KeyPair::from_pem(&other.key)?, &self.issuer)?.pem())
    }

    /// Generates a key and issues a certificate for both server and client authentication.
    pub fn issue(&self, subject: &Subject, validity: Duration, now: OffsetDateTime) -> Result<CertKeyPair> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let cert = leaf(subject, validity, now)?.signed_by(&key, &self.issuer)?;
        Ok(CertKeyPair { cert: cert.pem(), key: key.serialize_pem() })
    }

    /// Issues a certificate for the public key of a CSR. The CSR's own subject is ignored in favor of
    /// `subject`.
    pub fn sign_request(&self, request_pem: &str, subject: &Subject, now: OffsetDateTime) -> Result<String> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)
            .context("failed to parse the certificate request")?;
        request.params = leaf(subject, LEAF_LIFETIME, now)?;
        Ok(request.signed_by(&self.issuer)?.pem())
    }

    /// Signs a CSR with its requested names. `usages` are key usage names from the certificates API.
    pub fn sign_as_requested(
        &self,
        request: &CertificateSigningRequestDer<'_>,
        usages: &[String],
        now: OffsetDateTime,
        not_after: OffsetDateTime,
    ) -> Result<String> {
        let mut request = CertificateSigningRequestParams::from_der(request)
            .context("failed to parse the certificate request")?;
        let params = &mut request.params;
        // Usages come from the approved API object, never from the CSR's extensions.
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages.clear();
        params.extended_key_usages.clear();
        usages.iter().try_for_each(|usage| allow(params, usage))?;
        params.not_before = now - BACKDATE;
        params.not_after = not_after;
        params.use_authority_key_identifier_extension = true;
        Ok(request.signed_by(&self.issuer)?.pem())
    }
}

fn ca_params(now: OffsetDateTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages =
        vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = now - BACKDATE;
    params.not_after = now + CA_LIFETIME;
    params
}

/// Generates a self-signed CA.
pub(crate) fn generate_ca(common_name: &str, now: OffsetDateTime) -> Result<CertKeyPair> {
    ca_with_key(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?, common_name, now)
}

/// Returns a self-signed CA with the given key.
pub(crate) fn ca_with_key(key: &KeyPair, common_name: &str, now: OffsetDateTime) -> Result<CertKeyPair> {
    let mut params = ca_params(now);
    params.distinguished_name = distinguished_name(common_name, None);
    Ok(CertKeyPair { cert: params.self_signed(key)?.pem(), key: key.serialize_pem() })
}

/// Parses a PEM certificate bundle.
pub fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    CertificateDer::pem_slice_iter(pem.as_bytes())
        .collect::<Result<_, _>>()
        .context("invalid PEM certificate")
}

/// Applies `read` to the first certificate in `pem`.
pub(crate) fn with_first<T>(pem: &str, read: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).context("invalid PEM certificate")?;
    let (_, certificate) = X509Certificate::from_der(&der).context("failed to parse the certificate")?;
    Ok(read(&certificate))
}

/// Returns the SHA-256 of the first certificate in `pem`, as in a join token.
pub fn fingerprint(pem: &str) -> Result<String> {
    Ok(hex::encode(Sha256::digest(certificates(pem)?.first().context("no PEM certificate")?)))
}

/// Returns whether the first certificate in `pem` names the first one in `ca` as its issuer. The signature is not
/// verified.
pub fn is_issued_by(pem: &str, ca: &str) -> bool {
    let issuer = with_first(pem, |leaf| {
        let id = leaf.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0.to_vec()),
            _ => None,
        });
        (leaf.issuer().as_raw().to_vec(), id)
    });
    let ca = with_first(ca, |ca| (ca.subject().as_raw().to_vec(), subject_key_id(ca)));
    issuer.ok().zip(ca.ok()).is_some_and(|((issuer, issuer_id), (name, id))| {
        issuer == name && issuer_id.zip(id).is_none_or(|(issuer_id, id)| issuer_id == id)
    })
}

fn subject_key_id(certificate: &X509Certificate<'_>) -> Option<Vec<u8>> {
    certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
        _ => None,
    })
}

/// Copies a subject with its string types, because issuer names are compared byte by byte.
fn subject_name(certificate: &X509Certificate<'_>) -> Result<DistinguishedName> {
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let oid: Vec<u64> = attribute.attr_type().iter().context("unsupported subject attribute")?.collect();
        let text = attribute.as_str().context("unsupported subject attribute")?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into()?),
            _ => DnValue::Utf8String(text.to_owned()),
        };
        name.push(DnType::from_oid(&oid), value);
    }
    Ok(name)
}

fn allow(params: &mut CertificateParams, usage: &str) -> Result<()> {
    match usage {
        "digital signature" => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
        "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
        "client auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
        "server auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
        other => bail!("unsupported key usage {other:?}"),
    }
    Ok(())
}

/// Generates a key and a CSR for it, and returns both PEM-encoded in that order.
pub fn certificate_request(subject: &Subject) -> Result<(String, String)> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok((key.serialize_pem(), named(subject)?.serialize_request(&key)?.pem()?))
}

/// Returns a certificate's validity period in Unix seconds.
pub fn validity(pem: &str) -> Result<Range<i64>> {
    with_first(pem, |it| it.validity().not_before.timestamp()..it.validity().not_after.timestamp())
}

/// Returns the subject and subject alternative names of the first certificate in `pem`.
pub fn subject(pem: &str) -> Result<Subject> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).context("invalid PEM certificate")?;
    let (_, certificate) = X509Certificate::from_der(&der).context("failed to parse the certificate")?;
    let name = certificate.subject();
    let mut subject = Subject {
        common_name: name.iter_common_name().find_map(|it| it.as_str().ok()).unwrap_or_default().to_owned(),
        organization: name.iter_organization().find_map(|it| it.as_str().ok()).map(str::to_owned),
        ..Subject::default()
    };
    for name in certificate.subject_alternative_name()?.iter().flat_map(|names| &names.value.general_names) {
        match *name {
            GeneralName::DNSName(name) => subject.dns_names.push(name.to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
                subject.addresses.extend(v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)));
            }
            _ => {}
        }
    }
    Ok(subject)
}

/// Returns the CAs of a bundle that did not issue another one in it. If the cluster CA is an intermediate, the
/// bundle lists its root for the benefit of clients, but that root must not authenticate users.
pub fn issuing_cas(bundle: Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    let names = |der: &CertificateDer<'_>| {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        Some((certificate.subject().as_raw().to_vec(), certificate.issuer().as_raw().to_vec()))
    };
    let intermediates = bundle.iter().filter_map(names).filter(|(subject, issuer)| subject != issuer);
    let parents: Vec<Vec<u8>> = intermediates.map(|(_, issuer)| issuer).collect();
    bundle
        .into_iter()
        .filter(|der| names(der).is_none_or(|(subject, _)| !parents.contains(&subject)))
        .collect()
}

/// Loads the PEM-encoded ServiceAccount token signing key, generating it on first use.
pub(crate) fn load_or_create_token_key(path: &Path) -> Result<String> {
    if !path.exists() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        files::write_secret(path, key.serialize_pem().as_bytes())?;
    }
    files::read_to_string(path)
}

/// Reads a certificate and its key.
pub fn read_pair(cert: &Path, key: &Path) -> Result<CertKeyPair> {
    Ok(CertKeyPair { cert: files::read_to_string(cert)?, key: files::read_to_string(key)? })
}

/// Verifies that a certificate is signed by the CA and has not expired. Checking at startup gives a clear
/// error instead of failed handshakes later.
pub fn ensure_signed(cert: &Path, ca: &Path) -> Result<()> {
    let read = |path: &Path| -> Result<Vec<CertificateDer<'static>>> {
        let pem = files::read_to_string(path)?;
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .with_context(|| format!("invalid PEM certificate in {}", path.display()))
    };
    let mut roots = RootCertStore::empty();
    for root in read(ca)? {
        roots.add(root).with_context(|| format!("invalid CA certificate in {}", ca.display()))?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
    let chain = read(cert)?;
    let (own, others) = chain.split_first().with_context(|| format!("{} is empty", cert.display()))?;
    verifier.verify_client_cert(own, others, UnixTime::now()).map(|_| ()).with_context(|| {
        format!(
            "{} is not a valid certificate for the CA {}; copy both files again from the same cluster \
             (`xebec up` reissues certificates on every start)",
            cert.display(),
            ca.display()
        )
    })
}

/// Writes `NAME.crt` and `NAME.key` into `dir`.
pub fn write_pair(dir: &Path, name: &str, pair: &CertKeyPair) -> Result<()> {
    files::write_secret(&dir.join(format!("{name}.key")), pair.key.as_bytes())?;
    files::write(&dir.join(format!("{name}.crt")), pair.cert.as_bytes())
}

fn distinguished_name(common_name: &str, organization: Option<&str>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    if let Some(organization) = organization {
        name.push(DnType::OrganizationName, organization);
    }
    name.push(DnType::CommonName, common_name);
    name
}

/// Returns certificate parameters with the subject and subject alternative names set.
fn named(subject: &Subject) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(&subject.common_name, subject.organization.as_deref());
    for name in &subject.dns_names {
        params.subject_alt_names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    params.subject_alt_names.extend(subject.addresses.iter().copied().map(SanType::IpAddress));
    Ok(params)
}

fn leaf(subject: &Subject, validity: Duration, now: OffsetDateTime) -> Result<CertificateParams> {
    let mut params = named(subject)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = now - BACKDATE;
    params.not_after = now + validity;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

/// Returns true if `percent` percent of a certificate's lifetime has elapsed at `now`.
pub(crate) fn is_due(validity: &Range<i64>, percent: i64, now: i64) -> bool {
    (now - validity.start) * 100 >= (validity.end - validity.start) * percent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewal_is_due_after_the_given_share_of_the_lifetime() {
        let validity = 1000..2000;
        assert!(!is_due(&validity, 70, 0), "a clock that is behind must not trigger renewal");
        assert!(!is_due(&validity, 70, 1699));
        assert!(is_due(&validity, 70, 1700));
        assert!(!is_due(&validity, 90, 1899));
        assert!(is_due(&validity, 90, 3000));
    }
}
