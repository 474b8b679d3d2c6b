//! The `xebec up` supervisor: runs masters and workers as child processes and manages their host resources.

pub(crate) mod child_process;
pub(crate) mod cleanup;
pub(crate) mod dns_probe;
pub(crate) mod host_network;
pub(crate) mod lifecycle;
pub(crate) mod worker_command;
