//! ServiceAccount: printer columns. The upstream counterpart is `pkg/registry/core/serviceaccount`.

use k8s_openapi::api::core::v1::ServiceAccount;
use serde_json::Value;

use crate::builtin_kind::BuiltinKind;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<ServiceAccount>(|kind| kind.strategy(ServiceAccountStrategy));

struct ServiceAccountStrategy;

impl Strategy for ServiceAccountStrategy {
    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::age()]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        vec![row.name(), row.age()]
    }
}
