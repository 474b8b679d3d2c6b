//! Flag groups that several subcommands share.

pub(crate) mod cluster;
pub(crate) mod store_endpoint;
pub(crate) mod verify;

/// The limit of `--bump-revision`. Revisions must stay within etcd's `int64`.
pub(crate) const REVISION_BUMP_MAX: u64 = 1_000_000_000_000_000_000;
