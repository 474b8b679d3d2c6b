//! The etcd version that the server reports.

/// The etcd server version whose API this crate implements. Clients use it for feature detection.
pub const ETCD_VERSION: &str = "3.5.30";
/// The corresponding cluster version.
pub(crate) const ETCD_CLUSTER_VERSION: &str = "3.5.0";
