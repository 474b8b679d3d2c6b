//! Root CA publisher: maintains the `kube-root-ca.crt` ConfigMap in every namespace. The upstream counterpart is
//! `pkg/controller/certificates/rootcacertpublisher`.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::controller::{Controller, Plan, Queue};
use crate::framework::expectations::CacheRef;
use crate::service_account::{is_active, watch_namespaces};

/// The controller that publishes the `kube-root-ca.crt` ConfigMap.
pub struct RootCaController {
    namespaces: Informer<Namespace>,
    maps: Informer<ConfigMap>,
    root_ca_pem: String,
}

const ROOT_CA: &str = "kube-root-ca.crt";

const ROOT_CA_KEY: &str = "ca.crt";

impl RootCaController {
    /// Creates a controller that publishes `root_ca_pem`.
    pub fn new(informers: &Informers, root_ca_pem: String) -> RootCaController {
        let maps = informers.selected(&format!("metadata.name={ROOT_CA}"));
        RootCaController { namespaces: informers.of(), maps, root_ca_pem }
    }
}

impl Controller for RootCaController {
    fn name(&self) -> &'static str {
        "root-ca-certificate-publisher-controller"
    }

    fn queue_name(&self) -> &'static str {
        "root_ca_cert_publisher"
    }

    fn caches(&self) -> Vec<CacheRef> {
        vec![CacheRef::new(&self.namespaces), CacheRef::new(&self.maps)]
    }

    fn watch(&self, queue: &Queue) {
        watch_namespaces(&self.namespaces, queue);
        let queue = queue.clone();
        self.maps.on_change(move |change| {
            if let Some(map) = change.latest() {
                queue.add(ObjectKey::new("", map.metadata.namespace.clone().unwrap_or_default()));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        self.namespaces.list().iter().map(|namespace| ObjectKey::of(namespace.as_ref())).collect()
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let map = self.maps.get(&ObjectKey::new(&key.name, ROOT_CA));
        plan_root_ca(self.namespaces.get(key).as_deref(), map.as_deref(), &self.root_ca_pem).into()
    }
}

/// Creates or repairs the ConfigMap in an active namespace.
pub fn plan_root_ca(
    namespace: Option<&Namespace>,
    map: Option<&ConfigMap>,
    root_ca_pem: &str,
) -> Vec<Action> {
    const DESCRIPTION: &str = "kubernetes.io/description";
    const DESCRIPTION_TEXT: &str = "Contains a CA bundle that can be used to verify the kube-apiserver when using \
                             internal endpoints such as the internal service IP or kubernetes.default.svc. \
                             No other usage is guaranteed across distributions of Kubernetes clusters.";
    let Some(namespace) = namespace.filter(|namespace| is_active(namespace)) else { return Vec::new() };
    let data = BTreeMap::from([(ROOT_CA_KEY.to_owned(), root_ca_pem.to_owned())]);
    let name = namespace.metadata.name.clone().unwrap_or_default();
    let Some(map) = map else {
        return vec![Action::Create {
            target: Target::new("v1", "configmaps", &name, ""),
            object: json!({
                "apiVersion": "v1", "kind": "ConfigMap",
                "metadata": {"name": ROOT_CA, "namespace": name, "annotations": {DESCRIPTION: DESCRIPTION_TEXT}},
                "data": data,
            }),
        }];
    };
    let description = map.metadata.annotations.as_ref().and_then(|annotations| annotations.get(DESCRIPTION));
    if map.data.as_ref() == Some(&data) && description.is_some_and(|description| !description.is_empty()) {
        return Vec::new();
    }
    let mut desired = map.clone();
    desired.data = Some(data);
    desired
        .metadata
        .annotations
        .get_or_insert_default()
        .insert(DESCRIPTION.to_owned(), DESCRIPTION_TEXT.to_owned());
    vec![Action::Update { target: Target::of(map), subresource: "", object: json!(desired) }]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn namespace(terminating: bool) -> Namespace {
        let mut object = json!({"metadata": {"name": "ns"}});
        if terminating {
            object["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        }
        serde_json::from_value(object).expect("valid namespace")
    }

    #[test]
    fn root_ca_is_published_and_repaired() {
        let created = plan_root_ca(Some(&namespace(false)), None, "PEM");
        let [Action::Create { object, .. }] = &created[..] else {
            panic!("expected a creation, got {created:?}")
        };
        let mut map: ConfigMap = serde_json::from_value(object.clone()).expect("valid ConfigMap");
        assert_eq!(plan_root_ca(Some(&namespace(false)), Some(&map), "PEM"), []);
        map.data.get_or_insert_default().insert("ca.crt".to_owned(), "other".to_owned());
        let repaired = plan_root_ca(Some(&namespace(false)), Some(&map), "PEM");
        let [Action::Update { object, .. }] = &repaired[..] else {
            panic!("expected an update, got {repaired:?}")
        };
        assert_eq!(object["data"]["ca.crt"], "PEM");
    }
}
