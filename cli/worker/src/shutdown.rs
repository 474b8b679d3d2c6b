//! Distinguishes a stop of the worker, after which pods keep running, from a shutdown of its host, before which they are
//! terminated. Upstream's kubelet takes an inhibitor lock from logind instead; a unit's stop job delays a shutdown too.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use cluster::flags::duration::duration;
use cluster::systemd::is_host_stopping;
use kubelet::ShutdownConfig;
use tokio::signal::unix::Signal;

/// Time beyond the grace period after which the worker exits even if the kubelet has not finished.
const EXIT_SLACK: Duration = Duration::from_secs(10);

/// The flags of graceful node shutdown, named after the kubelet's settings.
#[derive(Args, Clone, Debug)]
pub(crate) struct ShutdownArgs {
    /// Time for terminating pods when systemd shuts the host down [default: containers get up to 10s to exit, and
    /// start again after the boot].
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    shutdown_grace_period: Option<Duration>,
    /// The last part of --shutdown-grace-period, which is reserved for pods with a system-critical priority.
    #[arg(long, value_name = "DURATION", value_parser = duration, requires = "shutdown_grace_period")]
    shutdown_grace_period_critical_pods: Option<Duration>,
}

impl ShutdownArgs {
    pub(crate) fn config(&self) -> Result<ShutdownConfig> {
        let grace_period = self.shutdown_grace_period.unwrap_or_default();
        let critical_pods_grace_period = self.shutdown_grace_period_critical_pods.unwrap_or_default();
        ensure!(
            critical_pods_grace_period <= grace_period,
            "--shutdown-grace-period-critical-pods must not exceed --shutdown-grace-period, which includes it"
        );
        Ok(ShutdownConfig { grace_period, critical_pods_grace_period, ..ShutdownConfig::default() })
    }
}

/// Returns when the worker must exit after SIGTERM. If the host is shutting down, the kubelet exits first.
pub(crate) async fn terminated(mut terminate: Signal, config: ShutdownConfig) {
    terminate.recv().await;
    if is_host_stopping().await {
        config.requested.cancel();
        tokio::time::sleep(config.grace_period.saturating_add(EXIT_SLACK)).await;
    }
}
