//! NamespaceLifecycle: rejects writes to a namespace that does not exist, creation in a terminating
//! namespace, and deletion of the system namespaces. The upstream counterpart is
//! `k8s.io/apiserver/pkg/admission/plugin/namespace/lifecycle`.

use apimachinery::status::{StatusCause, StatusDetails};
use apimachinery::{ApiError, GroupResource, object};
use async_trait::async_trait;
use resources::json::text;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const IMMORTAL: [&str; 3] = ["default", "kube-public", "kube-system"];

pub(super) struct NamespaceLifecycle;

#[async_trait]
impl Plugin for NamespaceLifecycle {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        !request.namespace.is_empty() || request.is_resource("", "namespaces")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        if request.is_resource("", "namespaces") {
            if request.operation == Operation::Delete && IMMORTAL.contains(&request.name.as_str()) {
                return Err(request.forbidden("this namespace may not be deleted"));
            }
            return Ok(());
        }
        let review = request.is_resource("authorization.k8s.io", "localsubjectaccessreviews");
        if request.operation == Operation::Delete || review {
            return Ok(());
        }
        let namespace = request.namespace.as_str();
        let Some(found) = view.get("", "namespaces", "", namespace).await? else {
            return Err(ApiError::not_found(&GroupResource::new("", "namespaces"), namespace));
        };
        let terminating =
            text(&found["status"]["phase"]) == "Terminating" || object::deletion_timestamp(&found).is_some();
        if request.operation != Operation::Create || !terminating {
            return Ok(());
        }
        let error = request.forbidden(format_args!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        ));
        let mut details = error.details.as_deref().cloned().unwrap_or_else(StatusDetails::default);
        details.causes.push(StatusCause {
            reason: "NamespaceTerminating".to_owned(),
            message: format!("namespace {namespace} is being terminated"),
            field: "metadata.namespace".to_owned(),
        });
        Err(error.with_details(details))
    }
}
