//! The plugin watcher: registers the CSI drivers whose sockets appear in `plugins_registry`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::k8s_openapi::api::core::v1::Node;
use client::kube::ResourceExt;
use parking_lot::Mutex;

use super::api::{
    Capability, NodeGetCapabilitiesResponse, NodeGetInfoResponse, PluginInfo, QUERY_TIMEOUT,
    RegistrationStatus, call, describe,
};
use crate::volumes::host_path::{UPSTREAM_ROOT_DIR, relocate};

pub(crate) const REGISTRY_DIR: &str = "plugins_registry";

/// A registered driver.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Driver {
    pub(super) name: String,
    pub(super) socket: PathBuf,
    /// The path under which the driver sees the kubelet's root directory.
    root_dir: PathBuf,
    pub(super) info: NodeGetInfoResponse,
    capabilities: Vec<i32>,
}

impl Driver {
    pub(super) fn has(&self, capability: Capability) -> bool {
        self.capabilities.contains(&(capability as i32))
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
    pub(super) fn get(&self, name: &str) -> Result<Arc<Driver>, String> {
        let found = self.0.lock().values().rfind(|driver| driver.name == name).cloned();
        found.ok_or_else(|| format!("driver name {name} not found in the list of registered CSI drivers"))
    }

    /// Returns the drivers by name. While one is upgraded, it may have two sockets.
    pub(super) fn all(&self) -> BTreeMap<String, Arc<Driver>> {
        self.0.lock().values().map(|driver| (driver.name.clone(), driver.clone())).collect()
    }
}

/// Tells a socket from its successor at the same path.
type SocketId = (u64, i64, i64);

/// Keeps [`Drivers`] equal to the sockets in the registry directory.
pub(super) struct PluginWatcher<'a> {
    root_dir: &'a Path,
    drivers: &'a Drivers,
    /// The outcome of each socket's last registration.
    seen: BTreeMap<PathBuf, (SocketId, Result<(), String>)>,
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
            if self.seen.get(&path) == Some(&(id, Ok(()))) {
                continue;
            }
            let outcome = self.register(&path, node).await;
            if let Err(error) = &outcome
                && self.seen.get(&path).is_none_or(|(_, before)| *before != outcome)
            {
                tracing::warn!(socket = %path.display(), error, "failed to register plugin; retrying");
            }
            self.seen.insert(path, (id, outcome));
        }
    }

    async fn register(&self, socket: &Path, node: Option<&Node>) -> Result<(), String> {
        self.drivers.0.lock().remove(socket);
        let plugin = call(socket, "/pluginregistration.Registration/GetInfo", QUERY_TIMEOUT, ()).await;
        let outcome = self.probe(socket, plugin.map_err(|status| describe(&status))?, node).await;
        let outcome = outcome.map(|driver| {
            tracing::info!(driver = driver.name, node_id = driver.info.node_id, "registered CSI driver");
            self.drivers.0.lock().insert(socket.to_owned(), Arc::new(driver));
        });
        let error = outcome.clone().err().unwrap_or_default();
        let status = RegistrationStatus { plugin_registered: outcome.is_ok(), error };
        let method = "/pluginregistration.Registration/NotifyRegistrationStatus";
        let notified = call(socket, method, QUERY_TIMEOUT, status).await;
        outcome.and(notified.map_err(|status| describe(&status)))
    }

    async fn probe(&self, socket: &Path, plugin: PluginInfo, node: Option<&Node>) -> Result<Driver, String> {
        let PluginInfo { plugin_type, name, endpoint, supported_versions } = plugin;
        if plugin_type != "CSIPlugin" {
            return Err(format!(
                "no handler registered for plugin type {plugin_type:?}; only CSIPlugin is supported"
            ));
        }
        if !supported_versions.iter().any(|version| version.trim_start_matches('v').starts_with("1.")) {
            return Err(format!("none of the versions {supported_versions:?} of driver {name} is CSI 1.x"));
        }
        let endpoint = if endpoint.is_empty() { socket } else { Path::new(&endpoint) };
        let socket = relocate(endpoint, self.root_dir);
        let root_dir = if socket == endpoint { self.root_dir } else { UPSTREAM_ROOT_DIR.as_ref() };
        let failed = |status| format!("driver {name}: {}", describe(&status));
        let info: NodeGetInfoResponse =
            call(&socket, "/csi.v1.Node/NodeGetInfo", QUERY_TIMEOUT, ()).await.map_err(failed)?;
        let offered: NodeGetCapabilitiesResponse =
            call(&socket, "/csi.v1.Node/NodeGetCapabilities", QUERY_TIMEOUT, ()).await.map_err(failed)?;
        if info.node_id.is_empty() {
            return Err(format!("driver {name} reported an empty node ID"));
        }
        for (key, value) in &info.accessible_topology.segments {
            if let Some(label) = node.and_then(|node| node.labels().get(key)).filter(|label| *label != value)
            {
                return Err(format!(
                    "detected topology value collision: driver reported {key}={value} but existing label is {key}={label}"
                ));
            }
        }
        let capabilities = offered.capabilities.iter().map(|capability| capability.rpc).collect();
        Ok(Driver { name, socket, root_dir: root_dir.to_owned(), info, capabilities })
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
