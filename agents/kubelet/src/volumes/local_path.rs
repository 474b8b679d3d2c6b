//! Creates the directories of local-path volumes and deletes those of released ones, jobs that Rancher's
//! local-path-provisioner gives to helper pods.
//!
//! The volume controller lists the directories to delete in a Node annotation; the kubelet removes each entry
//! once done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{HostPathVolumeSource, Node, PersistentVolumeClaim};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use client::kube::api::{Api, Patch, PatchParams};
use client::kube::{Client, ResourceExt};
use client::volume_claims::{REMOVE_DIRS, dirs_to_remove, volume_name};
use component_base::env;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::context::NodeContext;
use crate::tree::remove_tree;
use crate::volumes::error::SetUpError;
use crate::volumes::host_path::HostPaths;

/// Delay before retrying a failed removal or annotation update.
const RETRY: Duration = Duration::from_secs(10);
/// The condition of a claim whose directory has existed. A record on the node would be lost together with the data.
const CREATED: &str = "xebec.io/DirectoryCreated";

/// Returns the directory of a claim's volume. Only the claim's first pod creates it, so that no later one can mistake
/// an empty directory for its data.
pub(super) async fn set_up(
    paths: &HostPaths,
    client: &Client,
    claim: &PersistentVolumeClaim,
    source: HostPathVolumeSource,
    dir_mode: u32,
) -> Result<PathBuf, SetUpError> {
    let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    // A volume is named after its first claim. A later claim binds the retained volume for the sake of its data.
    let is_retained = volume_name(claim).strip_prefix("pvc-") != claim.metadata.uid.as_deref();
    if is_retained || conditions.any(|condition| condition.type_ == CREATED) {
        let existing = HostPathVolumeSource { type_: Some("Directory".to_owned()), ..source };
        return match paths.set_up(existing, dir_mode).await {
            Err(SetUpError::HostPathType { path, .. }) => Err(SetUpError::MissingData(path)),
            outcome => outcome,
        };
    }
    let path = paths.set_up(source, dir_mode).await?;
    // After a power cut, the claim must not name a directory that never reached the disk.
    let created = path.clone();
    let synced = tokio::task::spawn_blocking(move || std::fs::File::open(created)?.sync_all()).await;
    synced.map_err(std::io::Error::from)??;
    let condition = json!({"type": CREATED, "status": "True", "lastTransitionTime": Time(env::now())});
    let patch =
        Patch::Strategic(json!({"metadata": {"uid": claim.uid()}, "status": {"conditions": [condition]}}));
    let claims =
        Api::<PersistentVolumeClaim>::namespaced(client.clone(), &claim.namespace().unwrap_or_default());
    let recorded = claims.patch_status(&claim.name_any(), &PatchParams::default(), &patch).await;
    recorded.map_err(|error| SetUpError::RecordDirectory(Box::new(error)))?;
    Ok(path)
}

/// Watches the Node annotation and removes the directories it lists.
pub(crate) async fn run(node: Arc<NodeContext>) {
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    node.nodes.on_change(move |_| notify.notify_one());
    let api: Api<Node> = Api::all(node.client.clone());
    loop {
        if node.cached().is_some_and(|me| !dirs_to_remove(&me).is_empty()) {
            let root = node.host.locate(&node.config.local_path_dir);
            let outcome = remove_listed(&api, &node.config.node_name, root).await;
            if let Err(error) = &outcome {
                tracing::debug!(%error, "failed to read or update the volume removal annotation");
            }
            if !matches!(outcome, Ok(true)) {
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        changed.notified().await;
    }
}

/// Removes the directories below `root` that the Node lists, and returns whether all of them are gone.
async fn remove_listed(api: &Api<Node>, name: &str, root: PathBuf) -> Result<bool, client::kube::Error> {
    // After a partition, the cache replays requests that have been withdrawn since.
    let me = api.get(name).await?;
    let listed: Vec<String> = dirs_to_remove(&me).into_iter().map(str::to_owned).collect();
    let requested = listed.clone();
    let removing = tokio::task::spawn_blocking(move || remove_all(&root, listed)).await;
    // After a panic, keep every entry for the next attempt.
    let left = removing.unwrap_or(requested);
    let value = if left.is_empty() { Value::Null } else { json!(left.join(",")) };
    let metadata = json!({"resourceVersion": me.resource_version(), "annotations": {REMOVE_DIRS: value}});
    api.patch(name, &PatchParams::default(), &Patch::Merge(json!({"metadata": metadata}))).await?;
    Ok(left.is_empty())
}

/// Removes the named directories and returns those that could not be removed.
fn remove_all(root: &Path, mut dirs: Vec<String>) -> Vec<String> {
    dirs.retain(|dir| match volume_path(root, dir).map(|path| remove_tree(&path)) {
        // An invalid name can never be removed, so drop the entry.
        None => false,
        Some(Ok(())) => {
            tracing::info!(dir, "removed volume directory");
            false
        }
        Some(Err(error)) => {
            tracing::warn!(dir, %error, "failed to remove volume directory");
            true
        }
    });
    dirs
}

/// Returns the path of a volume directory, or `None` if the name is invalid or would escape `root`.
fn volume_path(root: &Path, dir: &str) -> Option<PathBuf> {
    let is_plain = dir.starts_with("pvc-") && !dir.contains(['/', '\0']);
    is_plain.then(|| root.join(dir))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_first_pod_of_a_claim_creates_its_directory() -> Result<(), transport::BoxError> {
        let bound = |uid| json!({"metadata": {"name": "data", "uid": uid}, "spec": {"volumeName": "pvc-1"}});
        let claim: PersistentVolumeClaim = serde_json::from_value(bound("1"))?;
        let later_claim = serde_json::from_value(bound("2"))?;
        let (patches, patched) = tokio::sync::watch::channel(claim.clone());
        let service = tower::service_fn(move |request: http::Request<client::kube::client::Body>| {
            let patches = patches.clone();
            async move {
                let body = request.into_body().collect_bytes().await?;
                patches.send(serde_json::from_slice(&body)?)?;
                Ok::<_, transport::BoxError>(http::Response::new(http_body_util::Full::new(body)))
            }
        });
        let (client, root) = (Client::new(service, "default"), tempfile::tempdir()?);
        let (dir, moved) = (root.path().join("pvc-1"), root.path().join("moved"));
        let source = HostPathVolumeSource {
            path: dir.display().to_string(),
            type_: Some("DirectoryOrCreate".to_owned()),
        };
        let paths = HostPaths::new(std::sync::Arc::new(crate::linux::Linux));
        let mount = async |claim| set_up(&paths, &client, claim, source.clone(), 0o777).await;
        assert_eq!(mount(&claim).await?, dir);
        let used = PersistentVolumeClaim { status: patched.borrow().status.clone(), ..claim.clone() };
        std::fs::rename(&dir, &moved)?;
        assert!(matches!(mount(&used).await, Err(SetUpError::MissingData(_))));
        assert!(matches!(mount(&later_claim).await, Err(SetUpError::MissingData(_))));
        std::os::unix::fs::symlink(&moved, &dir)?;
        assert_eq!(mount(&later_claim).await?, dir);
        assert_eq!(mount(&used).await?, dir);
        Ok(())
    }

    #[test]
    fn only_volume_directory_names_are_accepted() {
        let root = Path::new("/data");
        assert_eq!(volume_path(root, "pvc-1_ns_data"), Some(root.join("pvc-1_ns_data")));
        for name in ["", "..", "other", "pvc-1/../..", "/etc", "pvc-/../../x"] {
            assert_eq!(volume_path(root, name), None, "{name}");
        }
    }

    #[test]
    fn missing_directory_counts_as_removed() {
        assert!(
            remove_all(Path::new("/no/such/dir"), vec!["pvc-1".to_owned(), "../x".to_owned()]).is_empty()
        );
    }
}
