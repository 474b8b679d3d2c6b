//! A pod's volumes: folders on the node that are mounted into its containers.
//!
//! Volumes with content of the API (ConfigMaps, Secrets, tokens, the pod's own fields) are written
//! atomically and refreshed while the pod lives. Secrets lie in memory only.

mod atomic;
mod claim;
mod empty_dir;
mod ownership;
mod sub_path;
mod token;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use client::k8s_openapi::api::core::v1::{
    DownwardAPIVolumeFile, HostPathVolumeSource, KeyToPath, PersistentVolume, PersistentVolumeClaim, Pod,
    PodSpec, Volume, VolumeProjection,
};
use client::kube::{self, Api, Client};
use jiff::Timestamp;

use crate::mounts::unmount_below;
use crate::pods::config::all_containers;
use crate::pods::fields::{self, NodeFacts};
use crate::pods::identity::PodIdentity;
use crate::pods::sources::{Sources, config_map_entries, secret_entries};
use atomic::{FileContent, Files};
use claim::Backing;
use token::Tokens;

pub(crate) use sub_path::{BoundParts, check_sub_path};

/// The mode of a folder that is made where a `hostPath` points to nothing.
const FOLDER_MODE: u32 = 0o755;

/// Why a volume is not there. The texts are the event's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VolumeError {
    /// What it stands for is known and cannot be made.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {reason}")]
    SetUp { volume: String, reason: String },
    /// What it stands for cannot be found out.
    #[error(
        "Unable to attach or mount volumes: unmounted volumes=[{volume}], unattached volumes=[], \
         failed to process volumes=[{volume}]: {reason}"
    )]
    Unresolved { volume: String, reason: String },
}

/// Where a volume is on the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) path: PathBuf,
    /// Nobody may write to it through this volume, whatever a container's mount says.
    pub(crate) read_only: bool,
    /// It is a block device, not a folder or file to mount.
    pub(crate) is_device: bool,
}

/// Makes, refreshes and removes volumes.
pub(crate) struct Volumes {
    pods_folder: PathBuf,
    tokens: Tokens,
    client: Client,
    /// Where claims lead, by the pod's UID and the volume's name: containers are restarted without
    /// asking the API server again. Bounded by the volumes of the node's pods.
    claimed: Mutex<HashMap<(String, String), PathBuf>>,
    /// Those of them that are block devices.
    devices: Mutex<HashSet<(String, String)>>,
}

/// Makes the folder of all pods. What is in their volumes is for them, not for every user of the machine.
pub(crate) fn make_pods_folder(root_dir: &Path) -> io::Result<()> {
    let folder = root_dir.join("pods");
    fs::create_dir_all(&folder)?;
    fs::set_permissions(&folder, Permissions::from_mode(0o750))
}

/// What volume content is made of.
pub(crate) struct Content<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) ips: &'a [String],
    pub(crate) node: &'a NodeFacts,
    pub(crate) sources: &'a Sources,
    /// Whether to ask the API server in any case: a pod that starts sees the newest state.
    pub(crate) fresh: bool,
    pub(crate) now: Timestamp,
}

impl Volumes {
    pub(crate) fn new(root_dir: &Path, client: Client) -> Volumes {
        Volumes {
            pods_folder: root_dir.join("pods"),
            tokens: Tokens::new(client.clone()),
            client,
            claimed: Mutex::default(),
            devices: Mutex::default(),
        }
    }

    /// Makes all volumes of the pod, or brings their content up to date. Repeating it is fine.
    pub(crate) async fn set_up(&self, content: &Content<'_>) -> Result<(), VolumeError> {
        for volume in volumes(content.pod) {
            // An image is mounted when a container that wants it has it pulled.
            if volume.image.is_some() {
                continue;
            }
            if claim::claim_name(content.pod, volume).is_some() {
                self.set_up_claimed(content.pod, volume).await?;
                continue;
            }
            let made = self.set_up_one(content, volume).await;
            made.map_err(|reason| VolumeError::SetUp { volume: volume.name.clone(), reason })?;
        }
        Ok(())
    }

    /// Brings content up to date that is mounted already. A volume whose source is gone keeps what it has.
    pub(crate) async fn refresh(&self, content: &Content<'_>) {
        for volume in volumes(content.pod).filter(|volume| has_content(volume)) {
            if self.folder(content.pod, volume).exists()
                && let Err(reason) = self.set_up_one(content, volume).await
            {
                tracing::debug!(volume = volume.name, reason, "a volume keeps its old content");
            }
        }
    }

    /// Where the pod's volumes are, by name, without making them.
    pub(crate) async fn places(&self, pod: &Pod) -> Result<BTreeMap<String, Place>, VolumeError> {
        let mut places = BTreeMap::new();
        for volume in volumes(pod) {
            let path = if claim::claim_name(pod, volume).is_some() {
                let known = self.claims().get(&key(pod, volume)).cloned();
                match known {
                    Some(path) => path,
                    // An earlier kubelet set it up.
                    None => self.set_up_claimed(pod, volume).await?,
                }
            } else if let Some(source) = &volume.host_path {
                PathBuf::from(&source.path)
            } else {
                self.folder(pod, volume)
            };
            let claim = volume.persistent_volume_claim.as_ref();
            // A container that could write there would make links by which the content's renewal goes astray.
            let read_only = claim.and_then(|claim| claim.read_only) == Some(true)
                || volume.image.is_some()
                || has_content(volume);
            let is_device = self.devices().contains(&key(pod, volume));
            places.insert(volume.name.clone(), Place { path, read_only, is_device });
        }
        Ok(places)
    }

    fn devices(&self) -> std::sync::MutexGuard<'_, HashSet<(String, String)>> {
        self.devices.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn claims(&self) -> std::sync::MutexGuard<'_, HashMap<(String, String), PathBuf>> {
        self.claimed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Finds what a claim leads to and makes it ready for the pod.
    async fn set_up_claimed(&self, pod: &Pod, volume: &Volume) -> Result<PathBuf, VolumeError> {
        let unresolved = |reason| VolumeError::Unresolved { volume: volume.name.clone(), reason };
        let (name, backing) = self.resolve(pod, volume).await.map_err(unresolved)?;
        let failed = |reason| VolumeError::SetUp { volume: name.clone(), reason };
        let path = match backing {
            // As upstream, a path that pods of several groups may share is given to none of them.
            Backing::HostPath(source, folder_mode) => host_path(&source, folder_mode).map_err(failed)?,
            Backing::Local(path) => {
                if !path.exists() {
                    return Err(failed(format!("path {:?} does not exist", path.to_string_lossy())));
                }
                let read_only = volume.persistent_volume_claim.as_ref().and_then(|claim| claim.read_only);
                if let Some(group) = group(pod).filter(|_| path.is_dir() && read_only != Some(true)) {
                    let security = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
                    let policy = security.and_then(|own| own.fs_group_change_policy.as_deref());
                    ownership::give(&path, group, policy == Some("OnRootMismatch"))
                        .map_err(|error| failed(format!("applyFSGroup failed for vol {name}: {error}")))?;
                }
                path
            }
            Backing::Device(path) => {
                let is_block = fs::metadata(&path).is_ok_and(|found| found.file_type().is_block_device());
                if !is_block {
                    return Err(failed(format!("path {:?} is not a block device", path.to_string_lossy())));
                }
                self.devices().insert(key(pod, volume));
                path
            }
        };
        self.claims().insert(key(pod, volume), path.clone());
        Ok(path)
    }

    /// The name of the PersistentVolume behind a claim, and what it is here.
    async fn resolve(&self, pod: &Pod, volume: &Volume) -> Result<(String, Backing), String> {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let claim_name = claim::claim_name(pod, volume).unwrap_or_default();
        let processing = |why: String| format!("error processing PVC {namespace}/{claim_name}: {why}");
        let said = |error: kube::Error| match error {
            kube::Error::Api(answer) => answer.message,
            other => other.to_string(),
        };
        let claims: Api<PersistentVolumeClaim> = Api::namespaced(self.client.clone(), namespace);
        let claim = claims
            .get(&claim_name)
            .await
            .map_err(|error| processing(format!("failed to fetch PVC from API server: {}", said(error))))?;
        let name = claim::bound_to(&claim, pod, volume).map_err(processing)?;
        let persistent: Api<PersistentVolume> = Api::all(self.client.clone());
        let found = persistent
            .get(&name)
            .await
            .map_err(|error| format!("failed to fetch PV {name} from API server: {}", said(error)))?;
        Ok((name, claim::backing(&found, &claim)?))
    }

    /// Removes the pod's folder with everything mounted in it.
    pub(crate) fn tear_down(&self, uid: &str) -> io::Result<()> {
        self.release(uid)?;
        unmount_and_remove(&self.pods_folder.join(uid))
    }

    /// Removes the pod's volumes alone: what its containers left to be read stays.
    pub(crate) fn release(&self, uid: &str) -> io::Result<()> {
        self.tokens.forget(uid);
        self.claims().retain(|(of, _), _| of != uid);
        self.devices().retain(|(of, _)| of != uid);
        sub_path::let_go_all(&self.parts_folder(uid))?;
        unmount_and_remove(&self.pods_folder.join(uid).join("volumes"))
    }

    /// Where a part of a volume is bound for one mount of a container that is being started.
    pub(crate) fn place_of_part(&self, uid: &str, container: &str, mount: usize) -> PathBuf {
        self.parts_folder(uid).join(format!("{container}-{mount}"))
    }

    fn parts_folder(&self, uid: &str) -> PathBuf {
        self.pods_folder.join(uid).join("volume-subpaths")
    }

    /// Where a volume with files of its own is.
    pub(crate) fn folder(&self, pod: &Pod, volume: &Volume) -> PathBuf {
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
        let uid = pod.metadata.uid.as_deref().unwrap_or_default();
        self.pods_folder.join(uid).join("volumes").join(format!("kubernetes.io~{kind}")).join(&volume.name)
    }

    async fn set_up_one(&self, content: &Content<'_>, volume: &Volume) -> Result<PathBuf, String> {
        if let Some(source) = &volume.host_path {
            return host_path(source, FOLDER_MODE);
        }
        let folder = self.folder(content.pod, volume);
        let group = group(content.pod);
        let io = |error: io::Error| error.to_string();
        if let Some(source) = &volume.empty_dir {
            if source.medium.as_deref().is_some_and(|medium| medium.starts_with("HugePages")) {
                return Err("this node has no huge pages for volumes".to_owned());
            }
            empty_dir::make(&folder, source, group, empty_dir::memory_limit(content)).map_err(io)?;
            return Ok(folder);
        }
        let (files, in_memory) = self.files(content, volume).await?;
        fs::create_dir_all(&folder).map_err(io)?;
        if in_memory {
            empty_dir::mount_memory(&folder, None).map_err(io)?;
        }
        fs::set_permissions(&folder, Permissions::from_mode(0o755)).map_err(io)?;
        atomic::write(&folder, &files, group, content.now).map_err(io)?;
        Ok(folder)
    }

    /// The files of a volume with content, and whether they must not reach a disk.
    async fn files(&self, content: &Content<'_>, volume: &Volume) -> Result<(Files, bool), String> {
        let mut files = Files::new();
        if let Some(source) = &volume.config_map {
            let mode = mode(source.default_mode);
            let optional = source.optional == Some(true);
            let entries = config_map(content, &source.name, optional).await?;
            select(&mut files, entries, source.items.as_deref(), mode, optional, "config")?;
            Ok((files, false))
        } else if let Some(source) = &volume.secret {
            let mode = mode(source.default_mode);
            let optional = source.optional == Some(true);
            let name = source.secret_name.as_deref().unwrap_or_default();
            let entries = secret(content, name, optional).await?;
            select(&mut files, entries, source.items.as_deref(), mode, optional, "secret")?;
            Ok((files, true))
        } else if let Some(source) = &volume.downward_api {
            downward(&mut files, content, source.items.as_deref(), mode(source.default_mode))?;
            Ok((files, false))
        } else if let Some(source) = &volume.projected {
            for projection in source.sources.iter().flatten() {
                self.project(&mut files, content, projection, mode(source.default_mode)).await?;
            }
            Ok((files, true))
        } else {
            Err("this kind of volume is not supported by this node".to_owned())
        }
    }

    async fn project(
        &self,
        files: &mut Files,
        content: &Content<'_>,
        projection: &VolumeProjection,
        mode: u32,
    ) -> Result<(), String> {
        if let Some(source) = &projection.config_map {
            let optional = source.optional == Some(true);
            let entries = config_map(content, &source.name, optional).await?;
            select(files, entries, source.items.as_deref(), mode, optional, "config")?;
        }
        if let Some(source) = &projection.secret {
            let optional = source.optional == Some(true);
            let entries = secret(content, &source.name, optional).await?;
            select(files, entries, source.items.as_deref(), mode, optional, "secret")?;
        }
        if let Some(source) = &projection.downward_api {
            downward(files, content, source.items.as_deref(), mode)?;
        }
        if let Some(source) = &projection.service_account_token {
            let pod = PodIdentity::of(content.pod);
            let spec = content.pod.spec.as_ref();
            let account = spec.and_then(|spec| spec.service_account_name.as_deref()).unwrap_or("default");
            let seconds = source.expiration_seconds.unwrap_or(3600);
            let token =
                self.tokens.get(&pod, account, source.audience.as_deref(), seconds, content.now).await?;
            let user = sole_user(content.pod);
            // Only its user may read it, if there is one whom it can belong to.
            let mode = if user.is_some() || group(content.pod).is_some() { 0o600 } else { mode };
            files.insert(source.path.clone(), FileContent { bytes: token.into_bytes(), mode, user });
        }
        Ok(())
    }
}

/// Removes a folder, after everything that is mounted in it.
fn unmount_and_remove(folder: &Path) -> io::Result<()> {
    unmount_below(folder)?;
    match fs::remove_dir_all(folder) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn key(pod: &Pod, volume: &Volume) -> (String, String) {
    (pod.metadata.uid.clone().unwrap_or_default(), volume.name.clone())
}

fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten())
}

fn has_content(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

fn mode(mode: Option<i32>) -> u32 {
    mode.and_then(|mode| u32::try_from(mode).ok()).unwrap_or(0o644)
}

fn group(pod: &Pod) -> Option<u32> {
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    u32::try_from(security.fs_group?).ok()
}

/// The user that all containers of the pod run as, if it is one.
fn sole_user(pod: &Pod) -> Option<u32> {
    let spec: &PodSpec = pod.spec.as_ref()?;
    let of_pod = spec.security_context.as_ref().and_then(|security| security.run_as_user);
    let mut users = all_containers(spec).map(|container| {
        container.security_context.as_ref().and_then(|security| security.run_as_user).or(of_pod)
    });
    let first = users.next()??;
    users.all(|user| user == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}

async fn config_map(
    content: &Content<'_>,
    name: &str,
    optional: bool,
) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let namespace = content.pod.metadata.namespace.as_deref().unwrap_or_default();
    match content.sources.config_map(namespace, name, content.fresh).await {
        Ok(map) => Ok(config_map_entries(&map)),
        Err(crate::pods::sources::SourceError::Missing { .. }) if optional => Ok(BTreeMap::new()),
        Err(error) => Err(error.to_string()),
    }
}

async fn secret(
    content: &Content<'_>,
    name: &str,
    optional: bool,
) -> Result<BTreeMap<String, Vec<u8>>, String> {
    let namespace = content.pod.metadata.namespace.as_deref().unwrap_or_default();
    match content.sources.secret(namespace, name, content.fresh).await {
        Ok(secret) => Ok(secret_entries(&secret)),
        Err(crate::pods::sources::SourceError::Missing { .. }) if optional => Ok(BTreeMap::new()),
        Err(error) => Err(error.to_string()),
    }
}

/// Takes all entries, or those that `items` name.
fn select(
    files: &mut Files,
    entries: BTreeMap<String, Vec<u8>>,
    items: Option<&[KeyToPath]>,
    default_mode: u32,
    optional: bool,
    kind: &str,
) -> Result<(), String> {
    let Some(items) = items.filter(|items| !items.is_empty()) else {
        let all = entries.into_iter();
        files.extend(all.map(|(key, bytes)| (key, FileContent { bytes, mode: default_mode, user: None })));
        return Ok(());
    };
    for item in items {
        match entries.get(&item.key).cloned() {
            Some(bytes) => {
                let mode = item.mode.map_or(default_mode, |own| mode(Some(own)));
                files.insert(item.path.clone(), FileContent { bytes, mode, user: None });
            }
            None if optional => {}
            None => return Err(format!("references non-existent {kind} key: {}", item.key)),
        }
    }
    Ok(())
}

fn downward(
    files: &mut Files,
    content: &Content<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    default_mode: u32,
) -> Result<(), String> {
    let empty = PodSpec::default();
    let spec = content.pod.spec.as_ref().unwrap_or(&empty);
    for item in items.into_iter().flatten() {
        let text = if let Some(reference) = &item.field_ref {
            fields::field(content.pod, content.ips, content.node, &reference.field_path)?
        } else if let Some(selector) = &item.resource_field_ref {
            let name = selector.container_name.as_deref().unwrap_or_default();
            let container = all_containers(spec)
                .find(|container| container.name == name)
                .ok_or_else(|| format!("container {name} not found"))?;
            fields::resource(container, content.node, selector)?
        } else {
            continue;
        };
        let mode = item.mode.map_or(default_mode, |own| mode(Some(own)));
        files.insert(item.path.clone(), FileContent { bytes: text.into_bytes(), mode, user: None });
    }
    Ok(())
}

/// Checks a path, and makes what may be made there.
fn host_path(source: &HostPathVolumeSource, folder_mode: u32) -> Result<PathBuf, String> {
    let path = PathBuf::from(&source.path);
    let wrong = |what: &str| Err(format!("hostPath type check failed: {} is not {what}", source.path));
    let kind = source.type_.as_deref().unwrap_or_default();
    let failed = |error: io::Error| format!("hostPath {}: {error}", source.path);
    match kind {
        "DirectoryOrCreate" if !path.exists() => {
            fs::create_dir_all(&path).map_err(failed)?;
            fs::set_permissions(&path, Permissions::from_mode(folder_mode)).map_err(failed)?;
        }
        "FileOrCreate" if !path.exists() => {
            fs::write(&path, b"").map_err(failed)?;
            fs::set_permissions(&path, Permissions::from_mode(0o644)).map_err(failed)?;
        }
        _ => {}
    }
    let file_type = fs::metadata(&path).map(|metadata| metadata.file_type());
    let is = |check: fn(&fs::FileType) -> bool| file_type.as_ref().is_ok_and(check);
    match kind {
        "Directory" | "DirectoryOrCreate" if !is(fs::FileType::is_dir) => wrong("a directory"),
        "File" | "FileOrCreate" if !is(fs::FileType::is_file) => wrong("a file"),
        "Socket" if !is(FileTypeExt::is_socket) => wrong("a socket file"),
        "CharDevice" if !is(FileTypeExt::is_char_device) => wrong("a character device"),
        "BlockDevice" if !is(FileTypeExt::is_block_device) => wrong("a block device"),
        // Without a type nothing is checked; what is missing is made by the runtime, as upstream.
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_every_user_of_the_machine_reads_volumes() -> io::Result<()> {
        let root = tempfile::tempdir()?;
        make_pods_folder(root.path())?;
        assert_eq!(fs::metadata(root.path().join("pods"))?.permissions().mode() & 0o777, 0o750);
        Ok(())
    }

    #[test]
    fn a_key_may_be_shown_at_several_paths() {
        let item = |path: &str| KeyToPath { key: "k".to_owned(), path: path.to_owned(), mode: None };
        let items = ["a", "b/c"].map(item);
        let entries = BTreeMap::from([("k".to_owned(), b"v".to_vec())]);
        let mut files = Files::new();
        assert_eq!(select(&mut files, entries, Some(&items[..]), 0o644, false, "config"), Ok(()));
        assert_eq!(files.len(), 2);
    }
}
