//! Static pods: the node's own, from a folder of JSON or YAML files, and the mirror pods that show them
//! in the API.
//!
//! A static pod's UID is a hash of its name and file: a changed file is another pod. The mirror pod has
//! a UID of its own, and says in an annotation which static pod it shows.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node as NodeObject, Pod, Toleration};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use client::kube::api::{DeleteParams, PostParams, Preconditions};
use client::kube::{self, Api};
use client::{Informer, ObjectKey};
use jiff::Timestamp;
use tokio::sync::watch;

use super::execute::Node;
use super::identity::{
    CONFIG_HASH, CONFIG_MIRROR, CONFIG_SEEN, CONFIG_SOURCE, PodIdentity, mirrored, runtime_uid, static_uid,
};

/// How often the folder and the mirror pods are looked at.
const LOOK: Duration = Duration::from_secs(2);
/// A larger file is no pod.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// More files than a node can run pods are not read.
const FILES_MAX: usize = 512;

/// The static pods by UID.
pub(crate) type StaticPods = Arc<BTreeMap<String, Arc<Pod>>>;

/// Reads `folder` and keeps the mirror pods of what is in it, for ever.
pub(crate) async fn keep(
    node: Arc<Node>,
    folder: std::path::PathBuf,
    pods: Informer<Pod>,
    found: watch::Sender<Option<StaticPods>>,
) {
    loop {
        let (place, name) = (folder.clone(), node.config.node_name.clone());
        let known = found.borrow().clone().unwrap_or_default();
        let read = tokio::task::spawn_blocking(move || read(&place, &name, &known, Timestamp::now())).await;
        // A read that panicked has said so; the pods stay as they are.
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
        if let Err(error) = keep_mirrors(&node, &pods, &statics).await {
            tracing::debug!(%error, "the mirror pods are not up to date");
        }
        tokio::time::sleep(LOOK).await;
    }
}

/// The pods of a folder. Of a pod that is known already, the first reading is kept: it has the time.
fn read(folder: &Path, node_name: &str, known: &StaticPods, now: Timestamp) -> BTreeMap<String, Arc<Pod>> {
    let mut paths: Vec<_> =
        fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    paths.sort();
    let mut pods: BTreeMap<String, Arc<Pod>> = BTreeMap::new();
    let is_wanted = |path: &&std::path::PathBuf| {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        let small = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() <= FILE_BYTES_MAX);
        !name.starts_with('.') && small
    };
    for path in paths.iter().filter(is_wanted).take(FILES_MAX) {
        let parsed = fs::read_to_string(path)
            .map_err(|error| error.to_string())
            .and_then(|text| parse(&text, &path.to_string_lossy(), node_name, now));
        match parsed {
            Ok(pod) => {
                let uid = pod.metadata.uid.clone().unwrap_or_default();
                let taken = pods.values().any(|other| ObjectKey::of(&**other) == ObjectKey::of(&pod));
                if taken {
                    tracing::warn!(?path, "two static pods have the same name; only the first runs");
                    continue;
                }
                let kept = known.get(&uid).cloned().unwrap_or_else(|| Arc::new(pod));
                pods.insert(uid, kept);
            }
            Err(error) => tracing::warn!(?path, error, "a file of the static pods is no pod"),
        }
    }
    pods
}

/// The static pod that a file describes, as upstream completes it. Pure.
fn parse(text: &str, path: &str, node_name: &str, now: Timestamp) -> Result<Pod, String> {
    let value: serde_json::Value = yaml_serde::from_str(text).map_err(|error| error.to_string())?;
    if value["kind"] != "Pod" || value["apiVersion"] != "v1" {
        return Err("it must be kind Pod of apiVersion v1".to_owned());
    }
    let mut pod: Pod = serde_json::from_value(value).map_err(|error| error.to_string())?;
    let meta = &mut pod.metadata;
    let name = meta.name.as_deref().filter(|name| !name.is_empty()).ok_or("it has no name")?;
    meta.name = Some(format!("{}-{}", name, node_name.to_lowercase()));
    meta.namespace =
        meta.namespace.take().filter(|own| !own.is_empty()).or_else(|| Some("default".to_owned()));
    let uid = static_uid(meta, format!("{text}\nhost:{node_name}\nfile:{path}").as_bytes());
    meta.uid = Some(uid.clone());
    let annotations = meta.annotations.get_or_insert_default();
    annotations.insert(CONFIG_HASH.to_owned(), uid);
    annotations.insert(CONFIG_SOURCE.to_owned(), "file".to_owned());
    annotations.insert(CONFIG_SEEN.to_owned(), now.to_string());
    let spec = pod.spec.as_mut().filter(|spec| !spec.containers.is_empty()).ok_or("it has no containers")?;
    spec.node_name = Some(node_name.to_owned());
    let of_api = spec.service_account_name.as_deref().is_some_and(|account| !account.is_empty());
    if of_api {
        return Err("a static pod must not refer to a ServiceAccount".to_owned());
    }
    spec.automount_service_account_token = None;
    // Nothing that happens to the Node takes its own pods from it.
    spec.tolerations.get_or_insert_default().push(Toleration {
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        ..Toleration::default()
    });
    pod.status = None;
    Ok(pod)
}

/// What the API is to show of a static pod. Pure.
fn mirror(pod: &Pod, node: &NodeObject) -> Pod {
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

/// Makes mirror pods that are missing and removes those that show nothing any more, or that somebody
/// deleted: the static pod stays, and so does its mirror.
async fn keep_mirrors(node: &Node, pods: &Informer<Pod>, statics: &StaticPods) -> Result<(), kube::Error> {
    for shown in pods.list() {
        let is_wanted =
            statics.contains_key(runtime_uid(&shown)) && shown.metadata.deletion_timestamp.is_none();
        if mirrored(&shown).is_none() || is_wanted {
            continue;
        }
        let identity = PodIdentity::of(&shown);
        let params = DeleteParams {
            grace_period_seconds: Some(0),
            preconditions: Some(Preconditions { uid: Some(identity.uid.clone()), resource_version: None }),
            ..DeleteParams::default()
        };
        let api: Api<Pod> = Api::namespaced(node.client.clone(), &identity.namespace);
        gone_is_fine(api.delete(&identity.name, &params).await.map(|_| ()))?;
    }
    let missing = statics.values().filter(|pod| pods.get(&ObjectKey::of(&***pod)).is_none());
    for pod in missing {
        let nodes: Api<NodeObject> = Api::all(node.client.clone());
        let mirror = mirror(pod, &nodes.get(&node.config.node_name).await?);
        let api: Api<Pod> =
            Api::namespaced(node.client.clone(), mirror.metadata.namespace.as_deref().unwrap_or_default());
        gone_is_fine(api.create(&PostParams::default(), &mirror).await.map(|_| ()))?;
    }
    Ok(())
}

/// Gone meanwhile, or made meanwhile: the next look shows it.
fn gone_is_fine(result: Result<(), kube::Error>) -> Result<(), kube::Error> {
    match result {
        Err(kube::Error::Api(answer)) if answer.code == 404 || answer.code == 409 => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\nspec:\n  containers:\n  - name: c\n    image: i\n";

    #[test]
    fn a_file_becomes_a_pod_of_this_node() -> Result<(), String> {
        let pod = parse(FILE, "/pods/web.yaml", "Worker-1", Timestamp::UNIX_EPOCH)?;
        assert_eq!(pod.metadata.name.as_deref(), Some("web-worker-1"));
        assert_eq!(pod.metadata.namespace.as_deref(), Some("default"));
        assert_eq!(pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()), Some("Worker-1"));
        let again = parse(FILE, "/pods/web.yaml", "Worker-1", Timestamp::MAX)?;
        assert_eq!(pod.metadata.uid, again.metadata.uid, "the same file is the same pod");
        let other = parse(FILE, "/pods/web.yaml", "worker-2", Timestamp::MAX)?;
        assert_ne!(pod.metadata.uid, other.metadata.uid);
        let json = r#"{"apiVersion":"v1","kind":"Pod","metadata":{"name":"j"},"spec":{"containers":[{"name":"c"}]}}"#;
        assert!(parse(json, "/pods/j.json", "n", Timestamp::UNIX_EPOCH).is_ok());
        for wrong in [
            "",
            "kind: Service\napiVersion: v1",
            "kind: Pod\napiVersion: v1\nmetadata: {name: x}\nspec: {containers: []}",
        ] {
            assert!(parse(wrong, "/pods/x", "n", Timestamp::UNIX_EPOCH).is_err(), "{wrong}");
        }
        Ok(())
    }

    #[test]
    fn a_mirror_names_its_pod_and_its_node() -> Result<(), String> {
        let pod = parse(FILE, "/pods/web.yaml", "n", Timestamp::UNIX_EPOCH)?;
        let node = NodeObject::default();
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
    fn a_folder_is_read_and_what_is_no_pod_is_left_out() -> std::io::Result<()> {
        let folder = tempfile::tempdir()?;
        fs::write(folder.path().join("web.yaml"), FILE)?;
        fs::write(folder.path().join("web-again.yaml"), FILE)?;
        fs::write(folder.path().join(".hidden.yaml"), FILE.replace("web", "hidden"))?;
        fs::write(folder.path().join("notes.txt"), "no pod")?;
        let first = read(folder.path(), "n", &StaticPods::default(), Timestamp::UNIX_EPOCH);
        assert_eq!(first.len(), 1, "two files of one name are one pod: {first:?}");
        let second = read(folder.path(), "n", &Arc::new(first.clone()), Timestamp::MAX);
        assert_eq!(first, second, "a file that did not change is the same pod");
        Ok(())
    }
}
