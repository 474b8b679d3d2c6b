//! PodResizeValidator: rejects a resize that the pod's node could not grant even if it were empty. The upstream
//! counterpart is `plugin/pkg/admission/podresize`.

use apimachinery::ApiError;
use apimachinery::status::{StatusCause, quote};
use async_trait::async_trait;
use resources::json::{JsonPodSpec, resource_list, text};
use resources::{ResourceList, Section};
use serde_json::Value;

use crate::plugin::Plugin;
use crate::request::AdmissionRequest;
use crate::view::View;

pub(super) struct PodResizeValidator;

#[async_trait]
impl Plugin for PodResizeValidator {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.is_resource("", "pods") && request.subresource == "resize"
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let (Some(new), Some(old)) = (&request.object, &request.old_object) else { return Ok(()) };
        let name = text(&new["spec"]["nodeName"]);
        if name.is_empty() || new["metadata"]["generation"] == old["metadata"]["generation"] {
            return Ok(());
        }
        let Some(node) = view.get("", "nodes", "", name).await? else {
            return Err(request.forbidden(format_args!("node {} not found", quote(name))));
        };
        let shortages = shortages(new, &node);
        if shortages.is_empty() {
            return Ok(());
        }
        let message = format!("node didn't have enough allocatable resources: {}", shortages.join("; "));
        let mut error = request.forbidden(message);
        // Autoscalers take this cause to mean that the pod has to move.
        let cause =
            StatusCause { reason: "NodeCapacity".to_owned(), message: String::new(), field: String::new() };
        error.details.get_or_insert_default().causes.push(cause);
        Err(error)
    }
}

fn shortages(pod: &Value, node: &Value) -> Vec<String> {
    let requests = resources::pod::total(&JsonPodSpec(&pod["spec"]), Section::Requests);
    let offered = resource_list(&node["status"]["allocatable"]);
    let mut found = Vec::new();
    for name in ["cpu", "memory"] {
        let amount = |list: &ResourceList| {
            list.get(name).map_or(0, |amount| if name == "cpu" { amount.millis() } else { amount.value() })
        };
        let (requested, allocatable) = (amount(&requests), amount(&offered));
        if requested > allocatable {
            found.push(format!("{name}, requested: {requested}, allocatable: {allocatable}"));
        }
    }
    found
}
