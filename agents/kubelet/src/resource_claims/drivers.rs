//! The registered drivers, and the removal of the ResourceSlices of those that are gone.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use client::k8s_openapi::api::resource::v1::ResourceSlice;
use client::kube::api::{DeleteParams, ListParams};
use client::kube::{self, Api};
use component_base::Task;
use parking_lot::Mutex;
use tokio::time::Instant;
use transport::BoxError;

use super::api::{Claim, Device, PrepareResponse, Request, UnprepareResponse};
use super::error::PrepareError;
use crate::context::NodeContext;
use crate::plugins::rpc::Connection;
use crate::plugins::watcher::{Handler, PluginInfo};
use crate::volumes::host_path::relocate;

/// Timeout of a call, as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// Time for which the slices of an absent driver stay, so that they survive its update. As upstream.
const SLICE_GRACE: Duration = Duration::from_secs(30);
/// Interval between checks of the drivers. One that has crashed leaves its socket behind.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A version of the drivers' API, and its methods.
struct Service {
    name: &'static str,
    prepare: &'static str,
    unprepare: &'static str,
}

/// In the order of preference.
const SERVICES: &[Service] = &[
    Service {
        name: "v1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1.DRAPlugin/NodeUnprepareResources",
    },
    Service {
        name: "v1beta1.DRAPlugin",
        prepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodePrepareResources",
        unprepare: "/k8s.io.kubelet.pkg.apis.dra.v1beta1.DRAPlugin/NodeUnprepareResources",
    },
];

#[derive(Debug, thiserror::Error)]
#[error("none of the services {0:?} is supported; the driver must serve v1.DRAPlugin or v1beta1.DRAPlugin")]
struct Unsupported(Vec<String>);

/// One instance of a driver. During a rolling update there are two.
#[derive(Clone)]
struct Registration {
    name: String,
    socket: PathBuf,
    endpoint: PathBuf,
    service: &'static Service,
}

pub(crate) struct Drivers {
    node: Arc<NodeContext>,
    /// Oldest first.
    registrations: Mutex<Vec<Registration>>,
    /// When each driver that may have slices was last known to run.
    last_seen: Mutex<BTreeMap<String, Instant>>,
}

impl Drivers {
    pub(super) fn new(node: Arc<NodeContext>) -> Drivers {
        Drivers { node, registrations: Mutex::default(), last_seen: Mutex::default() }
    }

    /// Connects to the newest instance of a driver that accepts.
    pub(super) async fn connect(&self, name: &str) -> Result<Driver, PrepareError> {
        let mut error = PrepareError::NoDriver(name.to_owned());
        let registrations = self.registrations.lock().clone();
        for Registration { name, endpoint, service, .. } in
            registrations.into_iter().rev().filter(|it| it.name == name)
        {
            match Connection::open(&endpoint).await {
                Ok(connection) => return Ok(Driver { name, connection, service }),
                Err(status) => error = PrepareError::Call(name, status),
            }
        }
        Err(error)
    }

    /// Deletes the node's slices of absent drivers, so that no more pods are scheduled for their devices.
    pub(crate) async fn remove_stale_slices(self: Arc<Self>, task: Task) {
        let mut has_listed = false;
        loop {
            let outcome = if has_listed { self.sweep().await } else { self.find_earlier_drivers().await };
            has_listed |= outcome.is_ok();
            task.report(outcome);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn slices(&self) -> Api<ResourceSlice> {
        Api::all(self.node.client.clone())
    }

    async fn find_earlier_drivers(&self) -> Result<(), kube::Error> {
        let own = ListParams::default().fields(&format!("spec.nodeName={}", self.node.config.node_name));
        let slices = self.slices().list(&own).await?;
        self.last_seen.lock().extend(slices.into_iter().map(|slice| (slice.spec.driver, Instant::now())));
        Ok(())
    }

    async fn sweep(&self) -> Result<(), kube::Error> {
        let known = self.last_seen.lock().clone();
        for (name, seen) in known {
            if self.connect(&name).await.is_ok() {
                self.last_seen.lock().insert(name, Instant::now());
            } else if seen.elapsed() >= SLICE_GRACE + CHECK_INTERVAL {
                let fields = format!("spec.nodeName={},spec.driver={name}", self.node.config.node_name);
                self.slices()
                    .delete_collection(&DeleteParams::default(), &ListParams::default().fields(&fields))
                    .await?;
                tracing::info!(driver = name, "deleted the ResourceSlices of an absent driver");
                // It may have registered again meanwhile.
                self.last_seen.lock().retain(|other, at| *other != name || *at != seen);
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Handler for Drivers {
    fn plugin_type(&self) -> &'static str {
        "DRAPlugin"
    }

    async fn register(&self, socket: &Path, plugin: PluginInfo) -> Result<(), BoxError> {
        let PluginInfo { name, endpoint, supported_versions, .. } = plugin;
        let service = SERVICES.iter().find(|service| supported_versions.iter().any(|it| it == service.name));
        let service = service.ok_or(Unsupported(supported_versions))?;
        let endpoint = if endpoint.is_empty() { socket } else { Path::new(&endpoint) };
        let endpoint = relocate(endpoint, &self.node.config.root_dir);
        tracing::info!(driver = name, "registered DRA driver");
        self.last_seen.lock().insert(name.clone(), Instant::now());
        self.registrations.lock().push(Registration { name, socket: socket.to_owned(), endpoint, service });
        Ok(())
    }

    fn deregister(&self, socket: &Path) {
        self.registrations.lock().retain(|registration| registration.socket != socket);
    }
}

/// A connection to a driver. Both of its calls are idempotent.
pub(super) struct Driver {
    name: String,
    connection: Connection,
    service: &'static Service,
}

impl Driver {
    pub(super) async fn prepare(&self, claim: &Claim) -> Result<Vec<Device>, PrepareError> {
        let mut response: PrepareResponse = self.call(self.service.prepare, claim).await?;
        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(result.devices),
            other => Err(self.failure(claim, other.map(|result| result.error))),
        }
    }

    pub(super) async fn unprepare(&self, claim: &Claim) -> Result<(), PrepareError> {
        let mut response: UnprepareResponse = self.call(self.service.unprepare, claim).await?;
        match response.claims.remove(&claim.uid) {
            Some(result) if result.error.is_empty() => Ok(()),
            other => Err(self.failure(claim, other.map(|result| result.error))),
        }
    }

    async fn call<B: prost::Message + Default + 'static>(
        &self,
        method: &'static str,
        claim: &Claim,
    ) -> Result<B, PrepareError> {
        let response =
            self.connection.call(method, CALL_TIMEOUT, Request { claims: vec![claim.clone()] }).await;
        response.map_err(|status| PrepareError::Call(self.name.clone(), status))
    }

    fn failure(&self, claim: &Claim, message: Option<String>) -> PrepareError {
        let message = message.unwrap_or_else(|| "its response omits the claim".to_owned());
        PrepareError::Driver { driver: self.name.clone(), claim: claim.name.clone(), message }
    }
}
