//! The kubelet API: an HTTPS server for logs, exec, attach, port forwarding, stats and metrics. The upstream
//! counterpart is `pkg/kubelet/server`.
//!
//! The API server and cluster administrators are recognized by their client certificates. The API server reviews
//! the access of all other callers.

mod attach;
mod auth;
mod cadvisor;
mod channels;
mod configz;
pub(crate) mod delegation;
mod exec;
mod exec_process;
mod exposition;
mod frames;
pub(crate) mod listener;
mod logs;
mod metrics;
mod node_logs;
mod port_forward;
mod query;
mod resource_metrics;
mod response;
mod routes;
pub(crate) mod spdy;
pub(crate) mod state;
pub(crate) mod stream_limit;
mod summary;
pub(crate) mod tunnel;
