//! RuntimeClass: copies the overhead and scheduling constraints of a RuntimeClass into the pods that use it.
//! The upstream counterpart is `plugin/pkg/admission/runtimeclass`.

use std::sync::Arc;

use apimachinery::ApiError;
use async_trait::async_trait;
use resources::json::{items, text};
use serde_json::{Value, json};

use crate::json::array_mut;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

pub(super) struct RuntimeClass;

#[async_trait]
impl Plugin for RuntimeClass {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        request.operation == Operation::Create && request.is("", "pods")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let Some(class) = class_of(request, view).await? else { return Ok(()) };
        let fixed = class["overhead"]["podFixed"].clone();
        if let Some(pod) = &request.object {
            let given = &pod["spec"]["overhead"];
            if !fixed.is_null() && !given.is_null() && *given != fixed {
                let message = "pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead";
                return Err(request.forbidden(message));
            }
            let selector = class["scheduling"]["nodeSelector"].as_object();
            for (key, wanted) in selector.into_iter().flatten() {
                let found = &pod["spec"]["nodeSelector"][key];
                if !found.is_null() && found != wanted {
                    return Err(request.forbidden(format_args!(
                    "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {}",
                    text(wanted),
                    text(found)
                )));
                }
            }
        }
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        if !fixed.is_null() {
            pod["spec"]["overhead"] = fixed;
        }
        for (key, wanted) in class["scheduling"]["nodeSelector"].as_object().into_iter().flatten() {
            if pod["spec"]["nodeSelector"].is_null() {
                pod["spec"]["nodeSelector"] = json!({});
            }
            pod["spec"]["nodeSelector"][key] = wanted.clone();
        }
        for toleration in items(&class["scheduling"]["tolerations"]) {
            let tolerations = array_mut(&mut pod["spec"], "tolerations");
            if !tolerations.contains(toleration) {
                tolerations.push(toleration.clone());
            }
        }
        Ok(())
    }

    async fn validate(&self, request: &AdmissionRequest, view: &dyn View) -> Result<(), ApiError> {
        let class = class_of(request, view).await?;
        let Some(pod) = &request.object else {
            return Ok(());
        };
        let overhead = &pod["spec"]["overhead"];
        let empty = overhead.as_object().is_none_or(serde_json::Map::is_empty);
        if !empty && class.is_none_or(|class| class["overhead"]["podFixed"].is_null()) {
            let message =
                "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
            return Err(request.forbidden(message));
        }
        Ok(())
    }
}

async fn class_of(request: &AdmissionRequest, view: &dyn View) -> Result<Option<Arc<Value>>, ApiError> {
    let Some(pod) = &request.object else {
        return Ok(None);
    };
    let name = text(&pod["spec"]["runtimeClassName"]);
    if name.is_empty() {
        return Ok(None);
    }
    match view.get("node.k8s.io", "runtimeclasses", "", name).await? {
        Some(class) => Ok(Some(class)),
        None => Err(request.forbidden(format_args!("pod rejected: RuntimeClass {name:?} not found"))),
    }
}
