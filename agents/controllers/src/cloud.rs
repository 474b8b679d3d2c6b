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

use provider::Provider;

use crate::framework::controller::Runnable;

/// Creates the controllers for a provider. Without one, they only hand back the Services that one has managed.
pub fn controllers(informers: &Informers, provider: Option<Arc<dyn Provider>>) -> Vec<Runnable> {
    let balancers = provider.as_ref().and_then(|provider| provider.load_balancers());
    let mut all = vec![service::controller(informers, balancers)];
    all.extend(provider.map(|provider| node::controller(informers, provider)));
    all
}
