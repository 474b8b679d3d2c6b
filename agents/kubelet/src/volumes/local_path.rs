//! Deletes the directories of released local-path volumes, a job that Rancher's local-path-provisioner gives
//! to helper pods.
//!
//! The volume controller lists the directories in a Node annotation; the kubelet removes each entry once
//! done.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use client::k8s_openapi::api::core::v1::Node;
use client::kube::api::{Api, Patch, PatchParams};
use client::volume_claims::{REMOVE_DIRS, dirs_to_remove};
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::context::NodeContext;
use crate::tree::remove_tree;

/// Delay before retrying a failed removal or annotation update.
const RETRY: Duration = Duration::from_secs(10);

/// Watches the Node annotation and removes the directories it lists.
pub(crate) async fn run(node: Arc<NodeContext>, nodes: Informer<Node>) {
    let key = client::ObjectKey::new("", node.config.node_name.clone());
    let changed = Arc::new(Notify::new());
    let notify = changed.clone();
    nodes.on_change(move |_| notify.notify_one());
    let api: Api<Node> = Api::all(node.client.clone());
    loop {
        let me = nodes.get(&key);
        let listed: Vec<String> = me.iter().flat_map(|me| dirs_to_remove(me)).map(str::to_owned).collect();
        if let Some(me) = me.filter(|_| !listed.is_empty()) {
            let root = node.host.locate(&node.config.local_path_dir);
            let requested = listed.clone();
            let removing = tokio::task::spawn_blocking(move || remove_all(&root, listed)).await;
            // After a panic, keep every entry for the next attempt.
            let left = removing.unwrap_or(requested);
            let value = if left.is_empty() { Value::Null } else { json!(left.join(",")) };
            let patch = json!({"metadata": {
                "resourceVersion": me.metadata.resource_version, "annotations": {REMOVE_DIRS: value},
            }});
            let written = api.patch(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await;
            if let Err(error) = &written {
                tracing::debug!(%error, "failed to update volume removal annotation");
            }
            if written.is_err() || !left.is_empty() {
                tokio::time::sleep(RETRY).await;
                continue;
            }
        }
        changed.notified().await;
    }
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
