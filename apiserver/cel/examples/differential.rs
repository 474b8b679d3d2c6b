//! Compares this crate with upstream's CEL. Reads the answers of `tests/e2e/testdata/cel-oracle` from standard input,
//! and fails if a verdict or a value differs in a new way. `make cel-diff` runs both.

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, Write};

use cel::{Bindings, Budget, Env};
use serde_json::Value;

const UNEXPECTED: &str = "UNEXPECTED";

/// The known differences. Each has texts of which one occurs in the description of such a difference.
const KNOWN: &[(&str, &[&str])] = &[
    ("protobuf messages cannot be constructed", &["undeclared reference to 'google"]),
    ("a fraction cannot be a map key", &["unsupported key type: double"]),
    ("a timestamp is written in UTC", &["+02:00"]),
    ("every whole quantity is an integer", &["cannot convert value to integer", "quantity('1.5Mi')"]),
    ("`%e` and `%f` write infinity and NaN differently", &["∞", "   NaN"]),
    ("the cost of `flatten` does not grow with its depth", &["cost limit exceeded"]),
    ("names of time zones ignore case", &["\"run\" \"unknown time zone"]),
    (
        "a list with NaN has no minimum or maximum",
        &[".min()\"\tupstream: null null", ".max()\"\tupstream: null null"],
    ),
    ("subtracting the smallest integer from a quantity does not wrap", &[".sub((-9223372036854775808))"]),
    ("a list may mix optional types", &["expected type 'optional_type"]),
    (
        "a wrong constant or format is found only if it is evaluated",
        &[
            "\"run\" \"type conversion error",
            ".orValue((uint((-",
            ".or((optional.ofNonZeroValue(string((b",
            "invalid qualifier",
            "arguments supplied to string.format",
        ],
    ),
];

/// Returns the result, or the stage that failed and its error.
fn evaluate(expression: &str) -> Result<Value, (&'static str, String)> {
    let program = Env::new().compile(expression).map_err(|error| ("compile", error.to_string()))?;
    let result = program.eval(&Bindings::new(), &mut Budget::new(cel::RUNTIME_COST_BUDGET));
    result.map(cel::Output::into_json).map_err(|error| ("run", error.to_string()))
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut out = io::stdout().lock();
    let mut counts: BTreeMap<(String, &str), usize> = BTreeMap::new();
    for line in io::stdin().lines() {
        let upstream: Value = serde_json::from_str(&line?)?;
        let expression = upstream["expression"].as_str().ok_or("an answer has no expression")?;
        let own = evaluate(expression);
        let description =
            format!("{expression:?}\tupstream: {} {}\txebec: {own:?}", upstream["failed"], upstream["value"]);
        let known = KNOWN.iter().find(|(_, texts)| texts.iter().any(|text| description.contains(text)));
        let outcome = match (&own, upstream["failed"].as_str(), known) {
            (Ok(value), None, _) if upstream["value"] == *value => "same value",
            (Err((stage, _)), Some(failed), _) if *stage == failed => "both fail",
            (Err(_), Some(_), _) => "both fail, but only one at compile time",
            (_, _, Some((difference, _))) => difference,
            _ => {
                writeln!(out, "{description}")?;
                UNEXPECTED
            }
        };
        *counts.entry((upstream["source"].to_string(), outcome)).or_default() += 1;
    }
    for ((source, outcome), count) in &counts {
        writeln!(out, "{source:12}{count:6}  {outcome}")?;
    }
    if counts.is_empty() || counts.keys().any(|(_, outcome)| *outcome == UNEXPECTED) {
        return Err("there are unexpected differences, or no answers".into());
    }
    Ok(())
}
