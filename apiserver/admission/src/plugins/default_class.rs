//! The DefaultStorageClass and DefaultIngressClass plugins.

use std::cmp::Reverse;

use apimachinery::{ApiError, object};
use async_trait::async_trait;
use serde_json::json;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

/// DefaultIngressClass: assigns the default IngressClass to a new Ingress that names none. The upstream
/// counterpart is `plugin/pkg/admission/network/defaultingressclass`.
pub(super) const INGRESS_CLASS: DefaultClass = DefaultClass {
    name: "DefaultIngressClass",
    objects: ("networking.k8s.io", "ingresses"),
    group: "networking.k8s.io",
    resource: "ingressclasses",
    default_annotations: &["ingressclass.kubernetes.io/is-default-class"],
    spec_field: "ingressClassName",
    legacy_annotation: "kubernetes.io/ingress.class",
};

/// DefaultStorageClass: assigns the default StorageClass to a new PVC that names none. The upstream counterpart
/// is `plugin/pkg/admission/storage/storageclass/setdefault`.
pub(super) const STORAGE_CLASS: DefaultClass = DefaultClass {
    name: "DefaultStorageClass",
    objects: ("", "persistentvolumeclaims"),
    group: "storage.k8s.io",
    resource: "storageclasses",
    default_annotations: &[
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ],
    spec_field: "storageClassName",
    legacy_annotation: "volume.beta.kubernetes.io/storage-class",
};

/// A class resource, and the way that objects refer to it.
pub(super) struct DefaultClass {
    name: &'static str,
    /// The group and resource of the objects that get a class.
    objects: (&'static str, &'static str),
    group: &'static str,
    resource: &'static str,
    /// Annotations that mark a class as the default.
    default_annotations: &'static [&'static str],
    /// The field of an object's spec that names its class.
    spec_field: &'static str,
    /// The deprecated annotation that names an object's class.
    legacy_annotation: &'static str,
}

#[async_trait]
impl Plugin for DefaultClass {
    fn name(&self) -> &str {
        self.name
    }

    fn handles(&self, request: &AdmissionRequest) -> bool {
        let (group, resource) = self.objects;
        request.operation == Operation::Create && request.is(group, resource)
    }

    /// Assigns the default class to an object that names none. If there are several defaults the newest wins, so
    /// that a new default can be added before the old one is unmarked.
    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(new) = request.object.as_mut() else { return Ok(()) };
        if !new["spec"][self.spec_field].is_null()
            || object::annotation(new, self.legacy_annotation).is_some()
        {
            return Ok(());
        }
        let classes = view.list(self.group, self.resource, "").await?;
        let newest = classes
            .iter()
            .filter(|class| {
                self.default_annotations.iter().any(|key| object::annotation(class, key) == Some("true"))
            })
            .max_by_key(|class| (object::creation_timestamp(class), Reverse(object::name(class))));
        if let Some(class) = newest {
            new["spec"][self.spec_field] = json!(object::name(class));
        }
        Ok(())
    }
}
