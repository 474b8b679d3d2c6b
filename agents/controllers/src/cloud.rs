//! The cloud controller manager: controllers that connect Nodes and Services to the infrastructure through a
//! [`provider`]. The upstream counterpart is `k8s.io/cloud-provider`.

pub mod builtin;
mod node;
pub mod provider;
mod service;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use client::Informers;

use crate::Controller;
use provider::Provider;

/// Creates the controllers for a provider. Without one, they only hand back the Services that one has managed.
pub fn controllers(informers: &Informers, provider: Option<Arc<dyn Provider>>) -> Vec<Arc<dyn Controller>> {
    let balancers = provider.as_ref().and_then(|provider| provider.load_balancers());
    let mut all: Vec<Arc<dyn Controller>> =
        vec![Arc::new(service::ServiceController::new(informers, balancers))];
    if let Some(provider) = provider {
        all.push(Arc::new(node::NodeController::new(informers, provider)));
    }
    all
}
