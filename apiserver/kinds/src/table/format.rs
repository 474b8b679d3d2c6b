//! How durations, selectors and lists are written in cells.

use apimachinery::selector::LabelSelector;
use apimachinery::time;
use serde_json::Value;

use crate::json::{entries, text};

/// A duration as upstream writes ages: precise while it is short, coarse when it is long.
pub fn human_duration(seconds: i64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3600, seconds / 86400);
    match seconds {
        ..-1 => "<invalid>".to_owned(),
        -1 => "0s".to_owned(),
        0..120 => format!("{seconds}s"),
        120..600 => with_rest(minutes, "m", seconds % 60, "s"),
        600..10_800 => format!("{minutes}m"),
        10_800..28_800 => with_rest(hours, "h", minutes % 60, "m"),
        28_800..172_800 => format!("{hours}h"),
        172_800..691_200 => with_rest(days, "d", hours % 24, "h"),
        691_200..63_072_000 => format!("{days}d"),
        63_072_000..252_288_000 => with_rest(days / 365, "y", days % 365, "d"),
        _ => format!("{}y", days / 365),
    }
}

fn with_rest(whole: i64, unit: &str, rest: i64, rest_unit: &str) -> String {
    if rest == 0 { format!("{whole}{unit}") } else { format!("{whole}{unit}{rest}{rest_unit}") }
}

/// The time since an RFC 3339 time.
pub(crate) fn since(timestamp: &str, now: i64) -> String {
    match time::parse_time(timestamp) {
        Some(then) => human_duration(now - then),
        None => "<unknown>".to_owned(),
    }
}

/// A map of labels, or `<none>`.
pub(crate) fn labels(labels: &Value) -> String {
    let pairs: Vec<String> =
        entries(labels, &[]).map(|(key, value)| format!("{key}={}", text(value, &[]))).collect();
    if pairs.is_empty() { "<none>".to_owned() } else { pairs.join(",") }
}

/// A label selector, or `<none>`.
pub(crate) fn selector(selector: &Value) -> String {
    match selector_or_empty(selector) {
        empty if empty.is_empty() => "<none>".to_owned(),
        selector => selector,
    }
}

/// A label selector, or nothing.
pub(crate) fn selector_or_empty(selector: &Value) -> String {
    if selector.is_null() {
        return String::new();
    }
    match LabelSelector::from_value(Some(selector)) {
        Ok(selector) => selector.to_string(),
        Err(_) => "<error>".to_owned(),
    }
}

/// The texts of one field of all items.
pub(crate) fn join(items: &[Value], field: &str, separator: &str) -> String {
    let texts: Vec<&str> = items.iter().map(|item| text(item, &[field])).collect();
    texts.join(separator)
}

/// A list of texts with commas.
pub(crate) fn words(items: &[Value]) -> String {
    let texts: Vec<&str> = items.iter().filter_map(Value::as_str).collect();
    texts.join(",")
}

/// The first `max` of a list and how many more there are.
pub(crate) fn first_of(items: &[String], max: usize, empty: &str) -> String {
    if items.is_empty() {
        empty.to_owned()
    } else if items.len() > max {
        format!("{} + {} more...", items[..max].join(","), items.len() - max)
    } else {
        items.join(",")
    }
}
