//! The kubelet API: an HTTPS server for logs, exec, attach, port forwarding, stats and metrics. The upstream
//! counterpart is `pkg/kubelet/server`.
//!
//! Only the API server and cluster administrators are allowed, identified by their client certificates.

mod attach;
mod auth;
mod channels;
mod exec;
mod exec_process;
pub(crate) mod listener;
mod logs;
mod metrics;
mod port_forward;
mod query;
mod resource_metrics;
mod response;
mod routes;
pub(crate) mod spdy;
pub(crate) mod state;
mod summary;
mod unauthorized;
