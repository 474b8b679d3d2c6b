//! The plugin watcher: registers the CSI drivers whose sockets appear in `plugins_registry`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use parking_lot::Mutex;
use tonic::Status;

use super::api::{
    Capability, NodeGetCapabilitiesResponse, NodeGetInfoResponse, PluginInfo, QUERY_TIMEOUT,
    RegistrationStatus, Strings, call, describe,
};
use super::error::CsiError;
use crate::volumes::host_path::{UPSTREAM_ROOT_DIR, relocate};

pub(crate) const REGISTRY_DIR: &str = "plugins_registry";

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

    /// Returns the drivers by name. While one is upgraded, it may have two sockets.
    pub(super) fn all(&self) -> BTreeMap<String, Arc<Driver>> {
        self.0.lock().values().map(|driver| (driver.name.clone(), driver.clone())).collect()
    }
}

/// Why a plugin was not registered.
#[derive(Debug, thiserror::Error)]
enum RegistrationError {
    #[error("{}", describe(.0))]
    Registrar(#[from] Status),
    #[error("no handler registered for plugin type {0:?}; only CSIPlugin is supported")]
    PluginType(String),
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

/// Tells a socket from its successor at the same path.
type SocketId = (u64, i64, i64);

/// Keeps [`Drivers`] equal to the sockets in the registry directory.
pub(super) struct PluginWatcher<'a> {
    root_dir: &'a Path,
    drivers: &'a Drivers,
    /// The message of each socket's last failed registration, or `None` if it is registered.
    seen: BTreeMap<PathBuf, (SocketId, Option<String>)>,
}

impl<'a> PluginWatcher<'a> {
    pub(super) fn new(root_dir: &'a Path, drivers: &'a Drivers) -> PluginWatcher<'a> {
        PluginWatcher { root_dir, drivers, seen: BTreeMap::new() }
    }

    /// Registers new and previously failed sockets, and forgets removed ones.
    pub(super) async fn scan(&mut self, node: Option<&Node>) {
        let sockets = sockets(&self.root_dir.join(REGISTRY_DIR));
        self.seen.retain(|path, _| sockets.contains_key(path));
        self.drivers.0.lock().retain(|path, _| sockets.contains_key(path));
        for (path, id) in sockets {
            if self.seen.get(&path) == Some(&(id, None)) {
                continue;
            }
            let failure = self.register(&path, node).await.err().map(|error| error.to_string());
            if let Some(error) = &failure
                && self.seen.get(&path).is_none_or(|(_, before)| *before != failure)
            {
                tracing::warn!(socket = %path.display(), error, "failed to register plugin; retrying");
            }
            self.seen.insert(path, (id, failure));
        }
    }

    async fn register(&self, socket: &Path, node: Option<&Node>) -> Result<(), RegistrationError> {
        self.drivers.0.lock().remove(socket);
        let plugin = call(socket, "/pluginregistration.Registration/GetInfo", QUERY_TIMEOUT, ()).await?;
        let outcome = self.probe(socket, plugin, node).await.map(|driver| {
            tracing::info!(driver = driver.name, node_id = driver.node_id, "registered CSI driver");
            self.drivers.0.lock().insert(socket.to_owned(), Arc::new(driver));
        });
        let error = outcome.as_ref().err().map(ToString::to_string).unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: outcome.is_ok(), error };
        let method = "/pluginregistration.Registration/NotifyRegistrationStatus";
        let notified = call(socket, method, QUERY_TIMEOUT, status).await;
        outcome.and(notified.map_err(RegistrationError::Registrar))
    }

    async fn probe(
        &self,
        socket: &Path,
        plugin: PluginInfo,
        node: Option<&Node>,
    ) -> Result<Driver, RegistrationError> {
        let PluginInfo { r#type, name, endpoint, supported_versions } = plugin;
        if r#type != "CSIPlugin" {
            return Err(RegistrationError::PluginType(r#type));
        }
        if !supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
            return Err(RegistrationError::Version { driver: name, versions: supported_versions });
        }
        let endpoint = if endpoint.is_empty() { socket } else { Path::new(&endpoint) };
        let socket = relocate(endpoint, self.root_dir);
        let root_dir = if socket == endpoint { self.root_dir } else { UPSTREAM_ROOT_DIR.as_ref() };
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

/// Lists the sockets in `dir` and in its subdirectories, except hidden ones.
fn sockets(dir: &Path) -> BTreeMap<PathBuf, SocketId> {
    let entries = |dir: PathBuf| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let all = entries(dir.to_owned()).flat_map(|path| entries(path.clone()).chain([path]));
    all.filter(|path| path.file_name().is_some_and(|name| !name.as_encoded_bytes().starts_with(b".")))
        .filter_map(|path| {
            let found = path.metadata().ok().filter(|found| found.file_type().is_socket())?;
            Some((path, (found.ino(), found.ctime(), found.ctime_nsec())))
        })
        .collect()
}
