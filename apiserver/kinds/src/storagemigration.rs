//! The `storagemigration.k8s.io` API group. The upstream counterpart is `pkg/apis/storagemigration`.

mod storage_version_migration;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[storage_version_migration::KIND];
