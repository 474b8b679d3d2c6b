//! TaintNodesByCondition: taints a new node as not ready until the node lifecycle controller observes it as
//! ready. The upstream counterpart is `plugin/pkg/admission/nodetaint`.

use apimachinery::ApiError;
use async_trait::async_trait;
use serde_json::json;

use crate::json::array_mut;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const NOT_READY: &str = "node.kubernetes.io/not-ready";

pub(super) struct TaintNodesByCondition;

#[async_trait]
impl Plugin for TaintNodesByCondition {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is("", "nodes")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        let Some(node) = request.object.as_mut() else { return Ok(()) };
        let taints = array_mut(&mut node["spec"], "taints");
        if !taints.iter().any(|t| t["key"] == NOT_READY && t["effect"] == "NoSchedule") {
            taints.push(json!({"key": NOT_READY, "effect": "NoSchedule"}));
        }
        Ok(())
    }
}
