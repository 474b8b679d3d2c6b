//! Stages, publishes and expands CSI volumes, and undoes that. The directory layout is upstream's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, Pod, Secret, SecretReference};
use client::k8s_openapi::api::storage::v1::{CSIDriver, CSIDriverSpec, VolumeAttachment};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::api::{Patch, PatchParams};
use client::kube::{Api, Client, ResourceExt};
use client::volume_claims::{attachment_name, requested, unique_volume_name, volumes_in_use};
use client::{EventQueue, Informer, ObjectKey};
use component_base::{Backoff, Task, env};
use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;
use tonic::Code;

use super::api::volume_usage::Unit;
use super::api::{
    Capability, CapacityRange, NodeExpandVolumeRequest, NodeGetVolumeStatsRequest,
    NodeGetVolumeStatsResponse, NodePublishVolumeRequest, NodeStageVolumeRequest, NodeUnpublishVolumeRequest,
    NodeUnstageVolumeRequest, Strings,
};
use super::error::CsiError;
use super::node_info;
use super::registration::{Driver, DriverHandler, Drivers};
use super::source::Source;
use crate::checkpoint;
use crate::mounts::is_mounted;
use crate::plugins::rpc::{OPERATION_TIMEOUT, call};
use crate::plugins::watcher::{Handler, PluginWatcher};
use crate::pod::identity::{PodIdentity, pod_ref};
use crate::pod::spec::service_account;
use crate::tree::{entries, if_present};
use crate::volumes::token::TokenManager;
use crate::volumes::usage::{Amounts, Usage};
use crate::volumes::{expand, fs_group};

const POD_VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
const NODE_VOLUMES_DIR: &str = "plugins/kubernetes.io/csi";
const RECORD_FILE: &str = "vol_data.json";
const TARGET: &str = "mount";
/// The intervals at which a VolumeAttachment is polled.
const ATTACHMENT_POLL: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// The interval at which unstaging is retried and attach limits may be updated. No driver can ask for a shorter one.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(10);
const TOKENS_KEY: &str = "csi.storage.k8s.io/serviceAccount.tokens";

/// The contents of [`RECORD_FILE`].
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Record {
    driver_name: String,
    volume_handle: String,
    is_ephemeral: bool,
    /// Whether the pod's `fsGroup` has been applied, which must not be repeated under running containers.
    has_ownership: bool,
}

impl Record {
    fn volume(&self) -> String {
        unique_volume_name(&self.driver_name, &self.volume_handle)
    }

    /// Returns the volume's directory outside of any pod, relative to the root directory.
    fn node_dir(&self) -> PathBuf {
        let hash = hex::encode(Sha256::digest(&self.volume_handle));
        format!("{NODE_VOLUMES_DIR}/{}/{hash}", self.driver_name).into()
    }

    fn staging_dir(&self) -> PathBuf {
        self.node_dir().join("globalmount")
    }

    fn is_staged_by(&self, driver: &Driver) -> bool {
        !self.is_ephemeral && driver.has(Capability::StageUnstageVolume)
    }

    /// Returns the `staging_target_path`, which is empty for a volume that is not staged.
    fn staging_path(&self, driver: &Driver) -> String {
        if self.is_staged_by(driver) { driver.path(&self.staging_dir()) } else { String::new() }
    }

    fn save(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        checkpoint::write(&dir.join(RECORD_FILE), &serde_json::to_vec(self)?)
    }
}

/// One pod's use of a volume.
#[derive(Clone)]
struct Mount {
    record: Record,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The driver has not been called.
    AwaitingAttachment,
    /// A call has failed or was interrupted, or was made by an earlier process.
    Uncertain,
    Published,
    /// The pod has gone, and the volume is to be unstaged once no other pod uses it.
    Unpublished,
}

/// What this process knows about a volume. Its lock serializes the calls for that volume.
#[derive(Default)]
struct VolumeState {
    is_staged: bool,
    /// The size that the volume has on this node, in bytes.
    bytes: Option<i64>,
}

/// The CSI volumes of all pods on the node.
pub(crate) struct CsiVolumes {
    root_dir: PathBuf,
    node_name: String,
    client: Client,
    events: EventQueue,
    drivers: Arc<Drivers>,
    /// By the directory that has the record, relative to the root directory.
    mounts: Mutex<BTreeMap<PathBuf, Mount>>,
    /// By unique volume name.
    volumes: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<VolumeState>>>>,
    /// Keeps an older `status.volumesInUse` from overwriting a newer one.
    reporting: tokio::sync::Mutex<()>,
}

/// One attempt to set up a volume.
struct Operation<'a> {
    pod: &'a Pod,
    source: &'a Source,
    driver: Arc<Driver>,
    /// The driver's CSIDriver object, or the defaults.
    declared: CSIDriverSpec,
    dir: PathBuf,
    record: Record,
}

fn pod_dir(uid: &str) -> PathBuf {
    Path::new("pods").join(uid).join(POD_VOLUMES_DIR)
}

impl CsiVolumes {
    /// Finds the volumes that an earlier process has left on the node.
    pub(crate) fn load(root: &Path, node_name: &str, client: Client, events: EventQueue) -> CsiVolumes {
        let names = |dir: &Path| entries(root.join(dir)).map(|entry| entry.file_name());
        let pods = names("pods".as_ref()).map(|uid| pod_dir(&uid.to_string_lossy()));
        let drivers = names(NODE_VOLUMES_DIR.as_ref()).map(|driver| Path::new(NODE_VOLUMES_DIR).join(driver));
        let dirs = pods.chain(drivers).flat_map(|parent| names(&parent).map(move |name| parent.join(name)));
        let mounts = dirs.filter_map(|dir| {
            let record = serde_json::from_slice(&fs::read(root.join(&dir).join(RECORD_FILE)).ok()?).ok()?;
            let phase = if dir.starts_with(NODE_VOLUMES_DIR) { Phase::Unpublished } else { Phase::Uncertain };
            Some((dir, Mount { record, phase }))
        });
        let mounts = Mutex::new(mounts.collect());
        CsiVolumes {
            root_dir: root.to_owned(),
            node_name: node_name.to_owned(),
            client,
            events,
            drivers: Arc::default(),
            mounts,
            volumes: Mutex::default(),
            reporting: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the plugin watcher's handler for CSI drivers.
    pub(crate) fn handler(&self, nodes: Informer<Node>) -> Arc<dyn Handler> {
        Arc::new(DriverHandler {
            root_dir: self.root_dir.clone(),
            node_name: self.node_name.clone(),
            nodes,
            drivers: self.drivers.clone(),
        })
    }

    /// Keeps the Node and the CSINode up to date.
    pub(crate) async fn run(self: Arc<Self>, nodes: Informer<Node>, watcher: Arc<PluginWatcher>, task: Task) {
        let mut published = None;
        loop {
            // Before the first scan, a restarted kubelet would withdraw drivers that still run.
            watcher.scanned.notified().await;
            if let Some(node) = nodes.get(&ObjectKey::new("", &self.node_name)) {
                let wanted = (node.uid(), self.drivers.all());
                let mut outcome = Ok(());
                if published.as_ref() != Some(&wanted) {
                    outcome = node_info::publish(&self.client, &node, &wanted.1)
                        .await
                        .map_err(CsiError::api("publish the CSI drivers"));
                    published = outcome.is_ok().then_some(wanted);
                }
                if !volumes_in_use(&node).iter().eq(&self.in_use()) {
                    outcome = outcome.and(self.report_in_use().await);
                }
                task.report(outcome);
            }
        }
    }

    /// Updates the attach limits of the drivers that ask for it, and retries unstaging.
    pub(crate) async fn maintain(self: Arc<Self>, declarations: Informer<CSIDriver>, task: Task) {
        let mut updated_at: BTreeMap<String, Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
            let drivers = self.drivers.all();
            updated_at.retain(|name, _| drivers.contains_key(name));
            for (name, driver) in drivers {
                let Some(declared) = declarations.get(&ObjectKey::new("", &name)) else { continue };
                let Some(period) = declared.spec.node_allocatable_update_period_seconds else { continue };
                if updated_at.get(&name).is_none_or(|at| at.elapsed().as_secs() >= period.unsigned_abs()) {
                    self.drivers.update_limit(&driver).await;
                    updated_at.insert(name, Instant::now());
                }
            }
            let left: Vec<Mount> = self
                .mounts
                .lock()
                .values()
                .filter(|mount| mount.phase == Phase::Unpublished)
                .cloned()
                .collect();
            let outcomes = join_all(left.iter().map(|mount| self.unstage_if_unused(&mount.record))).await;
            task.report(outcomes.into_iter().collect::<Result<(), CsiError>>());
        }
    }

    /// Returns whether the pod with this UID has a CSI volume that is at least partly set up.
    pub(crate) fn is_used_by(&self, uid: &str) -> bool {
        !self.mounts_of(uid).is_empty()
    }

    /// Does whatever remains to make the volume available to the pod at its full size, and returns its path.
    pub(crate) async fn set_up(
        &self,
        pod: &Pod,
        source: &Source,
        tokens: &TokenManager,
    ) -> Result<PathBuf, CsiError> {
        let driver = self.drivers.get(&source.csi.driver)?;
        let declared = Api::<CSIDriver>::all(self.client.clone()).get_opt(&driver.name).await;
        let declared = declared.map_err(CsiError::api(format!("get CSIDriver {}", driver.name)))?;
        let declared = declared.map(|object| object.spec).unwrap_or_default();
        source.check_lifecycle(&declared)?;
        let dir = pod_dir(&pod.uid().unwrap_or_default()).join(&source.name);
        let record = Record {
            driver_name: driver.name.clone(),
            volume_handle: source.csi.volume_handle.clone(),
            is_ephemeral: source.claim.is_none(),
            has_ownership: false,
        };
        let volume = record.volume();
        let Mount { record, phase } = self.reserve(&dir, source, record)?;
        let mut operation = Operation { pod, source, driver, declared, dir, record };
        let is_due = phase != Phase::Published || operation.declared.requires_republish == Some(true);
        let context = if is_due { Some(self.wait_for_attachment(&operation).await?) } else { None };

        let mut state = self.lock(volume).await;
        if let Some(context) = context {
            if phase == Phase::AwaitingAttachment {
                self.advance(&operation, Phase::Uncertain)?;
            }
            if operation.record.is_staged_by(&operation.driver) && !state.is_staged {
                if let Err(error) = self.stage(&operation, context.clone()).await {
                    if phase == Phase::AwaitingAttachment && !error.is_uncertain() {
                        // There is nothing to undo, and the driver might refuse that for ever too.
                        self.forget(&operation.dir)?;
                    }
                    return Err(error);
                }
                state.is_staged = true;
            }
            self.publish(&operation, context, tokens).await?;
        }
        let target = self.root_dir.join(&operation.dir).join(TARGET);
        if phase != Phase::Published {
            let was_applied = std::mem::replace(&mut operation.record.has_ownership, true);
            if !was_applied && source.takes_fs_group(&operation.driver, &operation.declared) {
                let applied = fs_group::apply_for(pod, &target).await;
                applied
                    .map_err(|error| CsiError::FsGroup { volume: source.csi.volume_handle.clone(), error })?;
            }
            self.advance(&operation, Phase::Published)?;
        }
        // A pod can use a volume at its old size.
        if let Err(error) = self.expand(&operation, &mut state).await {
            let message =
                format!("MountVolume.NodeExpandVolume failed for volume {:?} : {error}", source.name);
            self.events.warning(pod_ref(pod), "FileSystemResizeFailed", message);
        }
        Ok(target)
    }

    /// Returns the pod's use of the volume, which begins here if the volume is free for it.
    fn reserve(&self, dir: &Path, source: &Source, record: Record) -> Result<Mount, CsiError> {
        let mut mounts = self.mounts.lock();
        let volume = record.volume();
        if let Some(mount) = mounts.get(dir) {
            if mount.record.volume() != volume {
                return Err(CsiError::NameConflict(source.name.clone()));
            }
            return Ok(mount.clone());
        }
        // A pod that names its node has bypassed the scheduler's check.
        if source.access_modes().iter().any(|mode| mode == "ReadWriteOncePod")
            && mounts
                .values()
                .any(|other| other.phase != Phase::Unpublished && other.record.volume() == volume)
        {
            return Err(CsiError::UsedByOtherPod);
        }
        let mount = Mount { record, phase: Phase::AwaitingAttachment };
        mounts.insert(dir.to_owned(), mount.clone());
        Ok(mount)
    }

    /// Removes the record in `dir`, for which nothing is left to undo.
    fn forget(&self, dir: &Path) -> Result<(), CsiError> {
        let file = self.root_dir.join(dir).join(RECORD_FILE);
        if_present(fs::remove_file(&file)).map_err(CsiError::io(file))?;
        self.mounts.lock().remove(dir);
        Ok(())
    }

    async fn unpublish(&self, dir: &Path, record: &Record) -> Result<(), CsiError> {
        let _state = self.lock(record.volume()).await;
        let driver = self.drivers.get(&record.driver_name)?;
        let target = dir.join(TARGET);
        let request = NodeUnpublishVolumeRequest {
            volume_id: record.volume_handle.clone(),
            target_path: driver.path(&target),
        };
        self.undo(&driver, "/csi.v1.Node/NodeUnpublishVolume", request, &target).await?;
        // The pod's directory is removed next. If the driver's mount was missing, it holds the pod's only copy of the data.
        let point = self.root_dir.join(&target);
        let is_dir = point.symlink_metadata().is_ok_and(|found| found.is_dir());
        let removed = if is_dir { fs::remove_dir(&point) } else { fs::remove_file(&point) };
        if_present(removed).map_err(CsiError::io(point))?;
        if record.is_staged_by(&driver) {
            let node_dir = record.node_dir();
            // Removing this pod may be what frees a full disk. Only a restart before the unstaging needs the file.
            if let Err(error) = record.save(&self.root_dir.join(&node_dir)) {
                tracing::warn!(volume = record.volume_handle, %error, "failed to record a staged volume");
            }
            self.mounts.lock().insert(node_dir, Mount { record: record.clone(), phase: Phase::Unpublished });
        }
        Ok(())
    }

    async fn unstage_if_unused(&self, record: &Record) -> Result<(), CsiError> {
        let volume = record.volume();
        let mut state = self.lock(volume.clone()).await;
        let is_used = self.mounts.lock().values().any(|mount| {
            matches!(mount.phase, Phase::Uncertain | Phase::Published) && mount.record.volume() == volume
        });
        if is_used || !self.mounts.lock().contains_key(&record.node_dir()) {
            return Ok(());
        }
        *state = VolumeState::default();
        let driver = self.drivers.get(&record.driver_name)?;
        let staging = record.staging_dir();
        let request = NodeUnstageVolumeRequest {
            volume_id: record.volume_handle.clone(),
            staging_target_path: driver.path(&staging),
        };
        self.undo(&driver, "/csi.v1.Node/NodeUnstageVolume", request, &staging).await?;
        self.forget(&record.node_dir())?;
        // Whatever the driver has left there may be the volume's data.
        staging.ancestors().take(2).for_each(|dir| _ = fs::remove_dir(self.root_dir.join(dir)));
        Ok(())
    }

    /// Unpublishes a pod's volumes, and tries to unstage those that no other pod uses. The caller must not remove the
    /// pod's directory unless this succeeds.
    pub(crate) async fn tear_down(&self, uid: &str) -> Result<(), CsiError> {
        for (dir, Mount { record, phase }) in self.mounts_of(uid) {
            if phase != Phase::AwaitingAttachment {
                self.unpublish(&dir, &record).await?;
            }
            self.forget(&dir)?;
            if let Err(error) = self.unstage_if_unused(&record).await {
                tracing::warn!(volume = record.volume(), %error, "failed to unstage volume; retrying");
            }
        }
        let used: BTreeSet<String> = self.mounts.lock().values().map(|mount| mount.record.volume()).collect();
        self.volumes.lock().retain(|volume, state| used.contains(volume) || Arc::strong_count(state) > 1);
        Ok(())
    }

    /// Asks the driver how full a pod's volume is. Returns `None` if it cannot tell, or the volume is not published.
    /// This does not take the volume's lock, so that a call that hangs cannot delay a teardown.
    pub(crate) async fn usage(&self, uid: &str, name: &str) -> Result<Option<Usage>, CsiError> {
        let dir = pod_dir(uid).join(name);
        let Some(Mount { record, .. }) = self.mounts.lock().get(&dir).cloned() else { return Ok(None) };
        let driver = self.drivers.get(&record.driver_name)?;
        if !driver.has(Capability::GetVolumeStats) {
            return Ok(None);
        }
        let request = NodeGetVolumeStatsRequest {
            volume_path: driver.path(&dir.join(TARGET)),
            staging_target_path: record.staging_path(&driver),
            volume_id: record.volume_handle,
        };
        let response: NodeGetVolumeStatsResponse =
            call(&driver.socket, "/csi.v1.Node/NodeGetVolumeStats", OPERATION_TIMEOUT, request).await?;
        let mut usage: Option<Usage> = None;
        for entry in response.usage {
            let [total, used, available] =
                [entry.total, entry.used, entry.available].map(|amount| amount.max(0).unsigned_abs());
            match entry.unit() {
                Unit::Bytes => usage.get_or_insert_default().bytes = Amounts { total, used, available },
                Unit::Inodes => usage.get_or_insert_default().inodes = Amounts { total, used, available },
                Unit::Unknown => {}
            }
        }
        Ok(usage)
    }

    fn mounts_of(&self, uid: &str) -> Vec<(PathBuf, Mount)> {
        let (pod, mounts) = (pod_dir(uid), self.mounts.lock());
        let own = mounts.range(pod.clone()..).take_while(|(dir, _)| dir.starts_with(&pod));
        own.map(|(dir, mount)| (dir.clone(), mount.clone())).collect()
    }

    async fn lock(&self, volume: String) -> OwnedMutexGuard<VolumeState> {
        let state = self.volumes.lock().entry(volume).or_default().clone();
        state.lock_owned().await
    }

    fn advance(&self, operation: &Operation<'_>, phase: Phase) -> Result<(), CsiError> {
        let Operation { dir, record, .. } = operation;
        record
            .save(&self.root_dir.join(dir))
            .map_err(CsiError::io(self.root_dir.join(dir).join(RECORD_FILE)))?;
        self.mounts.lock().insert(dir.clone(), Mount { record: record.clone(), phase });
        Ok(())
    }

    fn in_use(&self) -> BTreeSet<String> {
        let mounts = self.mounts.lock();
        mounts
            .values()
            .filter(|mount| !mount.record.is_ephemeral)
            .map(|mount| mount.record.volume())
            .collect()
    }

    async fn report_in_use(&self) -> Result<(), CsiError> {
        let _turn = self.reporting.lock().await;
        let patch = json!({"status": {"volumesInUse": Some(self.in_use()).filter(|all| !all.is_empty())}});
        let nodes = Api::<Node>::all(self.client.clone());
        let patched =
            nodes.patch_status(&self.node_name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map(drop).map_err(CsiError::api("report the volumes in use"))
    }

    /// Waits until the volume is attached, if it has to be, and returns the `publish_context`.
    async fn wait_for_attachment(&self, operation: &Operation<'_>) -> Result<Strings, CsiError> {
        if operation.record.is_ephemeral || operation.declared.attach_required == Some(false) {
            return Ok(Strings::new());
        }
        self.report_in_use().await?;
        let name = attachment_name(&operation.source.csi, &self.node_name);
        let attachments = Api::<VolumeAttachment>::all(self.client.clone());
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        let mut backoff = ATTACHMENT_POLL;
        while Instant::now() < deadline {
            // The node authorizer responds with 403 until the object exists.
            let found =
                attachments.get(&name).await.ok().filter(|found| found.metadata.deletion_timestamp.is_none());
            let status = found.and_then(|found| found.status).unwrap_or_default();
            if status.attached {
                return Ok(status.attachment_metadata.unwrap_or_default());
            }
            // Only with an updated limit would the scheduler place the pod's replacement elsewhere.
            if operation.declared.node_allocatable_update_period_seconds.is_some()
                && status.attach_error.and_then(|error| error.error_code)
                    == Some(Code::ResourceExhausted.into())
            {
                self.drivers.update_limit(&operation.driver).await;
                return Err(CsiError::AttachLimit(operation.driver.name.clone()));
            }
            backoff.wait().await;
        }
        Err(CsiError::NotAttached(name))
    }

    async fn secrets(&self, reference: Option<&SecretReference>) -> Result<Strings, CsiError> {
        let Some(SecretReference { namespace: Some(namespace), name: Some(name) }) = reference else {
            return Ok(Strings::new());
        };
        let secret = Api::<Secret>::namespaced(self.client.clone(), namespace).get(name).await;
        let secret = secret.map_err(CsiError::api(format!("get secret {namespace}/{name}")))?;
        let entries = secret.data.iter().flatten();
        Ok(entries
            .map(|(key, value)| (key.clone(), String::from_utf8_lossy(&value.0).into_owned()))
            .collect())
    }

    async fn stage(&self, operation: &Operation<'_>, publish_context: Strings) -> Result<(), CsiError> {
        let Operation { pod, source, driver, record, .. } = operation;
        let staging = self.root_dir.join(record.staging_dir());
        fs::create_dir_all(&staging).map_err(CsiError::io(&staging))?;
        let request = NodeStageVolumeRequest {
            volume_id: record.volume_handle.clone(),
            publish_context,
            staging_target_path: record.staging_path(driver),
            volume_capability: Some(source.capability(pod, driver)),
            secrets: self.secrets(source.csi.node_stage_secret_ref.as_ref()).await?,
            volume_context: source.csi.volume_attributes.clone().unwrap_or_default(),
        };
        let staged = call(&driver.socket, "/csi.v1.Node/NodeStageVolume", OPERATION_TIMEOUT, request).await;
        staged.map_err(|status| CsiError::Call { method: "NodeStageVolume", status })
    }

    async fn publish(
        &self,
        operation: &Operation<'_>,
        publish_context: Strings,
        tokens: &TokenManager,
    ) -> Result<(), CsiError> {
        let Operation { pod, source, driver, declared, dir, record } = operation;
        let mut request = NodePublishVolumeRequest {
            volume_id: record.volume_handle.clone(),
            publish_context,
            staging_target_path: record.staging_path(driver),
            target_path: driver.path(&dir.join(TARGET)),
            volume_capability: Some(source.capability(pod, driver)),
            readonly: source.read_only,
            secrets: self.secrets(source.csi.node_publish_secret_ref.as_ref()).await?,
            volume_context: source.context(pod, declared),
        };
        let mut issued = BTreeMap::new();
        for wanted in declared.token_requests.iter().flatten() {
            let (identity, seconds) = (PodIdentity::of(pod), wanted.expiration_seconds.unwrap_or(3600));
            let token = tokens
                .get(&identity, service_account(pod), Some(&wanted.audience), seconds, env::now())
                .await?;
            issued.insert(
                &wanted.audience,
                json!({"token": token.token, "expirationTimestamp": Time(token.expires)}),
            );
        }
        if !issued.is_empty() {
            let is_secret = declared.service_account_token_in_secrets == Some(true);
            let map = if is_secret { &mut request.secrets } else { &mut request.volume_context };
            map.insert(TOKENS_KEY.to_owned(), json!(issued).to_string());
        }
        call(&driver.socket, "/csi.v1.Node/NodePublishVolume", OPERATION_TIMEOUT, request)
            .await
            .map_err(CsiError::Driver)
    }

    async fn expand(&self, operation: &Operation<'_>, state: &mut VolumeState) -> Result<(), CsiError> {
        let Operation { pod, source, driver, dir, record, .. } = operation;
        let Some(claim) =
            source.claim.as_ref().filter(|_| !source.read_only && driver.has(Capability::ExpandVolume))
        else {
            return Ok(());
        };
        let known = *state.bytes.get_or_insert(expand::claimed_bytes(claim));
        let Some((size, bytes)) = expand::due(claim, &source.spec, known) else { return Ok(()) };
        let request = NodeExpandVolumeRequest {
            volume_id: record.volume_handle.clone(),
            volume_path: driver.path(&dir.join(TARGET)),
            capacity_range: Some(CapacityRange { required_bytes: bytes }),
            staging_target_path: record.staging_path(driver),
            volume_capability: Some(source.capability(pod, driver)),
            secrets: self.secrets(source.csi.node_expand_secret_ref.as_ref()).await?,
        };
        let outcome =
            call::<_, ()>(&driver.socket, "/csi.v1.Node/NodeExpandVolume", OPERATION_TIMEOUT, request).await;
        let outcome = outcome.map_err(CsiError::Driver);
        if expand::claimed_bytes(claim) < bytes {
            // The resizer takes up a changed request only after the node has given up on the old one.
            let is_superseded = requested(claim) != bytes;
            let failure = outcome.as_ref().err().map(|error| expand::Failure {
                message: error.to_string(),
                is_infeasible: error.is_infeasible() || (is_superseded && !error.is_uncertain()),
            });
            let patched = expand::report(&self.client, claim, size, failure).await;
            patched.map_err(CsiError::api("update the claim's status"))?;
        }
        outcome?;
        state.bytes = Some(bytes);
        let message =
            format!("MountVolume.NodeExpandVolume succeeded for volume {:?} {}", source.name, self.node_name);
        self.events.normal(pod_ref(pod), "FileSystemResizeSuccessful", message);
        Ok(())
    }

    /// Calls `NodeUnpublishVolume` or `NodeUnstageVolume`, and checks that nothing is mounted at `path` afterwards.
    async fn undo(
        &self,
        driver: &Driver,
        method: &'static str,
        request: impl prost::Message + 'static,
        path: &Path,
    ) -> Result<(), CsiError> {
        match call::<_, ()>(&driver.socket, method, OPERATION_TIMEOUT, request).await {
            Err(status) if status.code() != Code::NotFound => {
                return Err(CsiError::Call { method, status });
            }
            _ => {}
        }
        // Resolving a path that is still mounted can hang with its file system.
        let target = self.root_dir.join(path);
        let checked = tokio::task::spawn_blocking(move || is_mounted(&target)).await;
        if checked.map_err(io::Error::other).flatten().map_err(CsiError::io(path))? {
            return Err(CsiError::StillMounted { method, path: path.to_owned() });
        }
        Ok(())
    }
}
