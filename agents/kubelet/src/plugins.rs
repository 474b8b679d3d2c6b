//! What all plugins of the kubelet share: calls to their sockets, and their discovery. The upstream counterpart
//! is `pkg/kubelet/pluginmanager`.

pub(crate) mod rpc;
pub(crate) mod watcher;
