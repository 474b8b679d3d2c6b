//! Root CA publisher: maintains the `kube-root-ca.crt` ConfigMap in every namespace. The upstream counterpart is
//! `pkg/controller/certificates/rootcacertpublisher`.

use std::collections::BTreeMap;

use client::k8s_openapi::api::core::v1::{ConfigMap, Namespace};
use client::kube::ResourceExt;
use client::{Informers, ObjectKey};
use serde_json::json;

use crate::framework::action::{Action, Target};
use crate::framework::builder::Builder;
use crate::framework::controller::Runnable;
use crate::framework::expectations::CacheRef;
use crate::service_account::is_active;

/// Creates a controller that publishes `root_ca_pem`.
pub fn controller(informers: &Informers, root_ca_pem: String) -> Runnable {
    let mut builder = Builder::new("root-ca-certificate-publisher-controller", informers)
        .queue_name("root_ca_cert_publisher");
    let maps = informers.selected::<ConfigMap>(&format!("metadata.name={ROOT_CA}"));
    let namespaces = builder.primary::<Namespace>();
    builder.add_cache(CacheRef::new(&maps));
    builder.on_change(&maps, move |change, queue| {
        if let Some(map) = change.latest() {
            queue.add(ObjectKey::new("", map.metadata.namespace.clone().unwrap_or_default()));
        }
    });
    builder.plan_with(move |key, _| {
        let map = maps.get(&ObjectKey::new(&key.name, ROOT_CA));
        plan_root_ca(namespaces.get(key).as_deref(), map.as_deref(), &root_ca_pem).into()
    })
}

const ROOT_CA: &str = "kube-root-ca.crt";

const ROOT_CA_KEY: &str = "ca.crt";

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
        let object = json!({
            "metadata": {"name": ROOT_CA, "namespace": name, "annotations": {DESCRIPTION: DESCRIPTION_TEXT}},
            "data": data,
        });
        return vec![Action::create::<ConfigMap>(&name, object)];
    };
    let description = map.annotations().get(DESCRIPTION);
    if map.data.as_ref() == Some(&data) && description.is_some_and(|description| !description.is_empty()) {
        return Vec::new();
    }
    let mut desired = map.clone();
    desired.data = Some(data);
    desired.annotations_mut().insert(DESCRIPTION.to_owned(), DESCRIPTION_TEXT.to_owned());
    vec![Action::Update { target: Target::of(map), subresource: "", object: json!(desired) }]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_support::{namespace, typed};

    #[test]
    fn root_ca_is_published_and_repaired() {
        let created = plan_root_ca(Some(&namespace(false)), None, "PEM");
        let [Action::Create { object, .. }] = &created[..] else {
            panic!("expected a creation, got {created:?}")
        };
        let mut map: ConfigMap = typed(object.clone());
        assert_eq!(plan_root_ca(Some(&namespace(false)), Some(&map), "PEM"), []);
        map.data.get_or_insert_default().insert("ca.crt".to_owned(), "other".to_owned());
        let repaired = plan_root_ca(Some(&namespace(false)), Some(&map), "PEM");
        let [Action::Update { object, .. }] = &repaired[..] else {
            panic!("expected an update, got {repaired:?}")
        };
        assert_eq!(object["data"]["ca.crt"], "PEM");
    }
}
