//! Phase transition timestamps of PersistentVolumes (KEP-3762).

use apimachinery::{ApiError, time};
use serde_json::{Value, json};

use crate::hooks::{HookContext, SideOps, StorageHook};

const TRANSITION_TIME: &str = "lastPhaseTransitionTime";

/// Sets `status.lastPhaseTransitionTime` when the phase changes, unless the client set it in the same write.
pub(crate) struct PhaseTransitionTime;

impl StorageHook for PhaseTransitionTime {
    fn before_commit(
        &self,
        context: &HookContext<'_>,
        old: Option<&Value>,
        new: Option<&mut Value>,
    ) -> Result<SideOps, ApiError> {
        if let Some(new) = new {
            let before = old.map_or(&Value::Null, |old| &old["status"]);
            let timestamp = &new["status"][TRANSITION_TIME];
            let is_explicit = !timestamp.is_null() && *timestamp != before[TRANSITION_TIME];
            if new["status"]["phase"] != before["phase"] && !is_explicit {
                new["status"][TRANSITION_TIME] =
                    json!(time::format_time(context.environment.now().as_second()));
            }
        }
        Ok(SideOps::default())
    }
}
