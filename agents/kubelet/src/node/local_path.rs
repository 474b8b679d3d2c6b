//! Removes the folders of local-path volumes that are no longer wanted.
//!
//! The controller lists them in an annotation of the Node; what is gone is taken out of it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Node as NodeObject;
use client::kube::api::{Api, Patch, PatchParams};
use client::volume_claims::{REMOVE_DIRS, dirs_to_remove};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::pods::execute::Node;

/// What could not be removed or written is tried again after this time.
const RETRY: Duration = Duration::from_secs(10);

/// Removes what the Node lists, for ever.
pub(crate) async fn keep(node: Arc<Node>, nodes: Informer<NodeObject>) {
    let key = client::ObjectKey::new("", node.config.node_name.clone());
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.on_change(move |_| notify.notify_one());
    let api: Api<NodeObject> = Api::all(node.client.clone());
    loop {
        let me = nodes.get(&key);
        let listed: Vec<String> = me.iter().flat_map(|me| dirs_to_remove(me)).map(str::to_owned).collect();
        if let Some(me) = me.filter(|_| !listed.is_empty()) {
            let root = node.config.local_path_folder();
            let asked = listed.clone();
            let removing = tokio::task::spawn_blocking(move || remove_all(&root, listed)).await;
            // What a panic has left undone stays asked for.
            let left = removing.unwrap_or(asked);
            let value = if left.is_empty() { Value::Null } else { json!(left.join(",")) };
            let patch = json!({"metadata": {
                "resourceVersion": me.metadata.resource_version, "annotations": {REMOVE_DIRS: value},
            }});
            let written = api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await;
            if let Err(error) = &written {
                tracing::debug!(%error, "the removal of volumes was not noted");
            }
            if written.is_err() || !left.is_empty() {
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        changed.notified().await;
    }
}

/// Removes folders; the answer is what is left.
fn remove_all(root: &Path, mut folders: Vec<String>) -> Vec<String> {
    folders.retain(|folder| match folder_path(root, folder).map(|path| remove(&path)) {
        // It cannot be one of ours: nobody can remove it, so that nobody should go on asking.
        None => false,
        Some(Ok(())) => {
            tracing::info!(folder, "the folder of a volume is removed");
            false
        }
        Some(Err(error)) => {
            tracing::warn!(folder, %error, "the folder of a volume cannot be removed");
            true
        }
    });
    folders
}

/// Where a listed folder is; `None` if the name leads anywhere else.
fn folder_path(root: &Path, folder: &str) -> Option<PathBuf> {
    let is_plain = folder.starts_with("pvc-") && !folder.contains(['/', '\0']);
    is_plain.then(|| root.join(folder))
}

fn remove(path: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_of_volumes_are_removed() {
        let root = Path::new("/data");
        assert_eq!(folder_path(root, "pvc-1_ns_data"), Some(root.join("pvc-1_ns_data")));
        for name in ["", "..", "other", "pvc-1/../..", "/etc", "pvc-/../../x"] {
            assert_eq!(folder_path(root, name), None, "{name}");
        }
    }

    #[test]
    fn what_is_gone_already_is_removed() {
        assert!(
            remove_all(Path::new("/no/such/folder"), vec!["pvc-1".to_owned(), "../x".to_owned()]).is_empty()
        );
    }
}
