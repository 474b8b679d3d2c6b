//! The device manager: keeps the registered resources, and which pod has which device.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use client::k8s_openapi::api::core::v1::{NodeStatus, Pod};
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use parking_lot::Mutex;
use regex::Regex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use transport::BoxError;

use super::error::{DeviceError, RegistrationError};
use super::options::DeviceOptions;
use super::plugin::{Allocation, Inventory, Plugin};
use super::pool::{Demand, Pool, demands};
use crate::checkpoint::Checkpoint;
use crate::metrics;
use crate::plugins::watcher::{Handler, PluginInfo};
use crate::pod::identity::runtime_uid;
use crate::volumes::host_path::relocate;

/// In the root directory, which plugins do not mount.
const CHECKPOINT_FILE: &str = "devices.json";
/// Time for which the devices of a plugin that has gone still count as capacity, as upstream.
const CAPACITY_GRACE: Duration = Duration::from_secs(300);
/// Time for which a new pod waits for a restarting plugin, or for the devices of a pod that is stopping. It is twice
/// the default termination grace period.
const ADMISSION_WAIT: Duration = Duration::from_secs(60);
const ADMISSION_RETRY: Duration = Duration::from_millis(250);
/// Each resource takes a connection, and two entries of the Node.
const RESOURCES_MAX: usize = 256;

/// A resource that a plugin has registered, possibly with an earlier process.
struct Resource {
    inventory: Arc<Mutex<Inventory>>,
    registration: Option<Registration>,
    /// Held from the choice of devices until they are recorded. A slow plugin delays only its own pods.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Default for Resource {
    fn default() -> Resource {
        Resource {
            inventory: Arc::new(Mutex::new(Inventory::disconnected(0))),
            registration: None,
            turn: Arc::default(),
        }
    }
}

impl Resource {
    fn is_expired(&self) -> bool {
        self.inventory.lock().disconnected_at.is_some_and(|at| at.elapsed() >= CAPACITY_GRACE)
    }
}

struct Registration {
    /// The socket by which the plugin was found.
    socket: PathBuf,
    plugin: Arc<Plugin>,
    /// Ends the task that updates the inventory.
    _follower: DropGuard,
}

/// The devices of one pod.
#[derive(Clone, Default, Deserialize, Serialize)]
struct PodDevices {
    /// By resource and container name.
    allocations: BTreeMap<String, BTreeMap<String, Allocation>>,
    #[serde(skip)]
    is_stopping: bool,
}

/// The contents of [`CHECKPOINT_FILE`].
#[derive(Default, Deserialize, Serialize)]
struct Saved {
    boot_id: String,
    resources: Vec<String>,
    pods: BTreeMap<String, PodDevices>,
}

/// The device plugins of the node, and their allocations.
pub(crate) struct DeviceManager {
    root_dir: PathBuf,
    boot_id: String,
    resources: Mutex<BTreeMap<String, Resource>>,
    /// By UID.
    pods: Mutex<BTreeMap<String, PodDevices>>,
    checkpoint: Checkpoint,
    /// Notified when the Node's capacity or allocatable resources may have changed.
    pub(crate) changed: Arc<Notify>,
}

// Plugins and their resources.
impl DeviceManager {
    /// Reads what an earlier process has left.
    pub(crate) fn load(root_dir: &Path, boot_id: &str) -> DeviceManager {
        let checkpoint = Checkpoint::new(root_dir.join(CHECKPOINT_FILE));
        let mut found: Saved = checkpoint.load("delete this node's pods that use devices");
        // A reboot may renumber devices, and undoes what `Allocate` has prepared. A pod without a directory has not
        // started, and might get no worker that releases its devices.
        found.pods.retain(|uid, _| found.boot_id == boot_id && root_dir.join("pods").join(uid).exists());
        DeviceManager {
            root_dir: root_dir.to_owned(),
            boot_id: boot_id.to_owned(),
            resources: Mutex::new(
                found.resources.into_iter().map(|name| (name, Resource::default())).collect(),
            ),
            pods: Mutex::new(found.pods),
            checkpoint,
            changed: Arc::default(),
        }
    }

    async fn save(&self) -> io::Result<()> {
        let state = || {
            let resources = self.resources.lock().keys().cloned().collect();
            Saved { boot_id: self.boot_id.clone(), resources, pods: self.pods.lock().clone() }
        };
        self.checkpoint.save(state).await
    }

    /// Saves a change that can wait for the next allocation if the disk fails.
    async fn try_save(&self) {
        if let Err(error) = self.save().await {
            tracing::warn!(%error, "failed to write the device checkpoint");
        }
    }

    /// Connects to a plugin, which replaces any other of its resource. It serves on `socket` unless it names an endpoint.
    pub(super) async fn connect(&self, socket: &Path, info: PluginInfo) -> Result<(), RegistrationError> {
        let PluginInfo { name, endpoint, supported_versions, .. } = info;
        if !supported_versions.iter().any(|version| version == "v1beta1") {
            return Err(RegistrationError::Version(supported_versions.join(", ")));
        }
        if !is_resource_name(&name) {
            return Err(RegistrationError::ResourceName(name));
        }
        let endpoint = if endpoint.is_empty() { socket } else { Path::new(&endpoint) };
        let plugin = Plugin::connect(&name, &relocate(endpoint, &self.root_dir)).await?;
        self.insert(&name, socket, Arc::new(plugin))?;
        tracing::info!(resource = name, "registered device plugin");
        metrics::DEVICE_PLUGIN_REGISTRATIONS.with([&name]).inc();
        self.try_save().await;
        Ok(())
    }

    fn insert(&self, name: &str, socket: &Path, plugin: Arc<Plugin>) -> Result<(), RegistrationError> {
        let mut resources = self.resources.lock();
        if resources.len() >= RESOURCES_MAX && !resources.contains_key(name) {
            return Err(RegistrationError::TooMany(RESOURCES_MAX));
        }
        let resource = resources.entry(name.to_owned()).or_default();
        // The previous plugin's task still writes to the old inventory as it ends.
        let capacity = resource.inventory.lock().capacity;
        resource.inventory = Arc::new(Mutex::new(Inventory::disconnected(capacity)));
        let stop = CancellationToken::new();
        tokio::spawn(plugin.clone().follow(resource.inventory.clone(), self.changed.clone(), stop.clone()));
        resource.registration =
            Some(Registration { socket: socket.to_owned(), plugin, _follower: stop.drop_guard() });
        Ok(())
    }

    /// Returns whether a resource is that of a device plugin.
    pub(crate) fn manages(&self, resource: &str) -> bool {
        self.resources.lock().contains_key(resource)
    }

    /// Adds all devices to the capacity, and the healthy ones to the allocatable resources.
    pub(crate) fn advertise(&self, status: &mut NodeStatus) {
        for (name, resource) in self.resources.lock().iter() {
            let capacity = if resource.is_expired() { 0 } else { resource.inventory.lock().capacity };
            let healthy = resource.inventory.lock().healthy.len();
            status.capacity.get_or_insert_default().insert(name.clone(), Quantity(capacity.to_string()));
            status.allocatable.get_or_insert_default().insert(name.clone(), Quantity(healthy.to_string()));
        }
    }

    /// Forgets the resources whose plugin is long gone, once the Node shows that and none of `pods` needs them.
    pub(crate) async fn forget_unused(&self, published: &NodeStatus, pods: &[Arc<Pod>]) {
        let mut has_changed = false;
        self.resources.lock().retain(|name, resource| {
            let capacity = published.capacity.as_ref().and_then(|all| all.get(name));
            let is_unused = resource.is_expired()
                && capacity.is_some_and(|capacity| capacity.0 == "0")
                && !pods.iter().any(|pod| demands(pod).contains_key(name));
            has_changed |= is_unused;
            !is_unused
        });
        if has_changed {
            self.try_save().await;
        }
    }

    /// Returns the plugin of a resource and its healthy devices.
    fn plugin(&self, name: &str) -> Result<(Arc<Plugin>, BTreeSet<String>), DeviceError> {
        if let Some(Resource { inventory, registration: Some(registration), .. }) =
            self.resources.lock().get(name)
            && let Inventory { healthy, disconnected_at: None, .. } = &*inventory.lock()
        {
            return Ok((registration.plugin.clone(), healthy.clone()));
        }
        Err(DeviceError::Disconnected(name.to_owned()))
    }
}

// Allocations.
impl DeviceManager {
    /// Allocates the devices of a new pod. A rejection is final, so this waits if the obstacle is likely to pass.
    pub(crate) async fn admit(&self, pod: &Pod) -> Result<(), DeviceError> {
        let deadline = Instant::now() + ADMISSION_WAIT;
        loop {
            let outcome = self.allocate(pod).await;
            let is_temporary = matches!(
                outcome,
                Err(DeviceError::Disconnected(_) | DeviceError::Unavailable { is_temporary: true, .. })
            );
            if !is_temporary || Instant::now() >= deadline {
                return outcome;
            }
            tokio::time::sleep(ADMISSION_RETRY).await;
        }
    }

    /// Prepares the devices of a container that is about to start. After a reboot, it allocates them again.
    pub(crate) async fn prepare(&self, pod: &Pod, container: &str) -> Result<DeviceOptions, DeviceError> {
        self.allocate(pod).await?;
        let own = self.pods.lock().get(runtime_uid(pod)).cloned().unwrap_or_default();
        let mut responses = Vec::new();
        for (resource, mut containers) in own.allocations {
            let Some(allocation) = containers.remove(container) else { continue };
            self.save().await?;
            if allocation.needs_pre_start {
                let (plugin, _) = self.plugin(&resource)?;
                plugin.pre_start(allocation.ids).await?;
            }
            responses.push(allocation.response);
        }
        Ok(DeviceOptions(responses))
    }

    /// Records that a pod's devices will soon be free. The scheduler may already count on them.
    pub(crate) fn expect_release(&self, uid: &str) {
        if let Some(pod) = self.pods.lock().get_mut(uid) {
            pod.is_stopping = true;
        }
    }

    /// Frees the devices of a pod whose containers have stopped for good.
    pub(crate) async fn release(&self, uid: &str) {
        let had_devices = self.pods.lock().remove(uid).is_some();
        if had_devices {
            self.try_save().await;
        }
    }

    /// Allocates whatever devices a pod still lacks.
    async fn allocate(&self, pod: &Pod) -> Result<(), DeviceError> {
        let uid = runtime_uid(pod);
        for (name, demands) in demands(pod) {
            let Some(turn) = self.resources.lock().get(&name).map(|resource| resource.turn.clone()) else {
                continue;
            };
            if self.pods.lock().get(uid).is_some_and(|own| own.allocations.contains_key(&name)) {
                continue;
            }
            let _turn = turn.lock().await;
            let (plugin, healthy) = self.plugin(&name)?;
            let mut pool = self.pool(&name, healthy, &demands)?;
            let mut containers = BTreeMap::new();
            for demand in demands {
                let started = Instant::now();
                let allocation = Box::pin(plugin.allocate(&mut pool, &demand)).await;
                metrics::DEVICE_ALLOCATION_DURATION.with([&name]).observe(started.elapsed().as_secs_f64());
                containers.insert(demand.container, allocation?);
            }
            self.pods.lock().entry(uid.to_owned()).or_default().allocations.insert(name, containers);
        }
        Ok(())
    }

    /// Returns the healthy devices that no pod has, if they suffice for all of `demands`.
    fn pool(
        &self,
        resource: &str,
        healthy: BTreeSet<String>,
        demands: &[Demand],
    ) -> Result<Pool, DeviceError> {
        if healthy.is_empty() {
            return Err(DeviceError::NoneHealthy(resource.to_owned()));
        }
        let mut free = healthy;
        let mut is_temporary = false;
        for pod in self.pods.lock().values() {
            let Some(containers) = pod.allocations.get(resource) else { continue };
            is_temporary |= pod.is_stopping;
            for id in containers.values().flat_map(|allocation| &allocation.ids) {
                free.remove(id);
            }
        }
        // A dry run, because a plugin cannot be told to undo `Allocate`.
        let mut trial = Pool::new(free.clone());
        for demand in demands {
            let requested = trial.needed(demand);
            let available = trial.free.len();
            if requested > available {
                return Err(DeviceError::Unavailable {
                    resource: resource.to_owned(),
                    requested,
                    available,
                    is_temporary,
                });
            }
            trial.take(demand, &[]);
        }
        Ok(Pool::new(free))
    }
}

#[async_trait]
impl Handler for DeviceManager {
    fn plugin_type(&self) -> &'static str {
        "DevicePlugin"
    }

    async fn register(&self, socket: &Path, plugin: PluginInfo) -> Result<(), BoxError> {
        Ok(self.connect(socket, plugin).await?)
    }

    fn deregister(&self, socket: &Path) {
        for resource in self.resources.lock().values_mut() {
            resource.registration.take_if(|registration| registration.socket == socket);
        }
    }
}

/// Returns whether a name is valid for an extended resource.
fn is_resource_name(name: &str) -> bool {
    static SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
        let label = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
        let pattern = format!(r"^{label}(\.{label})*/[[:alnum:]]([-_.[:alnum:]]{{0,61}}[[:alnum:]])?$");
        Regex::new(&pattern).expect("invariant: the pattern is valid")
    });
    // Quotas put this in front of the domain.
    let prefix = "requests.";
    SYNTAX.is_match(name)
        && name.find('/').is_some_and(|domain_length| prefix.len() + domain_length <= 253)
        && !name.starts_with(prefix)
        && !name.contains("kubernetes.io/")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    /// Returns a root directory whose checkpoint gives a device to the returned pod.
    fn checkpointed() -> io::Result<(tempfile::TempDir, Arc<Pod>)> {
        let root = tempfile::tempdir()?;
        fs::create_dir_all(root.path().join("pods/u"))?;
        let allocation = json!({"ids": ["0"], "needs_pre_start": false, "response": {"envs": {"ID": "0"}}});
        let pods = json!({"u": {"allocations": {"a.b/c": {"c": allocation}}}});
        let checkpoint = json!({"boot_id": "first", "resources": ["a.b/c"], "pods": pods});
        fs::write(root.path().join(CHECKPOINT_FILE), checkpoint.to_string())?;
        let container = json!({"name": "c", "resources": {"limits": {"a.b/c": "1"}}});
        let pod = json!({"metadata": {"uid": "u"}, "spec": {"containers": [container]}});
        Ok((root, Arc::new(serde_json::from_value(pod)?)))
    }

    #[tokio::test]
    async fn container_needs_its_plugin_only_after_a_reboot() -> Result<(), DeviceError> {
        let (root, pod) = checkpointed()?;
        let restarted = DeviceManager::load(root.path(), "first").prepare(&pod, "c").await?;
        assert_eq!(restarted.0[0].envs["ID"], "0");
        let rebooted = DeviceManager::load(root.path(), "second").prepare(&pod, "c").await;
        assert!(matches!(rebooted, Err(DeviceError::Disconnected(_))));
        Ok(())
    }

    #[tokio::test(start_paused = true)]
    async fn resource_outlives_its_plugin_while_a_pod_needs_it() -> io::Result<()> {
        let (root, pod) = checkpointed()?;
        let manager = DeviceManager::load(root.path(), "second");
        assert!(matches!(manager.admit(&pod).await, Err(DeviceError::Disconnected(_))));
        let mut status = NodeStatus::default();
        manager.advertise(&mut status);
        manager.forget_unused(&status, &[]).await;
        tokio::time::advance(CAPACITY_GRACE).await;
        manager.forget_unused(&status, &[pod]).await;
        assert!(manager.manages("a.b/c"));
        manager.forget_unused(&status, &[]).await;
        assert!(!DeviceManager::load(root.path(), "second").manages("a.b/c"));
        Ok(())
    }

    #[test]
    fn plugins_can_register_only_extended_resources() {
        assert!(is_resource_name("nvidia.com/mig-1g.5gb"));
        for name in ["cpu", "kubernetes.io/a", "requests.a.b/c", "a.b/", "A.b/c", "a.b/c/d", "a..b/c"] {
            assert!(!is_resource_name(name), "{name}");
        }
    }
}
