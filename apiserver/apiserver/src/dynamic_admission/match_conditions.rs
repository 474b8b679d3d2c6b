//! The `matchConditions` of a webhook or a policy. The upstream counterpart is `plugin/webhook/matchconditions`.

use cel::Bindings;
use kinds::Expression;

use super::cost_limit::Meter;

/// Returns whether all conditions hold. One that does not hold overrides the errors of the others.
pub(super) fn hold(
    conditions: &[Expression],
    bindings: &Bindings<'_>,
    meter: &Meter,
) -> Result<bool, String> {
    let (mut budget, mut errors) = (meter.budget(cel::MATCH_CONDITIONS_COST_BUDGET), Vec::new());
    for condition in conditions {
        match meter.eval(condition, bindings, &mut budget) {
            Ok(result) if result.as_bool() == Some(false) => return Ok(false),
            Ok(_) => {}
            Err(error) => errors.push(error),
        }
    }
    errors.dedup();
    match errors.len() {
        0 => Ok(true),
        1 => Err(errors.remove(0)),
        _ => Err(format!("[{}]", errors.join(", "))),
    }
}
