//! Trust bundle publisher: maintains the ClusterTrustBundle with the CAs of the API server's certificate. The
//! upstream counterpart is `pkg/controller/certificates/clustertrustbundlepublisher`.

use client::k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use client::{Informers, ObjectKey};
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::framework::action::Action;
use crate::framework::builder::Builder;
use crate::framework::controller::Runnable;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

/// Creates a controller that publishes `root_ca_pem` as the one bundle of its signer.
pub fn controller(informers: &Informers, root_ca_pem: String) -> Runnable {
    let mut builder =
        Builder::new("kube-apiserver-serving-clustertrustbundle-publisher-controller", informers);
    // As upstream, the name ends in a hash of the content.
    let hash = hex::encode(Sha256::digest(&root_ca_pem));
    let key = ObjectKey::new("", format!("{}:{hash:.24}", SIGNER.replace('/', ":")));
    let bundles = builder.cache::<ClusterTrustBundle>();
    let keys = vec![key.clone()];
    builder.start_with_keys(move || keys.clone());
    builder.on_change(&bundles, move |_, queue| queue.add(key.clone()));
    builder.plan_with(move |key, _| {
        let object = json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
            "metadata": {"name": key.name},
            "spec": {"signerName": SIGNER, "trustBundle": root_ca_pem},
        });
        let mut actions = Vec::new();
        match bundles.get(key) {
            Some(bundle) if bundle.spec.trust_bundle == root_ca_pem => {}
            Some(bundle) => actions.push(Action::patch(&*bundle, "", object)),
            None => actions.push(Action::create::<ClusterTrustBundle>("", object)),
        }
        // Earlier bundles go last, so that a pod always finds one.
        for bundle in bundles.list() {
            if bundle.spec.signer_name.as_deref() == Some(SIGNER) && ObjectKey::of(&*bundle) != *key {
                actions.push(Action::delete(&*bundle, ""));
            }
        }
        actions.into()
    })
}
