//! The Prometheus text format with sample timestamps, which `prometheus-client` cannot encode. Scrapers compute
//! rates from the time of measurement.

use std::collections::BTreeMap;
use std::fmt::{self, Display, Write};

use jiff::Timestamp;

/// Samples, grouped by metric.
#[derive(Default)]
pub(super) struct Exposition(BTreeMap<&'static str, String>);

impl Exposition {
    /// Adds a sample. A metric whose name ends in `_total` is a counter, and any other a gauge. Prometheus keeps
    /// a sample that has a time for five minutes after its series has ended.
    pub(super) fn add(
        &mut self,
        name: &'static str,
        labels: &[(&str, &str)],
        value: impl Display,
        at: impl Into<Option<Timestamp>>,
    ) {
        let mut pairs = Vec::new();
        for (label, text) in labels {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            pairs.push(format!("{label}=\"{text}\""));
        }
        let labels = if pairs.is_empty() { String::new() } else { format!("{{{}}}", pairs.join(",")) };
        let time = at.into().map_or_else(String::new, |at| format!(" {}", at.as_millisecond()));
        // Writing to a String cannot fail.
        let _ = writeln!(self.0.entry(name).or_default(), "{name}{labels} {value}{time}");
    }
}

impl Display for Exposition {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, samples) in &self.0 {
            let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
            write!(out, "# TYPE {name} {kind}\n{samples}")?;
        }
        Ok(())
    }
}
