//! The rules for signers that the kinds of this group share with projected volumes. The upstream counterpart is
//! `pkg/apis/core/validation/names.go`.

use std::ops::RangeInclusive;

use apimachinery::{FieldError, FieldErrors, names};

use crate::field_ref::FieldRef;

/// The size of all user annotations together, as for those of an object.
const ANNOTATION_BYTES_MAX: usize = 256 * 1024;

/// Returns the lifetimes, in seconds, that a pod may ask of `signer`.
pub(crate) fn pod_certificate_lifetimes(signer: &str) -> RangeInclusive<i64> {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    let days = if domain == "kubernetes.io" || domain.ends_with(".kubernetes.io") { 1 } else { 91 };
    3600..=days * 24 * 3600
}

/// Validates the annotations that a pod passes to its signer.
pub(crate) fn validate_user_annotations(annotations: &FieldRef<'_>, errors: &mut FieldErrors) {
    let mut bytes = 0;
    for (key, value) in annotations.entries() {
        let key = key.to_lowercase();
        let mut messages = names::qualified_name(&key);
        if messages.is_empty() && !key.contains('/') {
            messages.push(r#"must be a domain-prefixed key (such as "acme.io/foo")"#.to_owned());
        }
        errors.push_invalid(&annotations.path, &key, messages);
        bytes += key.len() + value.len();
    }
    if bytes > ANNOTATION_BYTES_MAX {
        errors.push(FieldError::too_long(&annotations.path, ANNOTATION_BYTES_MAX));
    }
}

/// Validates the name of a ClusterTrustBundle, which starts with that of its signer, if it has one.
pub(crate) fn trust_bundle_name(name: &str, signer: &str) -> Vec<String> {
    if signer.is_empty() {
        if name.contains(':') {
            return vec![
                r#"ClusterTrustBundle without signer name must not have ":" in its name"#.to_owned(),
            ];
        }
        return names::dns1123_subdomain(name);
    }
    let prefix = format!("{}:", signer.replace('/', ":"));
    match name.strip_prefix(&prefix) {
        Some(rest) => names::dns1123_subdomain(rest),
        None => {
            vec![format!("ClusterTrustBundle for signerName {signer} must be named with prefix {prefix}")]
        }
    }
}

/// Validates a name such as `example.com/signer-name`.
pub(crate) fn signer_name(name: &str) -> Vec<String> {
    let Some((domain, path)) = name.split_once('/').filter(|(_, path)| !path.contains('/')) else {
        return vec![
            "must be a fully qualified domain and path of the form 'example.com/signer-name'".to_owned(),
        ];
    };
    let first_invalid = |labels: &str, rule: fn(&str) -> Vec<String>| {
        labels
            .split('.')
            .find_map(|label| Some(format!("validating label {label:?}: {}", rule(label).first()?)))
    };
    let is_short = !domain.contains('.');
    let short =
        is_short.then(|| "should be a domain with at least two segments separated by dots".to_owned());
    [first_invalid(domain, names::dns1123_label), short, first_invalid(path, names::dns1123_subdomain)]
        .into_iter()
        .flatten()
        .collect()
}
