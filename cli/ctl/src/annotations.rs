//! Annotations that several commands read.

/// The annotation with the revision of a Deployment or of its ReplicaSet.
pub(crate) const REVISION: &str = "deployment.kubernetes.io/revision";
