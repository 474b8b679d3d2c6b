//! Fetches the metrics of the controller process for the master's `/metrics`.

use std::time::Duration;

use apiserver::MetricsSource;
use async_trait::async_trait;
use tokio::sync::watch;

use super::protocol::View;

/// How long a scrape waits for the controller process before it omits its metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks the controller process for its metrics through the [`View`], and waits for its report.
pub(super) struct ControllerMetrics {
    pub(super) view: watch::Sender<View>,
    /// The latest report, in the Prometheus text format.
    pub(super) reports: watch::Receiver<String>,
}

#[async_trait]
impl MetricsSource for ControllerMetrics {
    async fn scrape(&self) -> String {
        let mut reports = self.reports.clone();
        reports.mark_unchanged();
        self.view.send_modify(|view| view.scrapes += 1);
        match tokio::time::timeout(SCRAPE_TIMEOUT, reports.changed()).await {
            Ok(Ok(())) => reports.borrow().clone(),
            _ => String::new(),
        }
    }
}
