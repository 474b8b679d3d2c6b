//! The `clusterTrustBundle` source of projected volumes (KEP-3257). The upstream counterpart is
//! `pkg/kubelet/clustertrustbundle`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use client::k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use client::k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use client::kube::ResourceExt;
use client::kube::core::{ParseExpressionError, Selector, SelectorExt};
use client::{Informers, ObjectKey};
use x509_parser::pem::Pem;

/// How long a pod waits for the node's first list. Other pods wait behind it.
const SYNC_WAIT: Duration = Duration::from_secs(1);

/// Why a projection has no content.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustBundleError {
    #[error("ClusterTrustBundles have not been listed yet")]
    NotSynced,
    #[error("while getting ClusterTrustBundle: clustertrustbundle.certificates.k8s.io {0:?} not found")]
    Missing(String),
    #[error("combination of signerName and labelSelector matched zero ClusterTrustBundles")]
    NoMatch,
    #[error("while parsing label selector: {0}")]
    Selector(#[from] ParseExpressionError),
}

/// Returns the bundles that a projection selects. The node starts to watch them on the first call.
pub(super) async fn select(
    informers: &Informers,
    source: &ClusterTrustBundleProjection,
) -> Result<Vec<Arc<ClusterTrustBundle>>, TrustBundleError> {
    let cache = informers.of::<ClusterTrustBundle>();
    tokio::time::timeout(SYNC_WAIT, cache.wait_for_version(1))
        .await
        .map_err(|_| TrustBundleError::NotSynced)?;
    let selected = match (&source.name, &source.label_selector) {
        (Some(name), _) => Vec::from_iter(cache.get(&ObjectKey::new("", name))),
        (None, Some(selector)) => {
            let selector = Selector::try_from(selector.clone())?;
            let mut bundles = cache.list();
            bundles.retain(|bundle| {
                bundle.spec.signer_name == source.signer_name && selector.matches(bundle.labels())
            });
            bundles
        }
        // Unlike an empty selector, an absent one matches nothing.
        (None, None) => Vec::new(),
    };
    if selected.is_empty() && source.optional != Some(true) {
        return Err(source.name.clone().map_or(TrustBundleError::NoMatch, TrustBundleError::Missing));
    }
    Ok(selected)
}

/// Returns the distinct certificates of `bundles` as PEM, in a stable order.
pub(super) fn merge(bundles: &[Arc<ClusterTrustBundle>]) -> String {
    let anchors: BTreeSet<String> =
        bundles.iter().flat_map(|bundle| pem_blocks(&bundle.spec.trust_bundle)).collect();
    anchors.into_iter().collect()
}

/// Returns the PEM blocks of `text` in the strict form of RFC 7468, without the text between them.
pub(super) fn pem_blocks(text: &str) -> impl Iterator<Item = String> {
    Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok).map(|Pem { label, contents }| {
        let lines: Vec<_> = contents.chunks(48).map(|line| STANDARD.encode(line)).collect();
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
    })
}
