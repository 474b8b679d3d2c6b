//! The admission plugin interface. The upstream counterpart is `admission.Interface` in
//! `k8s.io/apiserver/pkg/admission`.

use apimachinery::ApiError;
use async_trait::async_trait;
use auth::{Attributes, Decision};

use crate::diagnostics::Diagnostics;
use crate::request::AdmissionRequest;
use crate::view::View;

/// An authorizer for permission checks beyond the one for the request itself.
pub type Authorize<'a> = dyn Fn(&Attributes<'_>) -> Decision + 'a;

/// An admission plugin. Each step defaults to admitting the request unchanged.
#[async_trait]
pub trait Plugin: Send + Sync {
    /// Returns the plugin's name, such as `LimitRanger`. The default is the name of its type.
    fn name(&self) -> &str {
        std::any::type_name::<Self>().rsplit("::").next().unwrap_or_default()
    }

    /// Returns whether the plugin applies to a request; the steps below are called only if it does.
    ///
    /// Match on the group as well as the resource: a custom resource can also be named `pods`.
    fn handles(&self, request: &AdmissionRequest) -> bool;

    /// Modifies `request.object`, or rejects the request. Must be idempotent.
    async fn mutate(&self, _request: &mut AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        Ok(())
    }

    /// Validates the final object.
    async fn validate(&self, _request: &AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        Ok(())
    }

    /// Takes the place of [`Plugin::validate`] in a plugin that also warns or annotates the audit event.
    async fn validate_with_diagnostics(
        &self,
        request: &AdmissionRequest,
        view: &dyn View,
        _diagnostics: &mut Diagnostics,
    ) -> Result<(), ApiError> {
        self.validate(request, view).await
    }

    /// Checks additional permissions. This step is synchronous so that the caller can hold the authorizer's lock.
    fn authorize(&self, _request: &AdmissionRequest, _authorize: &Authorize<'_>) -> Result<(), ApiError> {
        Ok(())
    }
}
