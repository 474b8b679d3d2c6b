//! Trust bundle publisher: maintains the ClusterTrustBundle with the CAs of the API server's certificate. The
//! upstream counterpart is `pkg/controller/certificates/clustertrustbundlepublisher`.

use client::k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;
use sha2::{Digest, Sha256};

use crate::framework::action::{Action, Target};
use crate::framework::controller::{Controller, Plan, Queue};
use crate::framework::expectations::CacheRef;

const SIGNER: &str = "kubernetes.io/kube-apiserver-serving";

/// The controller that publishes the one bundle of the signer `kubernetes.io/kube-apiserver-serving`.
pub struct TrustBundlePublisher {
    bundles: Informer<ClusterTrustBundle>,
    /// As upstream, the name ends in a hash of the content.
    key: ObjectKey,
    root_ca_pem: String,
}

impl TrustBundlePublisher {
    /// Creates a controller that publishes `root_ca_pem`.
    pub fn new(informers: &Informers, root_ca_pem: String) -> TrustBundlePublisher {
        let hash = format!("{:x}", Sha256::digest(&root_ca_pem));
        let key = ObjectKey::new("", format!("{}:{hash:.24}", SIGNER.replace('/', ":")));
        TrustBundlePublisher { bundles: informers.of(), key, root_ca_pem }
    }
}

impl Controller for TrustBundlePublisher {
    fn name(&self) -> &'static str {
        "kube-apiserver-serving-clustertrustbundle-publisher-controller"
    }

    fn caches(&self) -> Vec<CacheRef> {
        vec![CacheRef::new(&self.bundles)]
    }

    fn watch(&self, queue: &Queue) {
        let queue = queue.clone();
        let key = self.key.clone();
        self.bundles.on_change(move |_| queue.add(key.clone()));
    }

    fn keys(&self) -> Vec<ObjectKey> {
        vec![self.key.clone()]
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let object = json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
            "metadata": {"name": key.name},
            "spec": {"signerName": SIGNER, "trustBundle": self.root_ca_pem},
        });
        let mut actions = Vec::new();
        match self.bundles.get(key) {
            Some(bundle) if bundle.spec.trust_bundle == self.root_ca_pem => {}
            Some(bundle) => {
                actions.push(Action::Patch { target: Target::of(&*bundle), subresource: "", patch: object });
            }
            None => {
                let target = Target::new("certificates.k8s.io/v1", "clustertrustbundles", "", "");
                actions.push(Action::Create { target, object });
            }
        }
        // Earlier bundles go last, so that a pod always finds one.
        for bundle in self.bundles.list() {
            if bundle.spec.signer_name.as_deref() == Some(SIGNER) && ObjectKey::of(&*bundle) != *key {
                actions.push(Action::delete(&*bundle, ""));
            }
        }
        actions.into()
    }
}
