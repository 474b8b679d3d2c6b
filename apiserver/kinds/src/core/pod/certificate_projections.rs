//! Validation of the `clusterTrustBundle` and `podCertificate` sources of a projected volume. The upstream
//! counterpart is `validateProjectionSources` in `pkg/apis/core/validation`.

use apimachinery::FieldErrors;

use crate::certificates::signer::{
    pod_certificate_lifetimes, signer_name, trust_bundle_name, validate_user_annotations,
};
use crate::core::pod::local_path::validate_projected_path;
use crate::field_ref::FieldRef;

const KEY_TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];

/// Validates a `clusterTrustBundle` source and returns the path of its file.
pub(super) fn validate_trust_bundle<'a>(source: &FieldRef<'a>, errors: &mut FieldErrors) -> &'a str {
    let name = source.get("name");
    let signer = source.get("signerName");
    let selector = source.get("labelSelector");
    match (name.value.as_str(), signer.value.as_str()) {
        (Some(_), Some(_)) => source.invalid(errors, "only one of name and signerName may be used"),
        (None, None) => source.required(errors, "either name or signerName must be specified"),
        (Some(""), None) => name.required(errors, "must be a valid object name"),
        (Some(text), None) => {
            let signer = text.rsplit_once(':').map_or("", |(signer, _)| signer);
            for message in trust_bundle_name(text, signer) {
                name.invalid(errors, &format!("not a valid clustertrustbundlename: {message}"));
            }
            if !selector.is_absent() {
                selector.invalid(errors, "labelSelector must be unset if name is specified");
            }
        }
        (None, Some(_)) => {
            signer.require_name(errors, signer_name);
            selector.selector(errors);
        }
    }
    validate_projected_path(&source.get("path"), errors);
    source.get("path").text()
}

/// Validates a `podCertificate` source and returns the paths of its files.
pub(super) fn validate_pod_certificate<'a>(source: &FieldRef<'a>, errors: &mut FieldErrors) -> Vec<&'a str> {
    let signer = source.get("signerName");
    signer.require_name(errors, signer_name);
    validate_user_annotations(&source.get("userAnnotations"), errors);
    source.get("keyType").supported(errors, &KEY_TYPES);

    let (shortest, longest) = pod_certificate_lifetimes(signer.text()).into_inner();
    let seconds = source.get("maxExpirationSeconds");
    if seconds.int().is_some_and(|seconds| seconds < shortest) {
        seconds.invalid(errors, &format!("if provided, maxExpirationSeconds must be >= {shortest}"));
    } else if seconds.int().is_some_and(|seconds| seconds > longest) {
        seconds.invalid(errors, &format!("if provided, maxExpirationSeconds must be <= {longest}"));
    }

    let mut paths = Vec::new();
    for path in ["credentialBundlePath", "keyPath", "certificateChainPath"].map(|name| source.get(name)) {
        if !path.is_empty() {
            validate_projected_path(&path, errors);
            paths.push(path.text());
        }
    }
    if paths.is_empty() {
        source.required(
            errors,
            "specify at least one of credentialBundlePath, keyPath, and certificateChainPath",
        );
    }
    paths
}
