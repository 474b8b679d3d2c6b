//! Formatting that all parts of a report share.

use std::ops::Range;

/// Escapes text for an element or a quoted attribute.
pub(super) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Formats nanoseconds as in `1.25 s`.
pub(super) fn seconds(nanos: u64) -> String {
    format!("{:.2} s", nanos as f64 / 1e9)
}

/// Returns the length of an interval. One from a file may end before it starts.
pub(super) fn length(time: &Range<u64>) -> u64 {
    time.end.saturating_sub(time.start)
}
