//! The chain of plugins in their order.

use std::sync::Arc;

use apimachinery::ApiError;
use auth::{Attributes, Decision};
use serde_json::Value;

use crate::remarks::Diagnostics;
use crate::request::AdmissionRequest;
use crate::view::View;
use crate::{
    certificates, claim_resize, default_classes, default_toleration_seconds, limit_ranger,
    namespace_lifecycle, node_restriction, object_in_use, pod_security, priority, resource_quota,
    runtime_class, service_account, taint_nodes, topology_labels,
};

/// All built-in plugins.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Admission {}

impl Admission {
    /// The chain with upstream's default plugins, as far as they exist here, in upstream's order.
    pub fn new() -> Self {
        Self {}
    }

    /// Fills in and changes `request.object`. The chain may also refuse here: a plugin that cannot fill in what it
    /// must says so at once.
    pub async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        namespace_lifecycle::admit(request, view).await?;
        topology_labels::mutate(request, view).await?;
        limit_ranger::mutate(request, view).await?;
        service_account::mutate(request, view).await?;
        taint_nodes::mutate(request);
        priority::mutate(request, view).await?;
        default_toleration_seconds::mutate(request);
        default_classes::mutate(request, view).await?;
        object_in_use::mutate(request);
        runtime_class::mutate(request, view).await?;
        resource_quota::keep_account(request, view).await
    }

    /// Refuses what must not be stored. Call it after `mutate`, defaulting and validation. What there is to
    /// say of it goes to `remarks`, whether it is refused or not.
    pub async fn validate(
        &self,
        request: &AdmissionRequest,
        view: &dyn View,
        remarks: &mut Diagnostics,
    ) -> Result<(), ApiError> {
        limit_ranger::validate(request, view).await?;
        service_account::validate(request, view).await?;
        node_restriction::validate(request, view).await?;
        pod_security::validate(request, view, remarks).await?;
        priority::validate(request, view).await?;
        claim_resize::validate(request, view).await?;
        runtime_class::validate(request, view).await?;
        certificates::validate(request)
    }

    /// Refuses what needs a permission of its own beside that for the request. `authorize` answers for the user;
    /// it is not kept across any waiting.
    pub fn authorize(
        &self,
        request: &AdmissionRequest,
        authorize: impl Fn(&Attributes<'_>) -> Decision,
    ) -> Result<(), ApiError> {
        certificates::authorize(request, authorize)
    }

    /// Whether the request can use up a ResourceQuota, so that [`Admission::charge`] must be asked.
    pub fn affects_quota(&self, request: &AdmissionRequest) -> bool {
        resource_quota::concerns(request)
    }

    /// Charges the request to the ResourceQuotas of its namespace, or refuses it because one would be exceeded.
    /// Comes last. Answers the quotas that change, to be written in the same transaction as the object and only
    /// if each still has the resourceVersion that it has here.
    pub fn charge(&self, request: &AdmissionRequest, quotas: &[Arc<Value>]) -> Result<Vec<Value>, ApiError> {
        resource_quota::charge(request, quotas)
    }
}
