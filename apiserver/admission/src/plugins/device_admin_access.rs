//! DeviceAdminAccess: allows access to the devices of others only in namespaces that are labeled for it. Upstream checks
//! this in the strategies of `pkg/registry/resource`.

use apimachinery::{ApiError, FieldError, FieldErrors, Path, object};
use async_trait::async_trait;
use resources::json::items;
use serde_json::Value;

use crate::plugin::Plugin;
use crate::request::AdmissionRequest;
use crate::view::View;

const LABEL: &str = "resource.kubernetes.io/admin-access";

pub(super) struct DeviceAdminAccess;

#[async_trait]
impl Plugin for DeviceAdminAccess {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        ["resourceclaims", "resourceclaimtemplates"]
            .iter()
            .any(|resource| request.is_resource("resource.k8s.io", resource))
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let find = if request.subresource == "status" { granted } else { requested };
        let Some(new) = &request.object else { return Ok(()) };
        let Some(path) = find(new) else { return Ok(()) };
        // Removing the label must not keep an existing claim from being released.
        if request.old_object.as_deref().and_then(find).is_some() {
            return Ok(());
        }
        let namespace = view.get("", "namespaces", "", &request.namespace).await?;
        if namespace.is_some_and(|namespace| object::label(&namespace, LABEL) == Some("true")) {
            return Ok(());
        }
        let detail =
            format!("admin access to devices requires the `{LABEL}: true` label on the containing namespace");
        let error = FieldError::forbidden(&path.child("adminAccess"), detail);
        FieldErrors::from_iter([error]).aggregate(&request.gvk.group_kind(), object::name(new))
    }
}

/// Finds a request for admin access in a claim or a template.
fn requested(object: &Value) -> Option<Path> {
    let spec = object["spec"].get("spec").unwrap_or(&object["spec"]);
    let index = items(&spec["devices"]["requests"])
        .iter()
        .position(|request| request["exactly"]["adminAccess"] == true)?;
    Some(Path::new("spec.devices.requests").index(index))
}

/// Finds a device that is allocated with admin access.
fn granted(claim: &Value) -> Option<Path> {
    let results = items(&claim["status"]["allocation"]["devices"]["results"]);
    let index = results.iter().position(|result| result["adminAccess"] == true)?;
    Some(Path::new("status.allocation.devices.results").index(index))
}
