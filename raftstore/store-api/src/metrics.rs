//! Prometheus metrics.
//!
//! A server owns one [`Registry`], its components register their metrics in it, and [`encode`] renders it for
//! `/metrics`. [`register`] adds the store's metrics, which use etcd's names wherever the meaning is the same
//! so that etcd dashboards and alerts work unchanged. To add a store metric, add a line to `metrics/store.rs`.
//!
//! ```
//! use store_api::metrics::{self, Registry};
//!
//! let mut registry = Registry::default();
//! metrics::register_process(&mut registry);
//! assert!(metrics::encode(&registry).contains("\nprocess_open_fds "));
//! ```

mod process;
mod scrape;
mod store;

use prometheus_client::encoding::prometheus_text;
pub use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
pub use prometheus_client::registry::Registry;

pub use self::process::register_process;
pub use self::scrape::{Scrape, register_collector};
pub use self::store::register;
pub use crate::counters::{DurationHistogram, HistogramSnapshot, OpCounts, PeerTraffic, StoreCounters};

/// Renders `registry` in the Prometheus text format 0.0.4. Serve the result as [`CONTENT_TYPE`].
pub fn encode(registry: &Registry) -> String {
    let mut text = String::with_capacity(16 * 1024);
    // Writing to a `String` cannot fail, and collectors only propagate write errors.
    let _ = prometheus_text::encode(&mut text, registry);
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn scraped(collect: impl Fn(&mut Scrape<'_>) -> std::fmt::Result + Send + Sync + 'static) -> String {
        let mut registry = Registry::default();
        register_collector(&mut registry, collect);
        encode(&registry)
    }

    #[test]
    fn names_are_scraped_as_given() {
        let text = scraped(|scrape| {
            scrape.counter("a_total", "A.", 1_u64)?;
            scrape.gauge("b_total", "B.", 2_u64)
        });
        assert_eq!(
            text,
            "# HELP a_total A.\n# TYPE a_total counter\na_total 1\n\
             # HELP b_total B.\n# TYPE b_total gauge\nb_total 2\n"
        );
    }

    #[test]
    fn histograms_are_encoded_with_and_without_labels() {
        let histogram = || HistogramSnapshot {
            count: 3,
            total: Duration::from_millis(1500),
            buckets: vec![(Duration::from_micros(100), 1), (Duration::from_millis(1), 2)],
        };
        assert_eq!(
            scraped(move |scrape| scrape.histogram("a", "A.", &histogram())),
            "# HELP a A.\n# TYPE a histogram\n\
             a_bucket{le=\"0.0001\"} 1\na_bucket{le=\"0.001\"} 2\na_bucket{le=\"+Inf\"} 3\n\
             a_sum 1.5\na_count 3\n"
        );
        let text = scraped(move |scrape| scrape.histogram_family("a", "A.", [([("To", "f")], &histogram())]));
        assert!(text.contains("a_bucket{To=\"f\",le=\"0.001\"} 2\n"), "{text}");
        assert!(text.ends_with("a_sum{To=\"f\"} 1.5\na_count{To=\"f\"} 3\n"), "{text}");
    }
}
