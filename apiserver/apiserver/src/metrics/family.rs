//! Registration of metric families.

use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Metric, Registry};

/// The names and values of the labels of one series.
pub(super) type Labels = Vec<(&'static str, String)>;

/// Registers `metric` and returns it.
pub(super) fn registered<M: Metric + Clone>(registry: &mut Registry, name: &str, help: &str, metric: M) -> M {
    registry.register(name, help, metric.clone());
    metric
}

/// Registers a family of histograms that `new` creates.
pub(super) fn histograms(
    registry: &mut Registry,
    name: &str,
    help: &str,
    new: fn() -> Histogram,
) -> Family<Labels, Histogram> {
    registered(registry, name, help, Family::new_with_constructor(new))
}
