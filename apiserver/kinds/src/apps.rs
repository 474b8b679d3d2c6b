//! The `apps` API group. The upstream counterparts are `pkg/apis/apps` and `pkg/registry/apps`.

mod controller_revision;
mod daemon_set;
mod deployment;
mod replica_set;
mod selector;
mod stateful_set;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] =
    &[controller_revision::KIND, daemon_set::KIND, deployment::KIND, replica_set::KIND, stateful_set::KIND];
