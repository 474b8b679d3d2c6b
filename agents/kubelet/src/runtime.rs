//! Runs pods on the container runtime: reads their state, builds their CRI configuration, and starts and
//! stops them. The upstream counterpart is `pkg/kubelet/kuberuntime`.

mod cri_config;
mod dns;
pub(crate) mod error;
pub(crate) mod log_rotation;
pub(crate) mod manager;
pub(crate) mod observed;
mod start_limiter;
mod user_namespace;
