//! DefaultTolerationSeconds: lets a pod tolerate the not-ready and unreachable taints for a while unless
//! it already tolerates them. The upstream counterpart is `plugin/pkg/admission/defaulttolerationseconds`.

use apimachinery::ApiError;
use async_trait::async_trait;
use resources::json::{items, text};
use serde_json::{Value, json};

use crate::json::array_mut;
use crate::plugin::Plugin;
use crate::request::{AdmissionRequest, Operation};
use crate::view::View;

/// Upstream's default for both taints.
const DEFAULT_SECONDS: u32 = 300;

/// The time for which a pod stays on a failed node unless it says otherwise.
#[derive(Clone, Copy, Debug, Default)]
pub struct DefaultTolerationSeconds {
    /// Seconds on a node that is not ready. `None` means 300.
    pub not_ready: Option<u32>,
    /// Seconds on a node that is unreachable. `None` means 300.
    pub unreachable: Option<u32>,
}

#[async_trait]
impl Plugin for DefaultTolerationSeconds {
    fn handles(&self, request: &AdmissionRequest) -> bool {
        matches!(request.operation, Operation::Create | Operation::Update) && request.is("", "pods")
    }

    async fn mutate(&self, request: &mut AdmissionRequest, _view: &dyn View) -> Result<(), ApiError> {
        let Some(pod) = request.object.as_mut() else { return Ok(()) };
        for (key, seconds) in [
            ("node.kubernetes.io/not-ready", self.not_ready),
            ("node.kubernetes.io/unreachable", self.unreachable),
        ] {
            let tolerated = items(&pod["spec"]["tolerations"]).iter().any(|t| tolerates(t, key));
            if !tolerated {
                array_mut(&mut pod["spec"], "tolerations").push(json!({
                    "key": key,
                    "operator": "Exists",
                    "effect": "NoExecute",
                    "tolerationSeconds": seconds.unwrap_or(DEFAULT_SECONDS),
                }));
            }
        }
        Ok(())
    }
}

fn tolerates(toleration: &Value, key: &str) -> bool {
    let same_key = text(&toleration["key"]).is_empty() || text(&toleration["key"]) == key;
    same_key && matches!(text(&toleration["effect"]), "" | "NoExecute")
}
