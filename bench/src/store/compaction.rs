//! Measures write latency with and without concurrent compaction. The windows alternate so that host noise
//! affects both equally.

use std::time::Duration;

use anyhow::{Result, anyhow};
use serde::{Deserialize, Serialize};

use super::client::revision;
use super::figures::Figures;
use super::grpc::Connection;
use super::load::Load;
use super::message::{CompactionRequest, HeaderOnly, RangeRequest, path};
use super::target::Target;

/// The result of the compaction workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Compaction {
    /// The number of windows of each kind.
    pub(crate) windows: usize,
    /// The total number of revisions compacted.
    pub(crate) revisions: i64,
    /// The median p99 latency of the windows with compaction, and below, without.
    pub(crate) p99_us_with: f64,
    pub(crate) p99_us_without: f64,
    /// The duration of the slowest physical compaction.
    pub(crate) longest: Duration,
}

/// Compacts the existing history in `windows` equal steps, each at the start of a window of `load`.
pub(crate) fn compact_under_load(
    load: &Load,
    windows: usize,
    target: &Target,
) -> Result<(Compaction, Vec<Figures>)> {
    let now = call(target.first(), |connection| async move {
        let request = RangeRequest { key: "/".into(), ..RangeRequest::default() };
        let response: HeaderOnly = connection.unary(path::RANGE, &request).await?;
        revision(response.header)
    })?;
    let mut figures = Vec::new();
    let (mut with, mut without) = (Vec::new(), Vec::new());
    let mut longest = Duration::ZERO;
    for window in 1..=windows {
        let plain = Load { name: format!("{}-without", load.name), ..load.clone() };
        let plain = plain.run(target)?;
        without.push(plain.p99_us);
        figures.push(plain);

        let up_to = now / windows as i64 * window as i64;
        let concurrent = Load { name: format!("{}-with", load.name), ..load.clone() };
        let (figure, compacting) = concurrent.run_with(target, || {
            let first = target.first().to_owned();
            Ok(std::thread::spawn(move || {
                let begun = std::time::Instant::now();
                let request = CompactionRequest { revision: up_to, physical: true };
                call(&first, |connection| async move {
                    let _: HeaderOnly = connection.unary(path::COMPACT, &request).await?;
                    Ok(())
                })?;
                anyhow::Ok(begun.elapsed())
            }))
        })?;
        let took = compacting.join().map_err(|_| anyhow!("the compaction thread panicked"))??;
        longest = longest.max(took);
        with.push(figure.p99_us);
        figures.push(figure);
    }
    let compaction = Compaction {
        windows,
        revisions: now,
        p99_us_with: median(&with),
        p99_us_without: median(&without),
        longest,
    };
    Ok((compaction, figures))
}

/// Returns the median, or 0 for an empty slice.
pub(crate) fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => 0.0,
        len if len.is_multiple_of(2) => (sorted[len / 2 - 1] + sorted[len / 2]) / 2.0,
        len => sorted[len / 2],
    }
}

fn call<T, F: Future<Output = Result<T>>>(endpoint: &str, make: impl FnOnce(Connection) -> F) -> Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async { make(Connection::open(endpoint).await?).await })
}

#[cfg(test)]
mod tests {
    #[test]
    fn median_of_odd_even_and_empty() {
        assert_eq!(super::median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(super::median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert_eq!(super::median(&[]), 0.0);
    }
}
