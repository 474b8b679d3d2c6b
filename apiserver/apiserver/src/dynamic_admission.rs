//! Dynamic admission control: the plugins that are configured through API objects. They run after the built-in
//! plugins and before quota. The upstream counterpart is `k8s.io/apiserver/pkg/admission/plugin`.
//!
//! # Invariants
//! - Configuration is read from the local replica by each request, so every master enforces a configuration
//!   from the moment it has applied it.
//! - No lock, seat or thread is held while a webhook is called.
//! - Expressions are evaluated in the CPU pool, and stop when their request ends.
//! - Requests for admission configuration are exempt, so a broken configuration can always be removed.

mod activation;
pub(crate) mod configuration;
pub(crate) mod context;
mod expression;
pub(crate) mod matching;
pub(crate) mod policy;
pub(crate) mod reinvocation;
mod review;
mod webhook;

use admission::AdmissionRequest;
use apimachinery::ApiError;

use self::context::{AdmissionContext, DynamicPlugin};
use self::reinvocation::Reinvocation;

/// The group of the configuration kinds.
const GROUP: &str = "admissionregistration.k8s.io";

/// The dynamic plugins in execution order.
pub(crate) struct DynamicAdmission {
    plugins: Vec<Box<dyn DynamicPlugin>>,
}

impl DynamicAdmission {
    pub(crate) fn new() -> DynamicAdmission {
        DynamicAdmission {
            plugins: vec![Box::new(policy::Policies::new()), Box::new(webhook::Webhooks::new())],
        }
    }

    /// Runs one round of the mutating step of each plugin.
    pub(crate) async fn mutate(
        &self,
        context: &AdmissionContext<'_>,
        request: &mut AdmissionRequest,
        reinvocation: &mut Reinvocation,
    ) -> Result<(), ApiError> {
        if request.gvr.group != GROUP {
            for plugin in &self.plugins {
                plugin.mutate(context, request, reinvocation).await?;
            }
        }
        Ok(())
    }

    /// Runs the validating step of each plugin.
    pub(crate) async fn validate(
        &self,
        context: &AdmissionContext<'_>,
        request: &AdmissionRequest,
    ) -> Result<(), ApiError> {
        if request.gvr.group == GROUP {
            return policy::authorize_params(context, request).await;
        }
        for plugin in &self.plugins {
            plugin.validate(context, request).await?;
        }
        Ok(())
    }
}
