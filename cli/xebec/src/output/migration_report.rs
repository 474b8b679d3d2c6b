//! The report of `xebec import` and `xebec export`.

use registry::migration::Converted;
use serde_json::{Value, json};

use crate::output::table;

/// Lists the objects that were converted by resource, and each key that was not.
pub(crate) fn render(verb: &str, converted: &Converted) -> String {
    let mut rows = vec![vec!["RESOURCE".to_owned(), "OBJECTS".to_owned()]];
    rows.extend(converted.objects.iter().map(|(resource, count)| vec![resource.clone(), count.to_string()]));
    let mut lines = table::lines(&rows);
    for (reason, keys) in &converted.skipped {
        lines.push(format!("not {verb}: {reason}"));
        lines.extend(keys.iter().map(|key| format!("  {}", key.escape_debug())));
    }
    let (objects, skipped) = (converted.objects.values(), converted.skipped.values().map(Vec::len));
    lines.push(format!("{verb} {} objects, skipped {}", objects.sum::<usize>(), skipped.sum::<usize>()));
    lines.join("\n")
}

/// Returns the same for `--output`.
pub(crate) fn to_value(converted: &Converted) -> Value {
    json!({"objects": converted.objects, "skipped": converted.skipped})
}
