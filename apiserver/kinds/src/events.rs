//! The `events.k8s.io` API group. The upstream counterpart is `pkg/apis/events`.

mod event;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[event::KIND];
