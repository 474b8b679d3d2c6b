//! Formatting of durations, selectors and lists in table cells.

use apimachinery::selector::LabelSelector;
use serde_json::Value;

use crate::json::{entries, text};

/// Formats a duration with decreasing precision, like `HumanDuration` in
/// `k8s.io/apimachinery/pkg/util/duration`.
pub fn human_duration(seconds: i64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86400);
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 => with_remainder(minutes, "m", seconds % 60, "s"),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => with_remainder(hours, "h", minutes % 60, "m"),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => with_remainder(days, "d", hours % 24, "h"),
        691_200..63_072_000 => format!("{days}d"),
        63_072_000..252_288_000 => with_remainder(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

fn with_remainder(whole: i64, unit: &str, rest: i64, rest_unit: &str) -> String {
    if rest == 0 { format!("{whole}{unit}") } else { format!("{whole}{unit}{rest}{rest_unit}") }
}

/// Formats a map of labels, or `<none>` if it is empty.
pub(crate) fn labels(labels: &Value) -> String {
    let pairs: Vec<String> =
        entries(labels, &[]).map(|(key, value)| format!("{key}={}", text(value, &[]))).collect();
    if pairs.is_empty() { "<none>".to_owned() } else { pairs.join(",") }
}

/// Formats a label selector, or `<none>` if it is empty.
pub(crate) fn selector(selector: &Value) -> String {
    match selector_or_empty(selector) {
        empty if empty.is_empty() => "<none>".to_owned(),
        selector => selector,
    }
}

/// Formats a label selector, or returns the empty string if it is null.
pub(crate) fn selector_or_empty(selector: &Value) -> String {
    if selector.is_null() {
        return String::new();
    }
    match LabelSelector::from_value(Some(selector)) {
        Ok(selector) => selector.to_string(),
        Err(_) => "<error>".to_owned(),
    }
}

/// Joins one string field of all items.
pub(crate) fn join(items: &[Value], field: &str, separator: &str) -> String {
    let texts: Vec<&str> = items.iter().map(|item| text(item, &[field])).collect();
    texts.join(separator)
}

/// Joins a list of strings with commas.
pub(crate) fn join_strings(items: &[Value]) -> String {
    let texts: Vec<&str> = items.iter().filter_map(Value::as_str).collect();
    texts.join(",")
}

/// Number of items that [`first_of`] shows.
pub(crate) const SHOWN: usize = 3;

/// Formats the first of `count` items followed by the number of omitted ones. `items` holds at least those shown.
pub(crate) fn first_of(items: &[String], count: usize, empty: &str) -> String {
    if items.is_empty() {
        empty.to_owned()
    } else if count > SHOWN {
        format!("{} + {} more...", items[..SHOWN].join(","), count - SHOWN)
    } else {
        items.join(",")
    }
}

/// Formats a string or a number as is, or returns `absent` for null.
pub(crate) fn scalar_or(value: &Value, absent: &str) -> String {
    match value {
        Value::Null => absent.to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}
