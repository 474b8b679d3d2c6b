//! The background task that creates and restores the bootstrap objects, like upstream's post-start hooks.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::ApiError;
use registry::Registry;
use registry::bootstrap::flow_control::{self, Configuration};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::state::ServerState;

/// Delay between bootstrap attempts.
const BOOTSTRAP_RETRY: Duration = Duration::from_millis(250);

/// Interval between checks for deleted bootstrap objects.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the default FlowSchemas and priority levels are restored, the same as upstream's.
const FLOW_DEFAULTS_INTERVAL: Duration = Duration::from_secs(60);

/// Creates the bootstrap objects, retrying until it succeeds, then recreates the essential ones whenever they
/// are deleted. Runs until `stop` is canceled.
pub(crate) async fn run(server: Arc<ServerState>, stop: CancellationToken) {
    loop {
        let attempt = tokio::select! {
            () = stop.cancelled() => return,
            attempt = Box::pin(create_objects(&server)) => attempt,
        };
        match attempt {
            Ok(()) => {
                server.flow_control.reload(&server.registry, &mut Configuration::default());
                server.readiness.mark_bootstrapped();
                let maintenance =
                    futures::future::join(restore(&server), maintain_flow_control(&server.registry));
                stop.run_until_cancelled(maintenance).await;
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

async fn create_objects(server: &ServerState) -> Result<(), ApiError> {
    registry::bootstrap(
        &server.registry,
        server.service_port,
        server.has_local_path,
        admission::system_priority_classes(),
    )
    .await?;
    server.aggregator.bootstrap().await
}

async fn restore(server: &ServerState) {
    loop {
        tokio::time::sleep(RESTORE_INTERVAL).await;
        if let Err(error) = registry::bootstrap::restore(&server.registry, server.service_port).await {
            tracing::debug!(%error, "failed to recreate deleted bootstrap objects");
        }
    }
}

/// Restores the default flow control objects, and updates the `Dangling` conditions after each change.
async fn maintain_flow_control(registry: &Registry) {
    let (mut ensured, mut seen) = (Instant::now(), Configuration::default());
    loop {
        tokio::time::sleep(RESTORE_INTERVAL).await;
        let pass = async {
            if ensured.elapsed() >= FLOW_DEFAULTS_INTERVAL {
                ensured = Instant::now();
                flow_control::ensure_defaults(registry).await?;
            }
            let stored = Configuration::read(registry)?;
            if stored != seen {
                flow_control::update_conditions(registry, &stored).await?;
                seen = stored;
            }
            Ok::<(), ApiError>(())
        };
        if let Err(error) = pass.await {
            tracing::debug!(%error, "failed to update flow control objects");
        }
    }
}
