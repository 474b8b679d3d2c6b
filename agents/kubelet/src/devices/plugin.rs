//! The client of one device plugin.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use component_base::Backoff;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::api::{
    AllocateRequest, AllocateResponse, ContainerAllocateResponse, ContainerPreferredAllocationRequest,
    DeviceIds, DevicePluginOptions, ListAndWatchResponse, PreferredAllocationRequest,
    PreferredAllocationResponse,
};
use super::error::DeviceError;
use super::pool::{Demand, Pool};
use crate::plugins::rpc::{Connection, OPERATION_TIMEOUT, QUERY_TIMEOUT, describe};

/// The timeout that the API specifies for `PreStartContainer`.
const PRE_START_TIMEOUT: Duration = Duration::from_secs(30);
const DIAL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

/// The devices of one resource that a container has.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Allocation {
    pub(super) ids: Vec<String>,
    pub(super) needs_pre_start: bool,
    pub(super) response: ContainerAllocateResponse,
}

/// What a plugin has last reported.
pub(super) struct Inventory {
    pub(super) capacity: usize,
    pub(super) healthy: BTreeSet<String>,
    /// Set until the first report, and after the last.
    pub(super) disconnected_at: Option<Instant>,
}

impl Inventory {
    pub(super) fn disconnected(capacity: usize) -> Inventory {
        Inventory { capacity, healthy: BTreeSet::new(), disconnected_at: Some(Instant::now()) }
    }
}

/// A connected plugin.
pub(super) struct Plugin {
    resource: String,
    connection: Connection,
    options: DevicePluginOptions,
}

impl Plugin {
    /// Connects to a plugin, which may register before it listens.
    pub(super) async fn connect(resource: &str, socket: &Path) -> Result<Plugin, Status> {
        let deadline = Instant::now() + QUERY_TIMEOUT;
        let mut backoff = DIAL_BACKOFF;
        let connection = loop {
            match Connection::open(socket).await {
                Err(_) if Instant::now() < deadline => backoff.wait().await,
                opened => break opened?,
            }
        };
        let options =
            connection.call("/v1beta1.DevicePlugin/GetDevicePluginOptions", QUERY_TIMEOUT, ()).await?;
        Ok(Plugin { resource: resource.to_owned(), connection, options })
    }

    /// Keeps `inventory` up to date until the plugin goes away or `stop` is cancelled.
    pub(super) async fn follow(
        self: Arc<Self>,
        inventory: Arc<Mutex<Inventory>>,
        changed: Arc<Notify>,
        stop: CancellationToken,
    ) {
        let watch = async {
            let mut reports = self.connection.watch("/v1beta1.DevicePlugin/ListAndWatch").await?;
            while let Some(ListAndWatchResponse { devices }) = reports.message().await? {
                let capacity = devices.iter().map(|device| &device.id).collect::<BTreeSet<_>>().len();
                let healthy = devices.into_iter().filter(|device| device.health == "Healthy");
                let healthy = healthy.map(|device| device.id).collect();
                *inventory.lock() = Inventory { capacity, healthy, disconnected_at: None };
                changed.notify_one();
            }
            Ok(())
        };
        if let Some(outcome) = stop.run_until_cancelled(watch).await {
            let error = outcome.err().as_ref().map(describe);
            tracing::warn!(resource = self.resource, error, "device plugin disconnected");
        }
        let mut inventory = inventory.lock();
        *inventory = Inventory::disconnected(inventory.capacity);
        changed.notify_one();
    }

    /// Takes a container's devices from `pool`, and has the plugin prepare them.
    pub(super) async fn allocate(&self, pool: &mut Pool, demand: &Demand) -> Result<Allocation, DeviceError> {
        let preferred = self.preferred(pool, demand).await?;
        let ids = pool.take(demand, &preferred);
        let request = AllocateRequest { container_requests: vec![DeviceIds { ids: ids.clone() }] };
        let response =
            self.connection.call("/v1beta1.DevicePlugin/Allocate", OPERATION_TIMEOUT, request).await;
        let AllocateResponse { container_responses } = response.map_err(DeviceError::Allocate)?;
        let response = container_responses.into_iter().next().ok_or(DeviceError::EmptyResponse)?;
        Ok(Allocation { ids, needs_pre_start: self.options.pre_start_required, response })
    }

    async fn preferred(&self, pool: &Pool, demand: &Demand) -> Result<Vec<String>, DeviceError> {
        if !self.options.get_preferred_allocation_available || pool.needed(demand) == 0 {
            return Ok(Vec::new());
        }
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: pool.free.union(&pool.reusable).cloned().collect(),
            must_include_device_ids: pool.reusable.iter().cloned().collect(),
            allocation_size: i32::try_from(demand.count).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![request] };
        let method = "/v1beta1.DevicePlugin/GetPreferredAllocation";
        let response = self.connection.call(method, OPERATION_TIMEOUT, request).await;
        let PreferredAllocationResponse { container_responses } =
            response.map_err(|status| DeviceError::Call { method: "GetPreferredAllocation", status })?;
        Ok(container_responses.into_iter().flat_map(|preferred| preferred.ids).collect())
    }

    /// Announces the start of a container with these devices, if the plugin asks for that.
    pub(super) async fn pre_start(&self, ids: Vec<String>) -> Result<(), DeviceError> {
        if !self.options.pre_start_required {
            return Ok(());
        }
        let method = "/v1beta1.DevicePlugin/PreStartContainer";
        let response = self.connection.call(method, PRE_START_TIMEOUT, DeviceIds { ids }).await;
        response.map_err(|status| DeviceError::Call { method: "PreStartContainer", status })
    }
}
