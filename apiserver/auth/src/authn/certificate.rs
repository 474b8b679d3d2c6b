//! X.509 client certificate authentication: the common name is the user and each organization is a group. The
//! upstream counterpart is `k8s.io/apiserver/pkg/authentication/request/x509`.

use std::ops::RangeInclusive;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::pem::parse_x509_pem;
use x509_parser::prelude::{FromDer, X509Certificate, X509Name};

use crate::user::UserInfo;

/// An error in a client certificate or certificate signing request (CSR).
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The certificate is malformed.
    #[error("failed to parse the client certificate: {0}")]
    Malformed(String),
    /// The CSR is malformed.
    #[error("invalid certificate request: {0}")]
    MalformedRequest(String),
    /// The certificate does not chain to a client CA.
    #[error("failed to verify the client certificate: {0}")]
    Untrusted(String),
    /// The subject has no common name.
    #[error("the client certificate has no common name")]
    NoCommonName,
    /// The certificate is outside its validity period, for example because the connection outlived it.
    #[error("the client certificate is not valid at {0}")]
    NotValidNow(Timestamp),
}

/// A client's leaf certificate, parsed once per connection.
#[derive(Clone, Debug)]
pub struct ClientCertificate {
    /// The validity period, in Unix seconds.
    valid: RangeInclusive<i64>,
    user: Result<UserInfo, CertificateError>,
}

impl ClientCertificate {
    /// Parses a DER certificate without verifying its chain; see [`ClientCertificate::untrusted`].
    pub fn read(der: &[u8]) -> ClientCertificate {
        match X509Certificate::from_der(der) {
            Ok((_, certificate)) => {
                let validity = certificate.validity();
                let valid = validity.not_before.timestamp()..=validity.not_after.timestamp();
                ClientCertificate { valid, user: user_of(&certificate) }
            }
            Err(error) => {
                let user = Err(CertificateError::Malformed(error.to_string()));
                ClientCertificate { valid: i64::MIN..=i64::MAX, user }
            }
        }
    }

    /// Returns the seconds until the certificate expires.
    pub fn seconds_left(&self, now: Timestamp) -> i64 {
        self.valid.end().saturating_sub(now.as_second())
    }

    /// Marks the certificate as having failed verification, so that it identifies no user.
    pub fn untrusted(self, reason: impl std::fmt::Display) -> ClientCertificate {
        ClientCertificate { user: Err(CertificateError::Untrusted(reason.to_string())), ..self }
    }

    /// Returns the certificate's user. Validity is checked on every call because a connection can outlive its
    /// certificate.
    pub fn user(&self, now: Timestamp) -> Result<UserInfo, CertificateError> {
        if !self.valid.contains(&now.as_second()) {
            return Err(CertificateError::NotValidNow(now));
        }
        self.user.clone()
    }
}

fn user_of(certificate: &X509Certificate<'_>) -> Result<UserInfo, CertificateError> {
    let subject = certificate.subject();
    let name = subject
        .iter_common_name()
        .filter_map(|a| a.as_str().ok())
        .last()
        .filter(|n| !n.is_empty())
        .ok_or(CertificateError::NoCommonName)?;
    let groups = subject.iter_organization().filter_map(|a| a.as_str().ok());
    Ok(UserInfo::new(name, groups))
}

/// Returns the organizations in a CSR's subject. `request` is the base64-encoded PEM from `spec.request`.
pub fn organizations_of_request(request: &str) -> Result<Vec<String>, CertificateError> {
    read_subject(request, |subject| {
        subject.iter_organization().filter_map(|name| name.as_str().ok()).map(str::to_owned).collect()
    })
}

/// Returns the common name in a CSR's subject: the last if there are several, as in authentication, or `""`.
pub fn common_name_of_request(request: &str) -> Result<String, CertificateError> {
    read_subject(request, |subject| {
        subject.iter_common_name().last().and_then(|name| name.as_str().ok()).unwrap_or_default().to_owned()
    })
}

fn read_subject<T>(request: &str, read: impl FnOnce(&X509Name<'_>) -> T) -> Result<T, CertificateError> {
    let malformed = |error: &dyn std::fmt::Display| CertificateError::MalformedRequest(error.to_string());
    let pem = STANDARD.decode(request).map_err(|error| malformed(&error))?;
    let (_, pem) = parse_x509_pem(&pem).map_err(|error| malformed(&error))?;
    let (_, request) =
        X509CertificationRequest::from_der(&pem.contents).map_err(|error| malformed(&error))?;
    Ok(read(&request.certification_request_info.subject))
}
