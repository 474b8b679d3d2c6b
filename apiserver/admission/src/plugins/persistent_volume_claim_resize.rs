//! PersistentVolumeClaimResize: allows a PVC to be expanded only if it is bound and its StorageClass allows
//! volume expansion. The upstream counterpart is `plugin/pkg/admission/storage/persistentvolume/resize`.

use apimachinery::ApiError;
use async_trait::async_trait;
use resources::json::claim;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

pub(super) struct PersistentVolumeClaimResize;

#[async_trait]
impl Plugin for PersistentVolumeClaimResize {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Update && request.is("", "persistentvolumeclaims")
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let (Some(new), Some(old)) = (&request.object, &request.old_object) else {
            return Ok(());
        };
        let grows = match (claim(new).requested, claim(old).requested) {
            (Some(now), Some(before)) => now.value() > before.value(),
            _ => false,
        };
        if !grows {
            return Ok(());
        }
        if old["status"]["phase"] != "Bound" {
            return Err(request.forbidden("Only bound persistent volume claims can be expanded"));
        }
        let (class, old_class) = (claim(new).storage_class, claim(old).storage_class);
        let is_expandable = if class.is_empty() || class != old_class {
            false
        } else {
            let found = view.get("storage.k8s.io", "storageclasses", "", class).await?;
            found.is_some_and(|class| class["allowVolumeExpansion"] == true)
        };
        if is_expandable {
            return Ok(());
        }
        let message = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
               support resize";
        Err(request.forbidden(message))
    }
}
