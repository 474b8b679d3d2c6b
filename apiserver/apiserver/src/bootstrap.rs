//! The background task that creates and restores the bootstrap objects, like upstream's post-start hooks.

use std::time::Duration;

use apimachinery::ApiError;
use component_base::{Backoff, Task};
use registry::Registry;
use registry::bootstrap::flow_control::{self, Configuration};
use tokio::time::Instant;

use crate::state::ServerState;

/// Delay between bootstrap attempts.
const BOOTSTRAP_RETRY: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_millis(250));

/// Interval between checks for deleted bootstrap objects.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the default FlowSchemas and priority levels are restored, the same as upstream's.
const FLOW_DEFAULTS_INTERVAL: Duration = Duration::from_secs(60);

/// Creates the bootstrap objects, retrying until it succeeds, then recreates the essential ones whenever they
/// are deleted. Runs until it is dropped.
pub(crate) async fn run(server: &ServerState, task: Task) {
    let mut backoff = BOOTSTRAP_RETRY;
    while let Err(error) = Box::pin(create_objects(server)).await {
        if error.code == 504 {
            tracing::debug!(%error, "bootstrap is waiting for quorum");
        } else {
            tracing::warn!(%error, "bootstrap failed; retrying");
        }
        backoff.wait().await;
    }
    server.readiness.mark_bootstrapped();
    futures::future::join(restore(server), maintain_flow_control(&server.registry, task)).await;
}

async fn create_objects(server: &ServerState) -> Result<(), ApiError> {
    registry::bootstrap(
        &server.registry,
        server.service_port,
        server.has_local_path,
        admission::system_priority_classes(),
    )
    .await?;
    server.aggregator.bootstrap().await?;
    server.flow_control.reload(&server.registry)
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
async fn maintain_flow_control(registry: &Registry, task: Task) {
    let (mut follower, mut ensure_at) =
        (Configuration::follow(registry, task), Instant::now() + FLOW_DEFAULTS_INTERVAL);
    loop {
        tokio::time::sleep(RESTORE_INTERVAL).await;
        let pass = async {
            if Instant::now() >= ensure_at {
                ensure_at = Instant::now() + FLOW_DEFAULTS_INTERVAL;
                flow_control::ensure_defaults(registry).await?;
            }
            flow_control::update_conditions(registry, &Configuration::read(registry)?).await
        };
        match pass.await {
            Ok(()) => drop(tokio::time::timeout_at(ensure_at, follower.changed()).await),
            Err(error) => tracing::debug!(%error, "failed to update flow control objects"),
        }
    }
}
