//! StorageObjectInUseProtection: adds the finalizer that prevents deletion of a storage object in use.
//! The upstream counterpart is `plugin/pkg/admission/storage/storageobjectinuseprotection`.

use apimachinery::ApiError;
use apimachinery::object;
use async_trait::async_trait;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const FINALIZERS: [(&str, &str, &str); 3] = [
    ("", "persistentvolumeclaims", "kubernetes.io/pvc-protection"),
    ("", "persistentvolumes", "kubernetes.io/pv-protection"),
    ("storage.k8s.io", "volumeattributesclasses", "kubernetes.io/vac-protection"),
];

pub(super) struct StorageObjectInUseProtection;

#[async_trait]
impl Plugin for StorageObjectInUseProtection {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create
            && FINALIZERS.iter().any(|(group, resource, _)| request.is(group, resource))
    }

    async fn mutate(&self, request: &mut AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        let Some((.., finalizer)) =
            FINALIZERS.iter().find(|(group, resource, _)| request.is(group, resource))
        else {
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
