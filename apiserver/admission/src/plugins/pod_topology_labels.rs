//! PodTopologyLabels: copies the node's zone and region labels to a pod when it is bound (KEP-4742).

use apimachinery::{ApiError, object};
use async_trait::async_trait;
use resources::json::text;

use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

const LABELS: [&str; 2] = ["topology.kubernetes.io/zone", "topology.kubernetes.io/region"];

pub(super) struct PodTopologyLabels;

#[async_trait]
impl Plugin for PodTopologyLabels {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        // For the `binding` subresource the object is the pod with `nodeName` already set.
        request.operation == Operation::Create
            && request.is_resource("", "pods")
            && matches!(request.subresource.as_str(), "" | "binding")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(pod) = request.object.as_mut() else {
            return Ok(());
        };
        let name = text(&pod["spec"]["nodeName"]);
        if name.is_empty() {
            return Ok(());
        }
        let Some(node) = view.get("", "nodes", "", name).await? else { return Ok(()) };
        for (key, value) in object::labels(&node).filter(|(key, _)| LABELS.contains(key)) {
            object::set_label(pod, key, value);
        }
        Ok(())
    }
}
