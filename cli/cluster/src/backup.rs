//! Backups of a cluster: the keys that they carry, and the directories and buckets that hold them. The counterpart
//! is k3s's `etcd-snapshot`.

pub mod backup_file;
pub mod cluster_keys;
pub mod location;
pub mod recovery_key;
pub mod rehearsal;
pub mod restore;
mod s3;
pub mod sealed;
pub mod series;
pub mod source;
pub mod uncollected_key;
