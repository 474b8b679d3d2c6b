//! Collectors for values that are read at scrape time, like client_golang's `GaugeFunc` and `CounterFunc`.

use std::fmt;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{
    DescriptorEncoder, EncodeCounterValue, EncodeGaugeValue, EncodeLabelSet, MetricEncoder, NoLabelSet,
};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use crate::counters::HistogramSnapshot;

/// Registers `collect` to be called on every scrape of `registry`.
pub fn register_collector(
    registry: &mut Registry,
    collect: impl Fn(&mut Scrape<'_>) -> fmt::Result + Send + Sync + 'static,
) {
    registry.register_collector(Box::new(FnCollector(collect)));
}

struct FnCollector<F>(F);

impl<F> fmt::Debug for FnCollector<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FnCollector").finish_non_exhaustive()
    }
}

impl<F: Fn(&mut Scrape<'_>) -> fmt::Result + Send + Sync + 'static> Collector for FnCollector<F> {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        self.0(&mut Scrape(encoder))
    }
}

/// A scrape in progress. Every method takes the metric name exactly as it is scraped, so the name of a counter
/// ends in `_total`.
#[derive(Debug)]
pub struct Scrape<'a>(DescriptorEncoder<'a>);

impl Scrape<'_> {
    /// Emits a gauge.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl EncodeGaugeValue) -> fmt::Result {
        self.0.encode_descriptor(name, help, None, MetricType::Gauge)?.encode_gauge(&value)
    }

    /// Emits a counter.
    pub fn counter(&mut self, name: &str, help: &str, value: impl EncodeCounterValue) -> fmt::Result {
        self.describe_counter(name, help)?.encode_counter::<NoLabelSet, _, u64>(&value, None)
    }

    /// Emits a counter with one series per label set.
    pub fn counter_family<L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (L, u64)>,
    ) -> fmt::Result {
        let mut metric = self.describe_counter(name, help)?;
        series.into_iter().try_for_each(|(labels, value)| {
            metric.encode_family(&labels)?.encode_counter::<NoLabelSet, _, u64>(&value, None)
        })
    }

    /// Emits a latency histogram, in seconds.
    pub fn histogram(&mut self, name: &str, help: &str, histogram: &HistogramSnapshot) -> fmt::Result {
        encode_histogram(self.0.encode_descriptor(name, help, None, MetricType::Histogram)?, histogram)
    }

    /// Emits a latency histogram, in seconds, with one series per label set.
    pub fn histogram_family<'h, L: EncodeLabelSet>(
        &mut self,
        name: &str,
        help: &str,
        series: impl IntoIterator<Item = (L, &'h HistogramSnapshot)>,
    ) -> fmt::Result {
        let mut metric = self.0.encode_descriptor(name, help, None, MetricType::Histogram)?;
        series
            .into_iter()
            .try_for_each(|(labels, histogram)| encode_histogram(metric.encode_family(&labels)?, histogram))
    }

    fn describe_counter<'s>(
        &'s mut self,
        name: &'s str,
        help: &str,
    ) -> Result<MetricEncoder<'s>, fmt::Error> {
        // The encoder appends the suffix itself.
        let name = name.strip_suffix("_total").unwrap_or(name);
        self.0.encode_descriptor(name, help, None, MetricType::Counter)
    }
}

fn encode_histogram(mut metric: MetricEncoder<'_>, histogram: &HistogramSnapshot) -> fmt::Result {
    // The encoder expects non-cumulative counts and adds the `+Inf` bucket.
    let mut previous = 0;
    let buckets = histogram.buckets.iter().map(|&(bound, cumulative)| {
        (bound.as_secs_f64(), cumulative.saturating_sub(std::mem::replace(&mut previous, cumulative)))
    });
    let buckets: Vec<_> = buckets.collect();
    metric.encode_histogram::<NoLabelSet>(histogram.total.as_secs_f64(), histogram.count, &buckets, None)
}
