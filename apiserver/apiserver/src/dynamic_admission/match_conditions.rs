//! The `matchConditions` of a webhook. The upstream counterpart is `plugin/webhook/matchconditions`.

use admission::AdmissionRequest;
use apimachinery::ApiError;
use serde_json::Value;

use super::context::AdmissionContext;
use super::matching::{Match, items};

/// CEL expressions that must all hold.
pub(crate) struct MatchConditions(usize);

impl MatchConditions {
    pub(crate) fn compile(conditions: &Value) -> MatchConditions {
        MatchConditions(items(conditions).count())
    }

    /// Returns whether all conditions hold. The inner error is subject to the failure policy.
    pub(crate) async fn evaluate(
        &self,
        _context: &AdmissionContext<'_>,
        _request: &AdmissionRequest,
        _found: &Match,
    ) -> Result<Result<bool, String>, ApiError> {
        Ok(if self.0 == 0 { Ok(true) } else { Err("match conditions are not supported".to_owned()) })
    }
}
