//! The background task that creates and restores the bootstrap objects, like upstream's post-start hooks.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::state::ServerState;

/// Delay between bootstrap attempts.
const BOOTSTRAP_RETRY: Duration = Duration::from_millis(250);

/// Interval between checks for deleted bootstrap objects.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Creates the bootstrap objects, retrying until it succeeds, then recreates the essential ones whenever they
/// are deleted. Runs until `stop` is canceled.
pub(crate) async fn run(server: Arc<ServerState>, stop: CancellationToken) {
    loop {
        let attempt = tokio::select! {
            () = stop.cancelled() => return,
            attempt = registry::bootstrap(
                &server.registry, server.service_port, admission::system_priority_classes()
            ) => attempt,
        };
        match attempt {
            Ok(()) => {
                server.readiness.mark_bootstrapped();
                stop.run_until_cancelled(restore(&server)).await;
                return;
            }
            Err(error) if error.code == 504 => tracing::debug!(%error, "bootstrap is waiting for quorum"),
            Err(error) => tracing::warn!(%error, "bootstrap failed; retrying"),
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(BOOTSTRAP_RETRY) => {}
        }
    }
}

async fn restore(server: &ServerState) {
    loop {
        tokio::time::sleep(RESTORE_INTERVAL).await;
        if let Err(error) = registry::bootstrap::restore(&server.registry, server.service_port).await {
            tracing::debug!(%error, "failed to recreate deleted bootstrap objects");
        }
    }
}
