//! Prometheus metrics of the agents. The upstream counterpart is `k8s.io/component-base/metrics`.
//!
//! As upstream, a process has one registry. A metric is a `static` that registers itself on first use. Label
//! values must come from a bounded set, because series are never removed.
//!
//! ```
//! use client::metrics::{self, Counter, Metric};
//!
//! static SYNCS: Metric<Counter, 1> = Metric::new("example_syncs", "Syncs.", ["result"], Counter::default);
//! SYNCS.with(["success"]).inc();
//! assert!(metrics::encode().contains("\nexample_syncs_total{result=\"success\"} 1\n"));
//! ```

use std::sync::atomic::AtomicU64;
use std::sync::{Arc, LazyLock, OnceLock, Weak};

use component_base::env;
use parking_lot::Mutex;
use prometheus_client::encoding::prometheus_text;
pub use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
pub use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{self, Registry};

/// A gauge with a floating-point value.
pub type Gauge = prometheus_client::metrics::gauge::Gauge<f64, AtomicU64>;

type Labels = Vec<(&'static str, String)>;
type Refresh = dyn Fn() + Send + Sync;

static REGISTRY: LazyLock<Mutex<Registry>> = LazyLock::new(Mutex::default);
static REFRESHES: Mutex<Vec<Weak<Refresh>>> = Mutex::new(Vec::new());

/// A family of series of type `M` with `N` labels.
pub struct Metric<M, const N: usize> {
    name: &'static str,
    help: &'static str,
    labels: [&'static str; N],
    new_series: fn() -> M,
    family: OnceLock<Family<Labels, M>>,
}

impl<M: Clone, const N: usize> Metric<M, N>
where
    Family<Labels, M>: registry::Metric,
{
    /// Declares a metric. The name of a counter is given without `_total`.
    pub const fn new(
        name: &'static str,
        help: &'static str,
        labels: [&'static str; N],
        new_series: fn() -> M,
    ) -> Self {
        Metric { name, help, labels, new_series, family: OnceLock::new() }
    }

    /// Returns the series with these label values.
    pub fn with(&self, values: [&str; N]) -> M {
        let family = self.family.get_or_init(|| {
            let family = Family::new_with_constructor(self.new_series);
            REGISTRY.lock().register(self.name, self.help.trim_end_matches('.'), family.clone());
            family
        });
        family.get_or_create_owned(&self.labels.into_iter().zip(values.map(str::to_owned)).collect())
    }
}

/// Returns a histogram with client_golang's default buckets, from 5 ms to 10 s.
pub fn default_histogram() -> Histogram {
    Histogram::new([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0])
}

/// Returns the current time in seconds since the Unix epoch, for `*_timestamp_seconds` gauges.
pub fn unix_seconds() -> f64 {
    env::now().as_duration().as_secs_f64()
}

/// Keeps a function of [`before_scrape`] registered.
#[must_use]
pub struct ScrapeHook {
    _refresh: Arc<Refresh>,
}

/// Calls `refresh` before each scrape until the result is dropped, for gauges that are computed on demand.
pub fn before_scrape(refresh: impl Fn() + Send + Sync + 'static) -> ScrapeHook {
    let refresh: Arc<Refresh> = Arc::new(refresh);
    let mut all = REFRESHES.lock();
    all.retain(|other| other.strong_count() > 0);
    all.push(Arc::downgrade(&refresh));
    ScrapeHook { _refresh: refresh }
}

/// Lets `register` add collectors of its own to the registry.
pub fn extend(register: impl FnOnce(&mut Registry)) {
    register(&mut REGISTRY.lock());
}

/// Renders all metrics of this process in the Prometheus text format.
pub fn encode() -> String {
    let refreshes: Vec<_> = REFRESHES.lock().iter().filter_map(Weak::upgrade).collect();
    refreshes.iter().for_each(|refresh| refresh());
    let mut text = String::new();
    // Writing to a `String` cannot fail.
    let _ = prometheus_text::encode(&mut text, &REGISTRY.lock());
    text
}
