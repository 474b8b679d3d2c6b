//! Distinguishes a stop of the worker, after which pods keep running, from a shutdown of its host, before which they are
//! terminated. Upstream's kubelet takes an inhibitor lock from logind instead; a unit's stop job delays a shutdown too.

use std::time::Duration;

use anyhow::{Result, ensure};
use clap::Args;
use cluster::flags::duration::duration;
use kubelet::ShutdownConfig;
use tokio::process::Command;
use tokio::signal::unix::Signal;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time beyond the grace period after which the worker exits even if the kubelet has not finished.
const EXIT_SLACK: Duration = Duration::from_secs(10);

/// The flags of graceful node shutdown, named after the kubelet's settings.
#[derive(Args, Clone, Debug)]
pub(crate) struct ShutdownArgs {
    /// Time for terminating pods when systemd shuts the host down [default: pods are not terminated].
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
    if !config.grace_period.is_zero() && is_host_stopping().await {
        config.requested.cancel();
        tokio::time::sleep(config.grace_period.saturating_add(EXIT_SLACK)).await;
    }
}

async fn is_host_stopping() -> bool {
    let state = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    matches!(tokio::time::timeout(SYSTEMCTL_TIMEOUT, state).await, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}
