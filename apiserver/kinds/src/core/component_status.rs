//! ComponentStatus: printer columns. The upstream counterpart is `pkg/registry/core/componentstatus`.

use k8s_openapi::api::core::v1::ComponentStatus;
use serde_json::{Value, json};

use crate::builtin_kind::BuiltinKind;
use crate::json::text;
use crate::strategy::Strategy;
use crate::table::{Column, Row};

pub(super) const KIND: BuiltinKind =
    BuiltinKind::new::<ComponentStatus>(|kind| kind.strategy(ComponentStatusStrategy));

struct ComponentStatusStrategy;

impl Strategy for ComponentStatusStrategy {
    fn columns(&self) -> Vec<Column> {
        vec![Column::name(), Column::string("Status"), Column::string("Message"), Column::string("Error")]
    }

    fn cells(&self, row: &Row<'_>) -> Vec<Value> {
        let healthy = row.list(&["conditions"]).iter().find(|item| text(item, &["type"]) == "Healthy");
        let healthy = healthy.unwrap_or(&Value::Null);
        let status = match text(healthy, &["status"]) {
            "True" => "Healthy",
            "" => "Unknown",
            _ => "Unhealthy",
        };
        vec![row.name(), json!(status), json!(text(healthy, &["message"])), json!(text(healthy, &["error"]))]
    }
}
