//! StorageObjectInUseProtection: adds the finalizer that prevents deletion of a PV or PVC while it is in use.
//! The upstream counterpart is `plugin/pkg/admission/storage/storageobjectinuseprotection`.

use apimachinery::ApiError;
use apimachinery::object;
use async_trait::async_trait;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const FINALIZERS: [(&str, &str); 2] = [
    ("persistentvolumeclaims", "kubernetes.io/pvc-protection"),
    ("persistentvolumes", "kubernetes.io/pv-protection"),
];

pub(super) struct StorageObjectInUseProtection;

#[async_trait]
impl Plugin for StorageObjectInUseProtection {
    fn name(&self) -> &str {
        "StorageObjectInUseProtection"
    }

    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create
            && FINALIZERS.iter().any(|(resource, _)| request.is("", resource))
    }

    async fn mutate(&self, request: &mut AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        let Some((_, finalizer)) = FINALIZERS.iter().find(|(resource, _)| request.is("", resource)) else {
            return Ok(());
        };
        let Some(volume) = request.object.as_mut() else { return Ok(()) };
        let mut finalizers: Vec<String> = object::finalizers(volume).map(str::to_owned).collect();
        if !finalizers.iter().any(|f| f == finalizer) {
            finalizers.push((*finalizer).to_owned());
            object::set_finalizers(volume, finalizers);
        }
        Ok(())
    }
}
