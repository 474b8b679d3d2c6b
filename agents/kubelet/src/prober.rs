//! Container probes, and the handlers that they share with lifecycle hooks. The upstream counterpart is
//! `pkg/kubelet/prober`.

pub(crate) mod attempts;
pub(crate) mod handler;
pub(crate) mod manager;
