//! Signs certificates whose names are copied byte by byte, as Go's `x509.CreateCertificate` does with `RawSubject`.
//!
//! Verifiers compare the bytes of an issuer's name. rcgen keeps one value for each attribute type, so it cannot
//! represent `DC=com, DC=example` or `OU=a+OU=b`. It builds the rest of a certificate, and the names are replaced here.

use anyhow::{Context, Result};
use auth::encode_der;
use rcgen::{Certificate, KeyPair, SigningKey};
use x509_parser::der_parser::asn1_rs::{Any, FromDer};

const BIT_STRING: u8 = 0x03;
const SEQUENCE: u8 = 0x30;
/// The positions of the names among the fields of a version 3 TBSCertificate (RFC 5280, section 4.1).
const ISSUER: usize = 3;
const SUBJECT: usize = 5;

/// Returns `draft` in PEM with the DER-encoded `issuer`, and `subject` if given. `key` must have signed the draft.
pub(super) fn with_names(
    draft: &Certificate,
    issuer: &[u8],
    subject: Option<&[u8]>,
    key: &KeyPair,
) -> Result<String> {
    let outer = fields(draft.der())?;
    let [tbs, algorithm, _] = outer[..] else { anyhow::bail!("a certificate must have three fields") };
    let mut tbs = fields(tbs)?;
    *tbs.get_mut(ISSUER).context("the certificate has no issuer")? = issuer;
    if let Some(subject) = subject {
        *tbs.get_mut(SUBJECT).context("the certificate has no subject")? = subject;
    }
    let tbs = encode_der(SEQUENCE, &tbs);
    // A bit string starts with its number of unused bits.
    let signature = encode_der(BIT_STRING, &[&[0], &key.sign(&tbs)?]);
    let der = encode_der(SEQUENCE, &[&tbs, algorithm, &signature]);
    Ok(rest::to_pem("CERTIFICATE", &der))
}

/// Splits a SEQUENCE into its encoded fields.
fn fields(sequence: &[u8]) -> Result<Vec<&[u8]>> {
    let mut rest = Any::from_der(sequence)?.1.data;
    let mut found = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest)?;
        found.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Ok(found)
}
