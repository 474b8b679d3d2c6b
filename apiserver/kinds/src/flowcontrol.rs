//! The `flowcontrol.apiserver.k8s.io` API group: API Priority and Fairness (KEP-1040).
//!
//! The upstream counterparts are `pkg/apis/flowcontrol` and `pkg/registry/flowcontrol`.

mod conditions;
pub mod defaults;
mod flow_schema;
mod priority_level_configuration;

use crate::builtin_kind::BuiltinKind;

pub(crate) const KINDS: &[BuiltinKind] = &[flow_schema::KIND, priority_level_configuration::KIND];
