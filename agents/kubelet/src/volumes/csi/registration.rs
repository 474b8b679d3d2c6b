//! Registers the CSI drivers that the plugin watcher finds.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use client::{Informer, ObjectKey};
use parking_lot::Mutex;
use tonic::Status;
use transport::BoxError;

use super::api::{Capability, NodeGetCapabilitiesResponse, NodeGetInfoResponse, Strings};
use super::error::CsiError;
use crate::plugins::rpc::{QUERY_TIMEOUT, call, describe};
use crate::plugins::watcher::{Handler, PluginInfo};
use crate::volumes::host_path::{UPSTREAM_ROOT_DIR, relocate};

/// A registered driver.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    /// The path under which the driver sees the kubelet's root directory.
    root_dir: PathBuf,
    /// The driver's ID for this node.
    pub(super) node_id: String,
    /// 0 if there is no limit.
    pub(super) max_volumes_per_node: i64,
    /// The labels that say from where the node's volumes are accessible.
    pub(super) topology: Strings,
    capabilities: Vec<Capability>,
}

impl Driver {
    pub(super) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&capability)
    }

    /// Returns the driver's spelling of a path that is relative to the root directory.
    pub(super) fn path(&self, relative: &Path) -> String {
        self.root_dir.join(relative).display().to_string()
    }
}

/// The registered drivers, by registration socket.
#[derive(Default)]
pub(super) struct Drivers(Mutex<BTreeMap<PathBuf, Arc<Driver>>>);

impl Drivers {
    pub(super) fn get(&self, name: &str) -> Result<Arc<Driver>, CsiError> {
        let found = self.0.lock().values().rfind(|driver| driver.name == name).cloned();
        found.ok_or_else(|| CsiError::UnknownDriver(name.to_owned()))
    }

    /// Asks a driver again how many volumes the node can have (KEP-4876). If that fails, the old limit stays.
    pub(super) async fn update_limit(&self, driver: &Driver) {
        match call(&driver.socket, "/csi.v1.Node/NodeGetInfo", QUERY_TIMEOUT, ()).await {
            Ok(NodeGetInfoResponse { max_volumes_per_node, .. }) => {
                for registered in self.0.lock().values_mut().filter(|other| other.name == driver.name) {
                    Arc::make_mut(registered).max_volumes_per_node = max_volumes_per_node;
                }
            }
            Err(status) => tracing::warn!(
                driver = driver.name,
                error = describe(&status),
                "failed to update attach limit"
            ),
        }
    }

    /// Returns the drivers by name. While one is upgraded, it may have two sockets.
    pub(super) fn all(&self) -> BTreeMap<String, Arc<Driver>> {
        self.0.lock().values().map(|driver| (driver.name.clone(), driver.clone())).collect()
    }
}

/// Why a driver was not registered.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("none of the versions {versions:?} of driver {driver} is CSI 1.x")]
    Version { driver: String, versions: Vec<String> },
    #[error("driver {driver}: {}", describe(.status))]
    Driver { driver: String, status: Status },
    #[error("driver {0} reported an empty node ID")]
    EmptyNodeId(String),
    #[error(
        "detected topology value collision: driver reported {key}={value} but existing label is {key}={label}"
    )]
    Topology { key: String, value: String, label: String },
}

/// Keeps [`Drivers`] up to date for the plugin watcher.
pub(super) struct DriverHandler {
    pub(super) root_dir: PathBuf,
    pub(super) node_name: String,
    pub(super) nodes: Informer<Node>,
    pub(super) drivers: Arc<Drivers>,
}

#[async_trait]
impl Handler for DriverHandler {
    fn plugin_type(&self) -> &'static str {
        "CSIPlugin"
    }

    async fn register(&self, socket: &Path, plugin: PluginInfo) -> Result<(), BoxError> {
        let node = self.nodes.get(&ObjectKey::new("", &self.node_name));
        let driver = self.probe(socket, plugin, node.as_deref()).await?;
        tracing::info!(driver = driver.name, node_id = driver.node_id, "registered CSI driver");
        self.drivers.0.lock().insert(socket.to_owned(), Arc::new(driver));
        Ok(())
    }

    fn deregister(&self, socket: &Path) {
        self.drivers.0.lock().remove(socket);
    }
}

impl DriverHandler {
    async fn probe(
        &self,
        socket: &Path,
        plugin: PluginInfo,
        node: Option<&Node>,
    ) -> Result<Driver, RegistrationError> {
        let PluginInfo { name, endpoint, supported_versions, .. } = plugin;
        if !supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
            return Err(RegistrationError::Version { driver: name, versions: supported_versions });
        }
        let endpoint = if endpoint.is_empty() { socket } else { Path::new(&endpoint) };
        let socket = relocate(endpoint, &self.root_dir);
        let root_dir = if socket == endpoint { self.root_dir.as_path() } else { UPSTREAM_ROOT_DIR.as_ref() };
        let failed = |status| RegistrationError::Driver { driver: name.clone(), status };
        let NodeGetInfoResponse { node_id, max_volumes_per_node, accessible_topology } =
            call(&socket, "/csi.v1.Node/NodeGetInfo", QUERY_TIMEOUT, ()).await.map_err(failed)?;
        let offered: NodeGetCapabilitiesResponse =
            call(&socket, "/csi.v1.Node/NodeGetCapabilities", QUERY_TIMEOUT, ()).await.map_err(failed)?;
        if node_id.is_empty() {
            return Err(RegistrationError::EmptyNodeId(name));
        }
        let topology = accessible_topology.unwrap_or_default().segments;
        for (key, value) in &topology {
            if let Some(label) = node.and_then(|node| node.labels().get(key))
                && label != value
            {
                return Err(RegistrationError::Topology {
                    key: key.clone(),
                    value: value.clone(),
                    label: label.clone(),
                });
            }
        }
        let capabilities =
            offered.capabilities.iter().filter_map(|offer| Some(offer.rpc?.r#type())).collect();
        let root_dir = root_dir.to_owned();
        Ok(Driver { name, socket, root_dir, node_id, max_volumes_per_node, topology, capabilities })
    }
}
