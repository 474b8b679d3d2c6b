//! The cluster's certificates: two authorities (one for the API, one for the members among
//! themselves), and everything that they sign.

use std::net::IpAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use time::{Duration, OffsetDateTime};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer;

use crate::files;

/// How long an authority signs.
pub(crate) const AUTHORITY_LIFE: Duration = Duration::days(3650);
/// How long a certificate is valid that leaves the masters.
pub(crate) const LEAF_LIFE: Duration = Duration::days(365);
/// Clocks differ a little between hosts: a certificate is valid from a little before its making.
const BACKDATE: Duration = Duration::minutes(5);

/// A certificate chain and its key, in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Pair {
    pub(crate) cert: String,
    pub(crate) key: String,
}

impl Pair {
    /// Both in one text: a file of it is replaced at once.
    pub(crate) fn pem(&self) -> String {
        format!("{}\n{}", self.cert.trim_end(), self.key)
    }
}

/// Who a certificate is for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Subject {
    pub(crate) common_name: String,
    pub(crate) organization: Option<String>,
    pub(crate) dns_names: Vec<String>,
    pub(crate) addresses: Vec<IpAddr>,
}

/// Something that signs certificates.
pub(crate) struct Authority {
    pub(crate) cert: String,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Reads `NAME.crt` and `NAME.key` in `dir`, or makes them.
    pub(crate) fn load_or_create(
        dir: &Path,
        name: &str,
        common_name: &str,
        now: OffsetDateTime,
    ) -> Result<Authority> {
        let (cert_path, key_path) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        // A key alone is of a start that did not get further. A certificate alone has signed: in place of
        // its key another authority would lock everybody out.
        ensure!(
            key_path.exists() || !cert_path.exists(),
            "{} is missing, though {} is there: copy it from another master, or from a backup",
            key_path.display(),
            cert_path.display()
        );
        if !cert_path.exists() {
            let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
            let mut params = CertificateParams::default();
            params.distinguished_name = distinguished_name(common_name, None);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params.key_usages = vec![
                KeyUsagePurpose::KeyCertSign,
                KeyUsagePurpose::CrlSign,
                KeyUsagePurpose::DigitalSignature,
            ];
            params.not_before = now - BACKDATE;
            params.not_after = now + AUTHORITY_LIFE;
            let cert = params.self_signed(&key)?;
            files::write_secret(&key_path, key.serialize_pem().as_bytes())?;
            files::write(&cert_path, cert.pem().as_bytes())?;
        }
        let pair = read_pair(&cert_path, &key_path)?;
        Authority::from_pair(&pair)
            .with_context(|| format!("the authority {} cannot be used", cert_path.display()))
    }

    /// The authority of a certificate and its key.
    pub(crate) fn from_pair(pair: &Pair) -> Result<Authority> {
        let issuer = Issuer::from_ca_cert_pem(&pair.cert, KeyPair::from_pem(&pair.key)?)?;
        Ok(Authority { cert: pair.cert.clone(), issuer })
    }

    /// Makes a key and a certificate that serves and is a client.
    pub(crate) fn issue(&self, subject: &Subject, life: Duration, now: OffsetDateTime) -> Result<Pair> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let cert = leaf(subject, life, now)?.signed_by(&key, &self.issuer)?;
        Ok(Pair { cert: cert.pem(), key: key.serialize_pem() })
    }

    /// Signs the key of a certificate request for `subject`; what the request says of its subject
    /// is not looked at.
    pub(crate) fn sign_request(
        &self,
        request_pem: &str,
        subject: &Subject,
        now: OffsetDateTime,
    ) -> Result<String> {
        let mut request = CertificateSigningRequestParams::from_pem(request_pem)
            .context("the certificate request cannot be read")?;
        request.params = leaf(subject, LEAF_LIFE, now)?;
        Ok(request.signed_by(&self.issuer)?.pem())
    }

    /// Signs a certificate request with the names that it asks for, for usages in the API's words.
    pub(crate) fn sign_as_asked(
        &self,
        request: &CertificateSigningRequestDer<'_>,
        usages: &[String],
        now: OffsetDateTime,
        not_after: OffsetDateTime,
    ) -> Result<String> {
        let mut request = CertificateSigningRequestParams::from_der(request)
            .context("the certificate request cannot be read")?;
        let params = &mut request.params;
        // What a certificate may do is the approver's word, not the request's.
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

fn allow(params: &mut CertificateParams, usage: &str) -> Result<()> {
    match usage {
        "digital signature" => params.key_usages.push(KeyUsagePurpose::DigitalSignature),
        "key encipherment" => params.key_usages.push(KeyUsagePurpose::KeyEncipherment),
        "client auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ClientAuth),
        "server auth" => params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth),
        other => bail!("certificates for {other:?} are not signed"),
    }
    Ok(())
}

/// A new key and a request for a certificate of it, in PEM.
pub(crate) fn certificate_request(subject: &Subject) -> Result<(String, String)> {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    Ok((key.serialize_pem(), named(subject)?.serialize_request(&key)?.pem()?))
}

/// From when until when a certificate is valid, in seconds of Unix time.
pub(crate) fn life(pem: &str) -> Result<Range<i64>> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes()).context("not a PEM certificate")?;
    let (_, certificate) = X509Certificate::from_der(&der).context("the certificate cannot be read")?;
    let validity = certificate.validity();
    Ok(validity.not_before.timestamp()..validity.not_after.timestamp())
}

/// A key that signs tokens, in PEM, made once.
pub(crate) fn load_or_create_token_key(path: &Path) -> Result<String> {
    if !path.exists() {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        files::write_secret(path, key.serialize_pem().as_bytes())?;
    }
    files::read_to_string(path)
}

/// Reads a certificate and its key.
pub(crate) fn read_pair(cert: &Path, key: &Path) -> Result<Pair> {
    Ok(Pair { cert: files::read_to_string(cert)?, key: files::read_to_string(key)? })
}

/// Refuses a certificate that the authority has not signed, or whose time is over: with it nobody
/// would talk to this process, and nobody would say why.
pub(crate) fn ensure_signed(cert: &Path, authority: &Path) -> Result<()> {
    let read = |path: &Path| -> Result<Vec<CertificateDer<'static>>> {
        let pem = files::read_to_string(path)?;
        CertificateDer::pem_slice_iter(pem.as_bytes())
            .collect::<Result<_, _>>()
            .with_context(|| format!("{} does not hold PEM certificates", path.display()))
    };
    let mut roots = RootCertStore::empty();
    for root in read(authority)? {
        roots.add(root).with_context(|| format!("{} cannot be used", authority.display()))?;
    }
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build()?;
    let chain = read(cert)?;
    let (own, others) = chain.split_first().with_context(|| format!("{} is empty", cert.display()))?;
    verifier.verify_client_cert(own, others, UnixTime::now()).map(|_| ()).with_context(|| {
        format!(
            "{} is no valid certificate of the authority {}: both must be of the same cluster, so copy both \
             from there again (`xebec up` makes new certificates at every start)",
            cert.display(),
            authority.display()
        )
    })
}

/// Writes `NAME.crt` and `NAME.key` into `dir`.
pub(crate) fn write_pair(dir: &Path, name: &str, pair: &Pair) -> Result<()> {
    files::write_secret(&dir.join(format!("{name}.key")), pair.key.as_bytes())?;
    files::write(&dir.join(format!("{name}.crt")), pair.cert.as_bytes())
}

/// Bytes in lower-case hexadecimal.
pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn distinguished_name(common_name: &str, organization: Option<&str>) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    if let Some(organization) = organization {
        name.push(DnType::OrganizationName, organization);
    }
    name.push(DnType::CommonName, common_name);
    name
}

/// What says whose a certificate is.
fn named(subject: &Subject) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = distinguished_name(&subject.common_name, subject.organization.as_deref());
    for name in &subject.dns_names {
        params.subject_alt_names.push(SanType::DnsName(name.as_str().try_into()?));
    }
    params.subject_alt_names.extend(subject.addresses.iter().copied().map(SanType::IpAddress));
    Ok(params)
}

fn leaf(subject: &Subject, life: Duration, now: OffsetDateTime) -> Result<CertificateParams> {
    let mut params = named(subject)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = now - BACKDATE;
    params.not_after = now + life;
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}
