//! Backups of a cluster: the keys that they carry, and the directories and buckets that hold them. The counterpart
//! is k3s's `etcd-snapshot`.

pub(crate) mod backup_file;
pub(crate) mod cluster_keys;
pub(crate) mod location;
pub(crate) mod recovery_key;
pub(crate) mod restore;
mod s3;
pub(crate) mod series;
pub(crate) mod source;
