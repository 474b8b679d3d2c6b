//! The version of Kubernetes that Xebec implements. See `docs/kubernetes-upgrade.md` for how to change it.

/// The minor version. The scripts read this line to choose upstream's programs and sources.
pub const KUBERNETES_MINOR: u64 = 37;
