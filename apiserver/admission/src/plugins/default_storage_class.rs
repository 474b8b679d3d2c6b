//! DefaultStorageClass: assigns the default StorageClass to a new PVC that names none. The upstream counterpart
//! is `plugin/pkg/admission/storage/storageclass/setdefault`.

use apimachinery::ApiError;
use async_trait::async_trait;

use crate::default_class::DefaultClass;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const STORAGE_CLASS: DefaultClass = DefaultClass {
    group: "storage.k8s.io",
    resource: "storageclasses",
    default_annotations: &[
        "storageclass.kubernetes.io/is-default-class",
        "storageclass.beta.kubernetes.io/is-default-class",
    ],
    spec_field: "storageClassName",
    legacy_annotation: "volume.beta.kubernetes.io/storage-class",
};

pub(super) struct DefaultStorageClass;

#[async_trait]
impl Plugin for DefaultStorageClass {
    fn name(&self) -> &str {
        "DefaultStorageClass"
    }

    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is("", "persistentvolumeclaims")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        STORAGE_CLASS.apply(request, view).await
    }
}
