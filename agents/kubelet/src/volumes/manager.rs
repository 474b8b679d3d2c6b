//! Volume manager: sets up, refreshes and tears down the volumes of all pods on the node. The upstream
//! counterpart is `pkg/kubelet/volumemanager`.
//!
//! ConfigMap, Secret, downward API and projected volumes are written atomically and refreshed while the pod
//! runs. Secrets are stored only on tmpfs.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, Permissions};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use client::Informers;
use client::k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, HostPathVolumeSource, KeyToPath, Node, PersistentVolume,
    PersistentVolumeClaim, Pod, PodSpec, Secret, Volume, VolumeProjection,
};
use client::kube::{Api, Client};
use client::volume_claims::{claim_name, is_reachable};
use jiff::Timestamp;
use parking_lot::Mutex;

use crate::config::DEVICE_PLUGINS_DIR;
use crate::host::PodHost;
use crate::mounts;
use crate::plugins::watcher::REGISTRY_DIR;
use crate::pod::budget::Budget;
use crate::pod::downward_api::{self, NodeInfo};
use crate::pod::ephemeral;
use crate::pod::error::ResolveError;
use crate::pod::identity::{PodIdentity, uid};
use crate::pod::object_cache::{FetchError, ObjectCache, PodObject, Read};
use crate::pod::spec::{all_containers, fs_group, service_account, volumes};
use crate::volumes::atomic_writer::{self, FileContent, Files};
use crate::volumes::claim::{self, Backing};
use crate::volumes::csi::mounter::CsiVolumes;
use crate::volumes::csi::source::Source;
use crate::volumes::disk::{self, Local};
use crate::volumes::error::{ClaimError, SetUpError, VolumeError};
use crate::volumes::exclusive::ExclusiveVolumes;
use crate::volumes::host_path::{DIR_MODE, HostPaths, relocate};
use crate::volumes::metrics::{self, timed};
use crate::volumes::nfs::{self, Export};
use crate::volumes::pod_certificate::PodCertificates;
use crate::volumes::token::TokenManager;
use crate::volumes::{empty_dir, expand, fs_group, local_path, sub_path, trust_bundle};

/// The location of a volume on the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VolumeLocation {
    pub(crate) path: PathBuf,
    /// Whether the volume is read-only regardless of the container's mount options.
    pub(crate) read_only: bool,
    /// Whether the path is a raw block device.
    pub(crate) is_device: bool,
    /// A group that the pod's containers join.
    pub(crate) group: Option<u32>,
}

/// The storage behind an external volume.
struct Resolved {
    /// The name of the PersistentVolume, or of the inline volume.
    name: String,
    backing: Backing,
    bound: Option<Box<Bound>>,
}

struct Bound {
    claim: PersistentVolumeClaim,
    volume: PersistentVolume,
}

/// An external volume that is set up.
#[derive(Clone)]
struct Mounted {
    location: VolumeLocation,
    plugin: String,
}

impl Mounted {
    /// Returns whether the volume is a path of the host that no longer exists or responds.
    async fn has_vanished(&self, paths: &HostPaths) -> bool {
        [claim::HOST_PATH_PLUGIN, claim::LOCAL_PLUGIN].contains(&self.plugin.as_str())
            && !matches!(paths.file_type(&self.location.path).await, Ok(Some(_)))
    }
}

/// What knows how full a volume is.
pub(crate) enum Meter {
    /// The file system that contains this path.
    FileSystem(PathBuf),
    /// The driver of the pod's CSI volume with this name.
    Driver(Arc<CsiVolumes>, String),
    Unavailable,
}

/// Sets up, refreshes and tears down volumes.
pub(crate) struct VolumeManager {
    root_dir: PathBuf,
    boot_id: String,
    host: Arc<dyn PodHost>,
    paths: HostPaths,
    tokens: TokenManager,
    certificates: PodCertificates,
    /// Watches ClusterTrustBundles once a pod needs them.
    informers: Informers,
    client: Client,
    csi: Arc<CsiVolumes>,
    /// The locations of claims and CSI volumes, by pod UID and volume name, so that container restarts need no API
    /// requests. Bounded by the number of volumes on the node.
    resolved: Mutex<HashMap<(String, String), Mounted>>,
    exclusive: ExclusiveVolumes,
    /// The last update of each pod's volumes, by UID.
    updates: Mutex<HashMap<String, Update>>,
}

/// The result of a pass over a pod's API-backed volumes.
#[derive(Clone)]
struct Update {
    /// See [`VolumeFiles::inputs`].
    inputs: u64,
    /// The first failure.
    outcome: Result<(), Arc<VolumeError>>,
    /// Whether another pass with the same inputs would have the same outcome.
    is_final: bool,
}

/// Creates the directories for pods and plugins, inaccessible to other users of the host.
pub(crate) fn create_dirs(root_dir: &Path) -> io::Result<()> {
    ["pods", "plugins", REGISTRY_DIR, DEVICE_PLUGINS_DIR].iter().try_for_each(|name| {
        fs::create_dir_all(root_dir.join(name))?;
        fs::set_permissions(root_dir.join(name), Permissions::from_mode(0o750))
    })
}

/// The inputs from which volume contents are generated.
pub(crate) struct VolumeContext<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) ips: &'a [String],
    pub(crate) node: &'a NodeInfo,
    pub(crate) sources: &'a ObjectCache,
    pub(crate) read: Read,
    pub(crate) now: Timestamp,
}

impl VolumeManager {
    pub(crate) fn new(
        root_dir: &Path,
        boot_id: &str,
        host: Arc<dyn PodHost>,
        client: Client,
        csi: Arc<CsiVolumes>,
        token_key: tokio::sync::watch::Receiver<Option<String>>,
    ) -> VolumeManager {
        let tokens = TokenManager::new(client.clone(), token_key);
        VolumeManager {
            root_dir: root_dir.to_owned(),
            boot_id: boot_id.to_owned(),
            paths: HostPaths::new(host.clone()),
            host,
            tokens,
            certificates: PodCertificates::new(client.clone()),
            informers: Informers::new(client.clone()),
            client,
            csi,
            resolved: Mutex::default(),
            exclusive: ExclusiveVolumes::load(root_dir),
            updates: Mutex::default(),
        }
    }

    /// Sets up a pod's claims and its CSI, NFS and hostPath volumes, which can take minutes. Idempotent.
    pub(crate) async fn set_up_external(&self, pod: &Pod, node: Option<&Node>) -> Result<(), VolumeError> {
        for volume in used_external(pod) {
            timed(volume, Box::pin(self.mount(pod, volume, node))).await?;
        }
        for volume in volumes(pod) {
            let Some(source) = &volume.host_path else { continue };
            let path = relocate(source.path.as_ref(), &self.root_dir).display().to_string();
            let set_up = self.paths.set_up(HostPathVolumeSource { path, ..source.clone() }, DIR_MODE);
            timed(volume, Box::pin(set_up))
                .await
                .map_err(|error| VolumeError::set_up(&volume.name, error))?;
        }
        Ok(())
    }

    /// Sets up the other volumes of a pod, or updates their contents. Idempotent.
    pub(crate) async fn set_up(&self, content: &VolumeContext<'_>) -> Result<(), VolumeError> {
        let mut files = VolumeFiles::new();
        let uid = PodIdentity::of(content.pod).uid;
        self.updates.lock().remove(&uid);
        // Image volumes are mounted later, when a container that uses them starts.
        for volume in volumes(content.pod) {
            if volume.image.is_some() || volume.host_path.is_some() || is_external(volume) {
                continue;
            }
            let made = timed(volume, Box::pin(self.set_up_one(content, volume, &mut files))).await;
            made.map_err(|error| VolumeError::set_up(&volume.name, error))?;
        }
        self.updates
            .lock()
            .insert(uid, Update { inputs: files.inputs.finish(), outcome: Ok(()), is_final: true });
        Ok(())
    }

    /// Expands the CSI and local volumes of a running pod, and republishes those whose driver requires it.
    pub(crate) async fn refresh_external(&self, pod: &Pod) {
        let has_csi = self.csi.is_used_by(uid(pod));
        for volume in used_external(pod) {
            let known = self.resolved.lock().get(&key(pod, volume)).cloned();
            // A volume that an earlier process has set up is not known.
            if !has_csi && known.is_some_and(|known| known.plugin != claim::LOCAL_PLUGIN) {
                continue;
            }
            let Ok(Resolved { name, backing, bound }) = self.resolve(pod, volume).await else { continue };
            match (backing, bound) {
                (Backing::Csi(source), ..) => {
                    if let Err(error) = self.csi.set_up(pod, &source, &self.tokens).await {
                        tracing::warn!(volume = name, %error, "failed to refresh CSI volume");
                    }
                }
                (Backing::Local(local), Some(bound)) => {
                    self.expand_local(local, &bound, self.disk_mount_point(pod, &name)).await
                }
                _ => {}
            }
        }
    }

    /// Completes the expansion of a local volume whose PersistentVolume has grown.
    async fn expand_local(&self, local: Local, Bound { claim, volume }: &Bound, point: PathBuf) {
        let Some(spec) = &volume.spec else { return };
        let Some((size, _)) = expand::due(claim, spec, expand::claimed_bytes(claim)) else { return };
        let error = local.expand(point).await.err();
        let failure = error.map(|error| expand::Failure { message: error.to_string(), is_infeasible: false });
        if let Err(error) = expand::report(&self.client, claim, size, failure).await {
            tracing::warn!(volume = volume.metadata.name, %error, "failed to report volume expansion");
        }
    }

    /// Updates the contents of existing volumes, and returns the first failure. A volume with a source that cannot be
    /// read keeps all its old contents. While no input changes, no ConfigMap or Secret is needed in memory.
    pub(crate) async fn refresh(&self, content: &VolumeContext<'_>) -> Result<(), Arc<VolumeError>> {
        let uid = PodIdentity::of(content.pod).uid;
        let inputs = self.update(&VolumeContext { read: Read::Check, ..*content }).await.inputs;
        let last = self.updates.lock().remove(&uid);
        let mut update = match last {
            Some(last) if last.is_final && last.inputs == inputs => last,
            _ => self.update(content).await,
        };
        if update.outcome.is_err() {
            // The pass has not seen the inputs that follow its failure.
            update.inputs = inputs;
        }
        self.updates.lock().insert(uid, update.clone());
        update.outcome
    }

    /// Collects the files of the existing API-backed volumes, and writes them unless this is a [`Read::Check`].
    async fn update(&self, content: &VolumeContext<'_>) -> Update {
        let mut files = VolumeFiles::new();
        let (mut outcome, mut is_final) = (Ok(()), true);
        for volume in volumes(content.pod).filter(|volume| has_content(volume)) {
            if self.dir(content.pod, volume).exists()
                && let Err(error) = self.set_up_one(content, volume, &mut files).await
            {
                is_final &= matches!(
                    error,
                    SetUpError::MissingKey { .. }
                        | SetUpError::Resolve(
                            ResolveError::TooLarge { .. } | ResolveError::Fetch(FetchError::Missing { .. })
                        )
                );
                if outcome.is_ok() {
                    outcome = Err(Arc::new(VolumeError::set_up(&volume.name, error)));
                }
            }
        }
        Update { inputs: files.inputs.finish(), outcome, is_final }
    }

    /// Returns a message if a certificate in a volume of the pod should have been renewed by now.
    pub(crate) fn overdue_certificate(&self, uid: &str) -> Option<String> {
        self.certificates.overdue(uid)
    }

    /// Returns the plugin of each volume that the pod needs, and whether the volume is set up.
    pub(crate) fn states(&self, pod: &Pod, has_sandbox: bool) -> Vec<(String, bool)> {
        let resolved = self.resolved.lock();
        let state = |volume| match resolved.get(&key(pod, volume)) {
            Some(mounted) => (mounted.plugin.clone(), true),
            None => (metrics::plugin(volume).to_owned(), has_sandbox),
        };
        volumes(pod).filter(|volume| !is_external(volume)).chain(used_external(pod)).map(state).collect()
    }

    /// Returns the host locations of a pod's volumes, by name.
    pub(crate) async fn locations(
        &self,
        pod: &Pod,
        node: Option<&Node>,
    ) -> Result<BTreeMap<String, VolumeLocation>, VolumeError> {
        let mut locations = BTreeMap::new();
        for volume in volumes(pod).filter(|volume| !is_external(volume)).chain(used_external(pod)) {
            let known = self.resolved.lock().get(&key(pod, volume)).cloned();
            let location = match (known, &volume.host_path) {
                // The runtime would replace a missing directory by an empty one.
                (Some(mounted), _) if mounted.has_vanished(&self.paths).await => {
                    self.mount(pod, volume, node).await?
                }
                (Some(mounted), _) => mounted.location,
                // A previous kubelet set up this volume, or an ephemeral container is the first to use it.
                (None, _) if is_external(volume) => self.mount(pod, volume, node).await?,
                (None, host_path) => VolumeLocation {
                    path: host_path.as_ref().map_or_else(
                        || self.dir(pod, volume),
                        |source| self.host.locate(&relocate(source.path.as_ref(), &self.root_dir)),
                    ),
                    // API-backed volumes are always read-only, or a container could redirect refreshes with symlinks.
                    read_only: volume.image.is_some() || has_content(volume),
                    is_device: false,
                    group: None,
                },
            };
            locations.insert(volume.name.clone(), location);
        }
        Ok(locations)
    }

    /// Prepares a claim or an inline CSI or NFS volume for the pod. The volume must be accessible from `node`.
    async fn mount(
        &self,
        pod: &Pod,
        volume: &Volume,
        node: Option<&Node>,
    ) -> Result<VolumeLocation, VolumeError> {
        let unresolved =
            |error| VolumeError::Unresolved { volume: volume.name.clone(), source: Box::new(error) };
        let Resolved { name, backing, bound } = self.resolve(pod, volume).await.map_err(unresolved)?;
        // A pod that names its node has bypassed the scheduler's check.
        let is_accessible = match (&bound, node) {
            (Some(bound), Some(node)) => is_reachable(&bound.volume, node),
            // Until the Node is known, the path may name another disk than the volume's.
            _ => !matches!(backing, Backing::Local(_) | Backing::Device(_)),
        };
        if !is_accessible {
            return Err(VolumeError::NodeAffinity(name));
        }
        // The CSI mounter keeps track of the users of its own volumes.
        if let Some(spec) = bound.as_ref().and_then(|bound| bound.volume.spec.as_ref())
            && spec.csi.is_none()
            && spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteOncePod")
        {
            self.exclusive.reserve(&name, uid(pod)).await.map_err(unresolved)?;
        }
        let plugin = backing.plugin();
        let failed = |error| VolumeError::set_up(&name, error);
        let mut read_only =
            volume.persistent_volume_claim.as_ref().is_some_and(|claim| claim.read_only == Some(true));
        let (path, is_device) = match backing {
            Backing::Local(_) | Backing::Device(_) | Backing::Nfs(_) if !self.host.has_disks_and_nfs() => {
                return Err(failed(SetUpError::Unsupported("local, block and NFS volumes are")));
            }
            // As upstream, fsGroup is not applied to a hostPath, which pods with different groups may share.
            Backing::HostPath(source, dir_mode) => {
                let path = match bound.as_deref() {
                    Some(Bound { claim, volume: persistent }) if claim::is_provisioned(persistent) => {
                        // A restore can bring back a pod that was deleted since the backup. It starts over, with empty
                        // ephemeral volumes, just as its emptyDir volumes are empty.
                        if volume.ephemeral.is_some() && !self.pod_dir(&PodIdentity::of(pod).uid).exists() {
                            self.paths.set_up(source.clone(), dir_mode).await.map_err(&failed)?;
                        }
                        local_path::set_up(&self.paths, &self.client, claim, source, dir_mode).await
                    }
                    _ => self.paths.set_up(source, dir_mode).await,
                };
                (path.map_err(failed)?, false)
            }
            Backing::Local(local) => {
                let mut path = local.path.clone();
                let Some(kind) = self.paths.file_type(&path).await.map_err(&failed)? else {
                    return Err(failed(SetUpError::MissingPath(path)));
                };
                if kind.is_block_device() {
                    path = self.disk_mount_point(pod, &name);
                    local.mount(path.clone(), read_only).await.map_err(|error| failed(error.into()))?;
                }
                if (kind.is_dir() || kind.is_block_device()) && !read_only {
                    // A use ends when the pod's `volumes` directory is removed, or when the host reboots.
                    let marker = Path::new("volumes/xebec.io~in-use").join(&self.boot_id).join(&name);
                    let applied =
                        fs_group::apply_on_first_use(pod, &path, &self.root_dir.join("pods"), &marker).await;
                    applied.map_err(|source| failed(SetUpError::FsGroup { volume: name.clone(), source }))?;
                }
                (path, false)
            }
            Backing::Device(path) => {
                let kind = self.paths.file_type(&path).await.map_err(&failed)?;
                if !kind.is_some_and(|kind| kind.is_block_device()) {
                    return Err(unresolved(ClaimError::NotADevice(path)));
                }
                (path, true)
            }
            // As upstream, fsGroup is not applied: the server decides who owns its files.
            Backing::Nfs(export) => {
                read_only |= export.source.read_only == Some(true);
                let (dir, point) = self.nfs_mount_point(pod, volume, &name);
                Box::pin(export.mount(&dir, &point)).await.map_err(|error| failed(error.into()))?;
                (dir.join(point), false)
            }
            Backing::Csi(source) => {
                read_only |= source.read_only;
                let path = Box::pin(self.csi.set_up(pod, &source, &self.tokens)).await;
                (path.map_err(|error| failed(SetUpError::Csi(Box::new(error))))?, source.is_block())
            }
        };
        let group = bound.and_then(|bound| claim::group(&bound.volume));
        let location = VolumeLocation { path, read_only, is_device, group };
        self.resolved.lock().insert(key(pod, volume), Mounted { location: location.clone(), plugin });
        Ok(location)
    }

    fn disk_mount_point(&self, pod: &Pod, name: &str) -> PathBuf {
        self.pod_dir(uid(pod)).join(disk::PLUGIN_DIR).join(name)
    }

    /// Returns the directory and the name of the mount point of the NFS volume that [`Self::resolve`] calls `name`.
    fn nfs_mount_point(&self, pod: &Pod, volume: &Volume, name: &str) -> (PathBuf, String) {
        let dir = self.pod_dir(uid(pod)).join(nfs::PLUGIN_DIR);
        // An inline volume may have the name of a PersistentVolume that the pod uses too.
        let is_taken = volumes(pod).any(|other| other.nfs.is_some() && other.name == name);
        (dir, if is_taken && volume.nfs.is_none() { format!("pv~{name}") } else { name.to_owned() })
    }

    /// Returns how to measure an external volume that is set up. It does not touch the volume.
    pub(crate) async fn meter(&self, pod: &Pod, volume: &Volume) -> Result<Meter, ClaimError> {
        let Resolved { name, backing, .. } = self.resolve(pod, volume).await?;
        Ok(match backing {
            Backing::HostPath(source, _) => Meter::FileSystem(source.path.into()),
            Backing::Local(local) => {
                let point = self.disk_mount_point(pod, &name);
                Meter::FileSystem(if point.exists() { point } else { local.path })
            }
            Backing::Nfs(_) => {
                let (dir, point) = self.nfs_mount_point(pod, volume, &name);
                Meter::FileSystem(dir.join(point))
            }
            Backing::Csi(source) => Meter::Driver(self.csi.clone(), source.name),
            Backing::Device(_) => Meter::Unavailable,
        })
    }

    /// Returns the name and the backing storage of an inline volume, or of the PersistentVolume bound to a claim.
    async fn resolve(&self, pod: &Pod, volume: &Volume) -> Result<Resolved, ClaimError> {
        let inline = |backing| Resolved { name: volume.name.clone(), backing, bound: None };
        if let Some(source) = &volume.nfs {
            let export = Export { source: source.clone(), options: Vec::new() };
            return Ok(inline(Backing::Nfs(export)));
        }
        if let Some(source) = &volume.csi {
            return Ok(inline(Backing::Csi(Box::new(Source::inline(pod, &volume.name, source)))));
        }
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let claim_name = claim_name(pod, volume).unwrap_or_default();
        let processing = |error| ClaimError::Processing {
            claim: format!("{namespace}/{claim_name}"),
            source: Box::new(error),
        };
        let unfetched =
            |what: &str, error| ClaimError::Fetch { what: what.to_owned(), source: Box::new(error) };
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        let claim = claims.get(&claim_name).await;
        let claim = claim.map_err(|error| processing(unfetched("PVC", error)))?;
        let name = claim::bound_to(&claim, pod, volume).map_err(processing)?;
        claim::check_mode(&claim, pod, &volume.name)?;
        let persistent: Api<PersistentVolume> = Api::all(self.client.clone());
        let found = persistent.get(&name).await;
        let found = found.map_err(|error| unfetched(&format!("PV {name}"), error))?;
        let backing = claim::backing(pod, &found, &claim)?;
        Ok(Resolved { name, backing, bound: Some(Box::new(Bound { claim, volume: found })) })
    }

    /// Removes the directory of a pod whose volumes have been [released](Self::release).
    pub(crate) async fn remove_pod_dir(&self, uid: &str) -> io::Result<()> {
        self.unmount_and_remove(self.pod_dir(uid)).await
    }

    /// Removes a pod's volumes but keeps its other files, such as termination messages.
    pub(crate) async fn release(&self, uid: &str) -> io::Result<()> {
        self.tokens.forget(uid);
        self.updates.lock().remove(uid);
        self.certificates.forget(uid);
        self.resolved.lock().retain(|(of, _), _| of != uid);
        self.exclusive.release(uid).await;
        let sub_paths = self.sub_paths_dir(uid);
        let dir = self.pod_dir(uid);
        blocking(move || {
            sub_path::unmount_all(&sub_paths)?;
            mounts::remove_mount_points(&dir.join(nfs::PLUGIN_DIR))?;
            mounts::remove_mount_points(&dir.join(disk::PLUGIN_DIR))
        })
        .await?;
        self.csi.tear_down(uid).await.map_err(io::Error::other)?;
        self.unmount_and_remove(self.pod_dir(uid).join("volumes")).await
    }

    async fn unmount_and_remove(&self, dir: PathBuf) -> io::Result<()> {
        let host = self.host.clone();
        blocking(move || host.unmount_and_remove(&dir)).await
    }

    /// Returns the bind mount target for the subPath of a container's volume mount at index `mount`.
    pub(crate) fn sub_path_target(&self, uid: &str, container: &str, mount: usize) -> PathBuf {
        self.sub_paths_dir(uid).join(format!("{container}-{mount}"))
    }

    fn pod_dir(&self, uid: &str) -> PathBuf {
        self.root_dir.join("pods").join(uid)
    }

    fn sub_paths_dir(&self, uid: &str) -> PathBuf {
        self.pod_dir(uid).join("volume-subpaths")
    }

    /// Returns the directory of a kubelet-managed volume.
    pub(crate) fn dir(&self, pod: &Pod, volume: &Volume) -> PathBuf {
        let kind = if volume.empty_dir.is_some() {
            "empty-dir"
        } else if volume.config_map.is_some() {
            "configmap"
        } else if volume.secret.is_some() {
            "secret"
        } else if volume.downward_api.is_some() {
            "downward-api"
        } else if volume.image.is_some() {
            "image"
        } else {
            "projected"
        };
        self.pod_dir(uid(pod)).join("volumes").join(format!("kubernetes.io~{kind}")).join(&volume.name)
    }

    async fn set_up_one(
        &self,
        content: &VolumeContext<'_>,
        volume: &Volume,
        files: &mut VolumeFiles,
    ) -> Result<PathBuf, SetUpError> {
        // Cached sources never make this task wait, and it shares its thread with the node's heartbeat.
        tokio::task::yield_now().await;
        let dir = self.dir(content.pod, volume);
        let group = fs_group(content.pod);
        let memory_limit = || empty_dir::memory_limit(content.pod, content.node.memory_bytes);
        if let Some(source) = &volume.empty_dir {
            if source.medium.as_deref().is_some_and(|medium| medium.starts_with("HugePages")) {
                return Err(SetUpError::Unsupported("huge page volumes are"));
            }
            empty_dir::make(&*self.host, &dir, source, group, memory_limit())?;
            return Ok(dir);
        }
        let in_memory = self.collect(files, content, volume).await?;
        if content.read == Read::Check {
            return Ok(dir);
        }
        fs::create_dir_all(&dir)?;
        if in_memory {
            self.host.mount_memory(&dir, Some(memory_limit()))?;
        }
        empty_dir::open_up(&*self.host, &dir, group)?;
        atomic_writer::write(&*self.host, &dir, &files.files, group, content.now)?;
        Ok(dir)
    }

    /// Collects the files of an API-backed volume, and returns whether they must be stored on tmpfs.
    async fn collect(
        &self,
        files: &mut VolumeFiles,
        content: &VolumeContext<'_>,
        volume: &Volume,
    ) -> Result<bool, SetUpError> {
        files.start_volume()?;
        if let Some(source) = &volume.config_map {
            let mode = mode(source.default_mode);
            let optional = source.optional == Some(true);
            if let Some(map) = files.source::<ConfigMap>(content, &source.name, optional).await? {
                select(files, map.entries(), source.items.as_deref(), mode, optional, "config")?;
            }
            Ok(false)
        } else if let Some(source) = &volume.secret {
            let mode = mode(source.default_mode);
            let optional = source.optional == Some(true);
            let name = source.secret_name.as_deref().unwrap_or_default();
            if let Some(secret) = files.source::<Secret>(content, name, optional).await? {
                select(files, secret.entries(), source.items.as_deref(), mode, optional, "secret")?;
            }
            Ok(true)
        } else if let Some(source) = &volume.downward_api {
            downward(files, content, source.items.as_deref(), mode(source.default_mode))?;
            Ok(false)
        } else if let Some(source) = &volume.projected {
            let dir = self.dir(content.pod, volume);
            for (index, projection) in source.sources.iter().flatten().enumerate() {
                let id = format!("{}[{index}]", volume.name);
                self.project(files, content, id, &dir, projection, mode(source.default_mode)).await?;
            }
            Ok(true)
        } else {
            Err(SetUpError::Unsupported("volume type is"))
        }
    }

    async fn project(
        &self,
        files: &mut VolumeFiles,
        content: &VolumeContext<'_>,
        id: String,
        dir: &Path,
        projection: &VolumeProjection,
        mode: u32,
    ) -> Result<(), SetUpError> {
        if let Some(source) = &projection.config_map {
            let optional = source.optional == Some(true);
            if let Some(map) = files.source::<ConfigMap>(content, &source.name, optional).await? {
                select(files, map.entries(), source.items.as_deref(), mode, optional, "config")?;
            }
        }
        if let Some(source) = &projection.secret {
            let optional = source.optional == Some(true);
            if let Some(secret) = files.source::<Secret>(content, &source.name, optional).await? {
                select(files, secret.entries(), source.items.as_deref(), mode, optional, "secret")?;
            }
        }
        if let Some(source) = &projection.downward_api {
            downward(files, content, source.items.as_deref(), mode)?;
        }
        if let Some(source) = &projection.service_account_token {
            let pod = PodIdentity::of(content.pod);
            let account = service_account(content.pod);
            let seconds = source.expiration_seconds.unwrap_or(3600);
            let token =
                self.tokens.get(&pod, account, source.audience.as_deref(), seconds, content.now).await?.token;
            files.insert(source.path.clone(), credential_file(content.pod, token, mode))?;
        }
        if let Some(source) = &projection.cluster_trust_bundle {
            let bundles = trust_bundle::select(&self.informers, source).await?;
            files.sources.spend(bundles.iter().map(|bundle| bundle.spec.trust_bundle.len()).sum())?;
            files.insert(
                source.path.clone(),
                credential_file(content.pod, trust_bundle::merge(&bundles), mode),
            )?;
        }
        if let Some(source) = &projection.pod_certificate {
            let issued = Box::pin(self.certificates.get(content.pod, id, dir, source, content.now)).await?;
            for (path, text) in [
                (&source.credential_bundle_path, format!("{}{}", issued.key, issued.chain)),
                (&source.key_path, issued.key),
                (&source.certificate_chain_path, issued.chain),
            ] {
                if let Some(path) = path {
                    files.insert(path.clone(), credential_file(content.pod, text, mode))?;
                }
            }
        }
        Ok(())
    }
}

/// Returns a file that is restricted to its owner if the pod's user or group is known.
fn credential_file(pod: &Pod, text: String, mode: u32) -> FileContent {
    let user = sole_user(pod);
    let mode = if user.is_some() || fs_group(pod).is_some() { 0o600 } else { mode };
    FileContent { bytes: text.into_bytes(), mode, user }
}

/// Runs work whose duration depends on a volume's contents, so that it cannot delay the node's heartbeat.
async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await?
}

/// The files of one API-backed volume while they are collected, and the budgets that a pod's volumes share.
struct VolumeFiles {
    files: Files,
    budget: Budget,
    sources: Budget,
    /// A hash of the versions of the ConfigMaps and Secrets, and of all other files, in all volumes so far.
    inputs: DefaultHasher,
}

impl VolumeFiles {
    /// The limit on the contents. A source holds at most 1 MiB, but any number of items and volumes can repeat it.
    const BYTES_MAX: usize = 64 << 20;
    /// The limit on the ConfigMaps and Secrets that are read, even if none of their keys is selected.
    const SOURCE_BYTES_MAX: usize = 128 << 20;
    /// The bytes counted for each file and directory besides its path and contents: a page or a block.
    const FILE_OVERHEAD: usize = 4096;

    fn new() -> VolumeFiles {
        VolumeFiles {
            files: Files::new(),
            budget: Budget::new("the files of the pod's volumes", Self::BYTES_MAX),
            sources: Budget::new("the sources of the pod's volumes", Self::SOURCE_BYTES_MAX),
            inputs: DefaultHasher::new(),
        }
    }

    /// Drops the files of the previous volume. Fails if a budget is already exceeded.
    fn start_volume(&mut self) -> Result<(), ResolveError> {
        self.files.clear();
        self.budget.spend(0).and(self.sources.spend(0))
    }

    /// Returns a ConfigMap or Secret, unless it is optional and missing or only its version is being checked.
    async fn source<K: PodObject>(
        &mut self,
        content: &VolumeContext<'_>,
        name: &str,
        optional: bool,
    ) -> Result<Option<Arc<K>>, ResolveError> {
        let (version, object) = content.sources.read::<K>(content.pod, name, content.read).await?;
        version.hash(&mut self.inputs);
        if content.read == Read::Check {
            return Ok(None);
        }
        match &object {
            Some(object) => self.sources.spend(object.bytes())?,
            None if optional => {}
            None => return Err(FetchError::Missing { kind: K::NAME, name: name.to_owned() }.into()),
        }
        Ok(object)
    }

    /// Adds a file that does not come from a [source](Self::source).
    fn insert(&mut self, path: String, content: FileContent) -> Result<(), SetUpError> {
        (&path, &content.bytes).hash(&mut self.inputs);
        self.insert_from_source(path, content)
    }

    fn insert_from_source(&mut self, path: String, content: FileContent) -> Result<(), SetUpError> {
        self.budget
            .spend(Self::FILE_OVERHEAD * path.split('/').count() + path.len() + content.bytes.len())?;
        self.files.insert(path, content);
        Ok(())
    }
}

fn key(pod: &Pod, volume: &Volume) -> (String, String) {
    (pod.metadata.uid.clone().unwrap_or_default(), volume.name.clone())
}

/// Returns the external volumes that a container uses. As upstream, the others are not set up.
pub(crate) fn used_external(pod: &Pod) -> Vec<&Volume> {
    let Some(spec) = &pod.spec else { return Vec::new() };
    let regular = all_containers(spec).map(|container| (&container.volume_mounts, &container.volume_devices));
    let ephemeral =
        ephemeral::of(spec).iter().map(|container| (&container.volume_mounts, &container.volume_devices));
    let mut used = HashSet::new();
    for (mounts, devices) in regular.chain(ephemeral) {
        used.extend(mounts.iter().flatten().map(|mount| &mount.name));
        used.extend(devices.iter().flatten().map(|device| &device.name));
    }
    volumes(pod).filter(|volume| is_external(volume) && used.contains(&volume.name)).collect()
}

/// Returns whether a volume's storage is described by a claim, or provided by a CSI driver or an NFS server.
pub(crate) fn is_external(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some()
        || volume.ephemeral.is_some()
        || volume.csi.is_some()
        || volume.nfs.is_some()
}

pub(crate) fn has_content(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

fn mode(mode: Option<i32>) -> u32 {
    mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o644)
}

/// Returns the UID that all of a pod's containers run as, if they agree on one.
fn sole_user(pod: &Pod) -> Option<u32> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|security| security.run_as_user);
    let mut users = all_containers(spec).map(|container| {
        container.security_context.as_ref().and_then(|security| security.run_as_user).or(of_pod)
    });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}

/// Adds the entries that `items` selects to `files`, or all entries if there are no items.
fn select(
    files: &mut VolumeFiles,
    entries: BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    default_mode: u32,
    optional: bool,
    kind: &'static str,
) -> Result<(), SetUpError> {
    let mut insert = |path: &str, bytes: &[u8], mode| {
        files.insert_from_source(path.to_owned(), FileContent { bytes: bytes.to_vec(), mode, user: None })
    };
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        return entries.into_iter().try_for_each(|(key, bytes)| insert(key, bytes, default_mode));
    };
    for item in items {
        match entries.get(item.key.as_str()) {
            Some(bytes) => insert(&item.path, bytes, item.mode.map_or(default_mode, |own| mode(Some(own))))?,
            None if optional => {}
            None => return Err(SetUpError::MissingKey { kind, key: item.key.clone() }),
        }
    }
    Ok(())
}

fn downward(
    files: &mut VolumeFiles,
    content: &VolumeContext<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    default_mode: u32,
) -> Result<(), SetUpError> {
    for item in items.into_iter().flatten() {
        let text = if let Some(reference) = &item.field_ref {
            downward_api::field(content.pod, content.ips, content.node, &reference.field_path)?
        } else if let Some(selector) = &item.resource_field_ref {
            let name = selector.container_name.as_deref().unwrap_or_default();
            let container = downward_api::named_container(content.pod, name)?;
            downward_api::resource(content.pod, container, content.node, selector)?
        } else {
            continue;
        };
        let mode = item.mode.map_or(default_mode, |own| mode(Some(own)));
        files.insert(item.path.clone(), FileContent { bytes: text.into_bytes(), mode, user: None })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::linux::Linux;

    #[test]
    fn pods_directory_is_not_world_readable() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        create_dirs(root.path())?;
        assert_eq!(fs::metadata(root.path().join("pods"))?.permissions().mode() & 0o777, 0o750);
        Ok(())
    }

    #[test]
    fn key_can_be_projected_to_several_paths() {
        let item =
            |path: &str| KeyToPath { user: None, key: "k".to_owned(), path: path.to_owned(), mode: None };
        let items = ["a", "b/c"].map(item);
        let entries = BTreeMap::from([("k", &b"v"[..])]);
        let mut files = VolumeFiles::new();
        select(&mut files, entries, Some(&items[..]), 0o644, false, "config").expect("the key exists");
        assert_eq!(files.files.len(), 2);
    }

    #[test]
    fn items_cannot_repeat_a_key_without_bound() {
        let items = vec![KeyToPath { user: None, key: "k".to_owned(), path: "a".to_owned(), mode: None }; 65];
        let value = vec![0; 1 << 20];
        let entries = BTreeMap::from([("k", &value[..])]);
        let selected = select(&mut VolumeFiles::new(), entries, Some(&items), 0o644, false, "config");
        assert!(selected.is_err_and(|error| error.to_string().contains("would exceed")));
    }

    #[tokio::test]
    async fn volumes_of_a_pod_share_one_budget() -> io::Result<()> {
        let service = tower::service_fn(|_: http::Request<client::kube::client::Body>| async {
            let map = json!({ "metadata": {}, "immutable": true, "data": { "k": "x".repeat(1 << 20) } });
            http::Response::builder().body(http_body_util::Full::new(bytes::Bytes::from(map.to_string())))
        });
        let client = Client::new(service, "default");
        let (node, sources) = (NodeInfo::default(), ObjectCache::new(client.clone(), client.clone()));
        let repeated = vec![json!({ "key": "k", "path": "a" }); 40];
        let absent = vec![json!({ "key": "absent", "path": "a" })];
        for (items, count, expected) in [(repeated, 2, "the files of"), (absent, 129, "the sources of")] {
            let source = json!({ "name": "m", "optional": true, "items": items });
            let volumes: Value =
                (0..count).map(|n| json!({ "name": format!("v{n}"), "configMap": source })).collect();
            let pod = json!({ "metadata": { "uid": "u" }, "spec": { "containers": [], "volumes": volumes } });
            let (pod, root) = (serde_json::from_value(pod)?, tempfile::tempdir()?);
            let now = Timestamp::UNIX_EPOCH;
            let content = VolumeContext {
                pod: &pod,
                ips: &[],
                node: &node,
                sources: &sources,
                read: Read::Update,
                now,
            };
            let (events, _) =
                client::event_queue::channel(client::Recorder::new(client.clone(), "kubelet", "node"));
            let csi = Arc::new(CsiVolumes::load(root.path(), "node", client.clone(), events));
            let token_key = tokio::sync::watch::channel(None).1;
            let made =
                VolumeManager::new(root.path(), "boot", Arc::new(Linux), client.clone(), csi, token_key)
                    .set_up(&content)
                    .await;
            assert!(made.is_err_and(|error| error.to_string().contains(expected)), "{expected}");
        }
        Ok(())
    }
}
