//! The `batch` API group. The upstream counterparts are `pkg/apis/batch` and `pkg/registry/batch`.

mod cron_job;
mod job;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[cron_job::KIND, job::KIND];
