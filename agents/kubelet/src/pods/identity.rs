//! The names by which pods and containers are known to the runtime: labels, annotations, paths. They
//! are upstream's, so that `crictl` and log collectors read them, and they are what adoption relies on.

use std::fs;
use std::path::{Path, PathBuf};

use client::k8s_openapi::api::core::v1::{Container, ObjectReference, Pod};
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use sha2::{Digest, Sha256};

use super::ephemeral;
use crate::config::KubeletConfig;

pub(crate) const POD_NAME: &str = "io.kubernetes.pod.name";
pub(crate) const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub(crate) const POD_UID: &str = "io.kubernetes.pod.uid";
pub(crate) const CONTAINER_NAME: &str = "io.kubernetes.container.name";
pub(crate) const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
pub(crate) const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
pub(crate) const MESSAGE_PATH: &str = "io.kubernetes.container.terminationMessagePath";
pub(crate) const MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
pub(crate) const GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";

/// Where a static pod comes from, which version of its file it is and when it was first read.
pub(crate) const CONFIG_SOURCE: &str = "kubernetes.io/config.source";
pub(crate) const CONFIG_HASH: &str = "kubernetes.io/config.hash";
pub(crate) const CONFIG_SEEN: &str = "kubernetes.io/config.seen";
/// Of a mirror pod: the UID of the static pod that it shows.
pub(crate) const CONFIG_MIRROR: &str = "kubernetes.io/config.mirror";

/// The UID of a static pod: a hash of its namespace and name, then one of its file. Anybody may write annotations; by the
/// first part, a pod that says it is a mirror cannot stand for a pod of another name, and be a way into it.
pub(crate) fn static_uid(meta: &ObjectMeta, file: &[u8]) -> String {
    name_hash(meta) + &hash(file)[..8]
}

fn name_hash(meta: &ObjectMeta) -> String {
    let [namespace, name] = [&meta.namespace, &meta.name].map(|part| part.as_deref().unwrap_or_default());
    hash(format!("{namespace}/{name}").as_bytes())
}

fn hash(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().take(12).map(|byte| format!("{byte:02x}")).collect()
}

fn is_static_uid(uid: &str, pod: &Pod) -> bool {
    uid.bytes().all(|byte| byte.is_ascii_hexdigit()) && uid.starts_with(&name_hash(&pod.metadata))
}

/// The UID of the static pod that a pod says it is the mirror of.
pub(crate) fn mirrored(pod: &Pod) -> Option<&str> {
    pod.metadata.annotations.as_ref()?.get(CONFIG_MIRROR).map(String::as_str)
}

/// The UID that the runtime knows a pod by: a mirror pod's is that of its static pod.
pub(crate) fn runtime_uid(pod: &Pod) -> &str {
    mirrored(pod).filter(|uid| is_static_uid(uid, pod)).or(pod.metadata.uid.as_deref()).unwrap_or_default()
}

/// Whether a pod is the node's own, and not its mirror.
pub(crate) fn is_static(pod: &Pod) -> bool {
    let has_source = pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(CONFIG_SOURCE));
    has_source && pod.metadata.uid.as_deref().is_some_and(|uid| is_static_uid(uid, pod))
}

/// Namespace, name and UID of a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct PodIdentity {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
}

impl PodIdentity {
    pub(crate) fn of(pod: &Pod) -> PodIdentity {
        let meta = &pod.metadata;
        PodIdentity {
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
        }
    }

    /// As messages about back-off name a pod.
    pub(crate) fn in_messages(&self) -> String {
        format!("{}_{}({})", self.name, self.namespace, self.uid)
    }

    /// What an event of the pod, or of one of its containers, is about.
    pub(crate) fn reference(&self, container: Option<&str>) -> ObjectReference {
        ObjectReference {
            api_version: Some("v1".to_owned()),
            kind: Some("Pod".to_owned()),
            namespace: Some(self.namespace.clone()),
            name: Some(self.name.clone()),
            uid: Some(self.uid.clone()),
            field_path: container.map(str::to_owned),
            ..ObjectReference::default()
        }
    }

    /// The folder of the pod's logs.
    pub(crate) fn log_folder(&self, config: &KubeletConfig) -> PathBuf {
        config.pod_logs_dir.join(format!("{}_{}_{}", self.namespace, self.name, self.uid))
    }
}

/// What an event about one container of a pod refers to.
pub(crate) fn of_container(pod: &Pod, container: &str) -> ObjectReference {
    let spec = pod.spec.as_ref();
    let is_init =
        spec.is_some_and(|spec| spec.init_containers.iter().flatten().any(|init| init.name == container));
    let is_ephemeral = spec.is_some_and(|spec| ephemeral::of(spec).iter().any(|one| one.name == container));
    let list = match (is_init, is_ephemeral) {
        (true, _) => "initContainers",
        (_, true) => "ephemeralContainers",
        _ => "containers",
    };
    PodIdentity::of(pod).reference(Some(&format!("spec.{list}{{{container}}}")))
}

/// The pods that have a folder on this node. Their names are those of the folders of their logs, empty if there is
/// none.
pub(crate) fn left_behind(config: &KubeletConfig) -> Vec<PodIdentity> {
    let names = |folder: &Path| -> Vec<String> {
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect()
    };
    let logs = names(&config.pod_logs_dir);
    let identity = |uid: String| {
        let of_pod =
            logs.iter().find_map(|log| log.strip_suffix(uid.as_str())?.strip_suffix('_')?.split_once('_'));
        let (namespace, name) = of_pod.unwrap_or_default();
        PodIdentity { namespace: namespace.to_owned(), name: name.to_owned(), uid }
    };
    names(&config.root_dir.join("pods")).into_iter().map(identity).collect()
}

/// A container's log relative to the pod's log folder.
pub(crate) fn log_path(container: &str, attempt: u32) -> String {
    format!("{container}/{attempt}.log")
}

/// What must be equal for a running container to stay: as upstream, only its name and image, the other
/// fields of a running pod being immutable or applied in place.
pub(crate) fn container_hash(container: &Container) -> String {
    let text = format!("{}\n{}", container.name, container.image.as_deref().unwrap_or_default());
    Sha256::digest(text).iter().take(4).map(|byte| format!("{byte:02x}")).collect()
}

/// The cgroup that the pod's containers share, by quality of service as upstream.
pub(crate) fn cgroup_parent(config: &KubeletConfig, qos: &str, uid: &str) -> String {
    let root = config.cgroup_root.trim_end_matches('/');
    match qos {
        "Guaranteed" => format!("{root}/pod{uid}"),
        "Burstable" => format!("{root}/burstable/pod{uid}"),
        _ => format!("{root}/besteffort/pod{uid}"),
    }
}
