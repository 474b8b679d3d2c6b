//! Static pods, read from a directory of JSON or YAML manifests, and the mirror pods that represent them in
//! the API. The upstream counterparts are `pkg/kubelet/config` and the mirror client in `pkg/kubelet/pod`.
//!
//! A static pod's UID is a hash of its name and manifest, so a changed manifest yields a new pod. A mirror
//! pod has its own UID and names its static pod in an annotation.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, Pod, Toleration};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use client::kube::api::PostParams;
use client::kube::{self, Api};
use client::{Informer, ObjectKey};
use component_base::env;
use jiff::Timestamp;
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::pod::identity::{
    CONFIG_HASH, CONFIG_MIRROR, CONFIG_SEEN, CONFIG_SOURCE, PodIdentity, mirrored, runtime_uid, static_uid,
};
use crate::tree::paths_in;

/// Interval at which manifests are read and mirror pods are reconciled.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Larger files are ignored.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Maximum number of manifests read, which is more than a node can run.
const FILES_MAX: usize = 512;

/// The static pods by UID.
pub(crate) type StaticPods = Arc<BTreeMap<String, Arc<Pod>>>;

/// Polls `dir`, publishes its pods on `found`, and reconciles their mirror pods.
pub(crate) async fn run(
    node: Arc<NodeContext>,
    dir: std::path::PathBuf,
    pods: Informer<Pod>,
    found: watch::Sender<Option<StaticPods>>,
) {
    loop {
        let (path, name) = (dir.clone(), node.config.node_name.clone());
        let known = found.borrow().clone().unwrap_or_default();
        let read = tokio::task::spawn_blocking(move || read(&path, &name, &known, env::now())).await;
        // If the read panicked, keep the current pods. The panic has already been logged.
        if let Ok(pods) = read {
            let uids = |pods: &StaticPods| pods.keys().cloned().collect::<Vec<_>>();
            let fresh = Arc::new(pods);
            found.send_if_modified(|old| {
                let changed = old.as_ref().map(uids) != Some(uids(&fresh));
                *old = Some(fresh);
                changed
            });
        }
        let statics = found.borrow().clone().unwrap_or_default();
        if let Err(error) = sync_mirrors(&node, &pods, &statics).await {
            tracing::debug!(%error, "failed to sync mirror pods");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Reads the manifests in `dir`. Pods in `known` are reused, which preserves their first-seen time.
fn read(dir: &Path, node_name: &str, known: &StaticPods, now: Timestamp) -> BTreeMap<String, Arc<Pod>> {
    let mut paths: Vec<_> = paths_in(dir).collect();
    paths.sort();
    let mut pods: BTreeMap<String, Arc<Pod>> = BTreeMap::new();
    let is_wanted = |path: &&std::path::PathBuf| {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let small = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= FILE_BYTES_MAX);
        !name.starts_with('.') && small
    };
    for path in paths.iter().filter(is_wanted).take(FILES_MAX) {
        let parsed = fs::read_to_string(path)
            .map_err(ManifestError::Read)
            .and_then(|text| parse(&text, &path.to_string_lossy(), node_name, now));
        match parsed {
            Ok(pod) => {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                let taken = pods.values().any(|other| ObjectKey::of(&**other) == ObjectKey::of(&pod));
                if taken {
                    tracing::warn!(?path, "ignoring static pod with duplicate name");
                    continue;
                }
                let kept = known.get(&uid).cloned().unwrap_or_else(|| Arc::new(pod));
                pods.insert(uid, kept);
            }
            Err(error) => tracing::warn!(?path, %error, "ignoring invalid static pod manifest"),
        }
    }
    pods
}

/// Why a file is not a static pod.
#[derive(Debug, thiserror::Error)]
enum ManifestError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Syntax(#[from] yaml_serde::Error),
    #[error(transparent)]
    Schema(#[from] serde_json::Error),
    #[error("{0}")]
    Invalid(&'static str),
}

/// Parses a manifest and applies upstream's static pod defaults.
fn parse(text: &str, path: &str, node_name: &str, now: Timestamp) -> Result<Pod, ManifestError> {
    let value: serde_json::Value = yaml_serde::from_str(text)?;
    if value["kind"] != "Pod" || value["apiVersion"] != "v1" {
        return Err(ManifestError::Invalid("manifest must have kind Pod and apiVersion v1"));
    }
    let mut pod: Pod = serde_json::from_value(value)?;
    let meta = &mut pod.metadata;
    let name = meta
        .name
        .as_deref()
        .filter(|name| !name.is_empty())
        .ok_or(ManifestError::Invalid("metadata.name is required"))?;
    meta.name = Some(format!("{}-{}", name, node_name.to_lowercase()));
    meta.namespace =
        meta.namespace.take().filter(|own| !own.is_empty()).or_else(|| Some("default".to_owned()));
    let uid = static_uid(meta, format!("{text}\nhost:{node_name}\nfile:{path}").as_bytes());
    meta.uid = Some(uid.clone());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(CONFIG_HASH.to_owned(), uid);
    annotations.insert(CONFIG_SOURCE.to_owned(), "file".to_owned());
    annotations.insert(CONFIG_SEEN.to_owned(), now.to_string());
    let spec = pod
        .spec
        .as_mut()
        .filter(|spec| !spec.containers.is_empty())
        .ok_or(ManifestError::Invalid("spec.containers must not be empty"))?;
    spec.node_name = Some(node_name.to_owned());
    let uses_account = spec.service_account_name.as_deref().is_some_and(|account| !account.is_empty());
    if uses_account {
        return Err(ManifestError::Invalid("a static pod must not refer to a ServiceAccount"));
    }
    spec.automount_service_account_token = None;
    // Static pods are never evicted by taints.
    spec.tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    });
    pod.status = None;
    Ok(pod)
}

/// Builds the mirror pod of a static pod.
fn mirror(pod: &Pod, node: &Node) -> Pod {
    let mut mirror = pod.clone();
    let uid = mirror.metadata.uid.take().unwrap_or_default();
    mirror.metadata.annotations.get_or_insert_default().insert(CONFIG_MIRROR.to_owned(), uid);
    mirror.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: node.metadata.name.clone().unwrap_or_default(),
        uid: node.metadata.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    }]);
    mirror
}

/// Creates missing mirror pods and deletes stale or terminating ones. A deleted mirror pod is recreated for
/// as long as its static pod exists.
async fn sync_mirrors(
    node: &NodeContext,
    pods: &Informer<Pod>,
    statics: &StaticPods,
) -> Result<(), kube::Error> {
    for published in pods.list() {
        let is_wanted =
            statics.contains_key(runtime_uid(&published)) && published.metadata.deletion_timestamp.is_none();
        if mirrored(&published).is_none() || is_wanted {
            continue;
        }
        node.delete_pod(&PodIdentity::of(&published)).await?;
    }
    let missing = statics.values().filter(|pod| pods.get(&ObjectKey::of(&***pod)).is_none());
    for pod in missing {
        let nodes: Api<Node> = Api::all(node.client.clone());
        let mirror = mirror(pod, &nodes.get(&node.config.node_name).await?);
        let api: Api<Pod> =
            Api::namespaced(node.client.clone(), mirror.metadata.namespace.as_deref().unwrap_or_default());
        match api.create(&PostParams::default(), &mirror).await {
            // The namespace does not exist, or the informer has not seen the mirror pod yet.
            Err(kube::Error::Api(response)) if matches!(response.code, 404 | 409) => {}
            created => drop(created?),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n  - name: c\n    image: i\n";

    #[test]
    fn manifest_becomes_a_pod_bound_to_this_node() -> Result<(), ManifestError> {
        let pod = parse(FILE, "/pods/web.yaml", "Worker-1", Timestamp::UNIX_EPOCH)?;
        assert_eq!(pod.metadata.name.as_deref(), Some("web-worker-1"));
        assert_eq!(pod.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()), Some("Worker-1"));
        let again = parse(FILE, "/pods/web.yaml", "Worker-1", Timestamp::MAX)?;
        assert_eq!(pod.metadata.uid, again.metadata.uid, "the UID is stable");
        let other = parse(FILE, "/pods/web.yaml", "worker-2", Timestamp::MAX)?;
        assert_ne!(pod.metadata.uid, other.metadata.uid);
        let json = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"j"},"spec":{"containers":[{"name":"c"}]}}"#;
        assert!(parse(json, "/pods/j.json", "n", Timestamp::UNIX_EPOCH).is_ok());
        for invalid in [
            "",
            "kind: Service\napiVersion: v1",
            "kind: Pod\napiVersion: v1\nmetadata: {name: x}\nspec: {containers: []}",
        ] {
            assert!(parse(invalid, "/pods/x", "n", Timestamp::UNIX_EPOCH).is_err(), "{invalid}");
        }
        Ok(())
    }

    #[test]
    fn mirror_pod_references_its_static_pod_and_node() -> Result<(), ManifestError> {
        let pod = parse(FILE, "/pods/web.yaml", "n", Timestamp::UNIX_EPOCH)?;
        let node = Node::default();
        let mirror = mirror(&pod, &node);
        assert_eq!(mirror.metadata.uid, None);
        assert_eq!(runtime_uid(&mirror), runtime_uid(&pod));
        let mut forged = mirror.clone();
        forged.metadata.namespace = Some("of-somebody-else".to_owned());
        assert_ne!(runtime_uid(&forged), runtime_uid(&pod));
        let annotations = mirror.metadata.annotations.unwrap_or_default();
        assert_eq!(annotations.get(CONFIG_MIRROR), pod.metadata.uid.as_ref());
        assert_eq!(mirror.metadata.owner_references.map(|owners| owners.len()), Some(1));
        Ok(())
    }

    #[test]
    fn invalid_hidden_and_duplicate_manifests_are_skipped() -> std::io::Result<()> {
        let dir = tempfile::tempdir()?;
        fs::write(dir.path().join("web.yaml"), FILE)?;
        fs::write(dir.path().join("web-again.yaml"), FILE)?;
        fs::write(dir.path().join(".hidden.yaml"), FILE.replace("web", "hidden"))?;
        fs::write(dir.path().join("notes.txt"), "no pod")?;
        let first = read(dir.path(), "n", &StaticPods::default(), Timestamp::UNIX_EPOCH);
        assert_eq!(first.len(), 1, "duplicate names yield one pod: {first:?}");
        let second = read(dir.path(), "n", &Arc::new(first.clone()), Timestamp::MAX);
        assert_eq!(first, second, "an unchanged manifest yields the same pod");
        Ok(())
    }
}
