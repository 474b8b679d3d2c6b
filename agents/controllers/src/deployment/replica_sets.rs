//! The ReplicaSets of a Deployment: classification into new and old, naming, and revision annotations. The
//! upstream counterpart is `pkg/controller/deployment/util`.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use client::k8s_openapi::api::core::v1::PodTemplateSpec;
use client::kube::ResourceExt;
use serde_json::{Value, json};

use super::strategy::{desired, max_surge};
use crate::framework::action::Action;
use crate::framework::controller_ref::controller_reference;
use crate::util::stored_form::same_template;
use crate::util::template_hash::template_hash;

/// The label that distinguishes the pods of a Deployment's ReplicaSets.
pub const HASH_LABEL: &str = "pod-template-hash";
/// The annotation that holds the rollout revision.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// The annotation that holds the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
/// The annotation that holds `spec.replicas` plus `maxSurge` when the ReplicaSet was last scaled.
pub const MAX: &str = "deployment.kubernetes.io/max-replicas";
/// Deployment annotations that are not copied to ReplicaSets.
const NOT_COPIED: &[&str] = &[
    "kubectl.kubernetes.io/last-applied-configuration",
    REVISION,
    REVISION_HISTORY,
    DESIRED,
    MAX,
    "deprecated.deployment.rollback.to",
];
/// The maximum length of the revision history annotation, in bytes.
const HISTORY_MAX: usize = 2000;

/// A Deployment's ReplicaSets.
#[derive(Clone, Debug, Default)]
pub struct ReplicaSets {
    /// The ReplicaSet that matches the Deployment's template.
    pub new: Option<Arc<ReplicaSet>>,
    /// All others, oldest first.
    pub old: Vec<Arc<ReplicaSet>>,
}

impl ReplicaSets {
    /// Splits a Deployment's ReplicaSets into new and old.
    pub fn of(deployment: &Deployment, mut owned: Vec<Arc<ReplicaSet>>) -> ReplicaSets {
        owned.sort_by_key(|set| (set.metadata.creation_timestamp.clone(), set.metadata.name.clone()));
        // If several match the template, pick the oldest so that the choice is deterministic.
        let position = owned.iter().position(|set| has_template(set, &deployment.spec.template));
        let new = position.map(|position| owned.remove(position));
        ReplicaSets { new, old: owned }
    }

    /// Returns all ReplicaSets, the new one last.
    pub fn all(&self) -> impl Iterator<Item = &Arc<ReplicaSet>> {
        self.old.iter().chain(&self.new)
    }

    /// Returns the ReplicaSets with a non-zero `spec.replicas`.
    pub fn active(&self) -> Vec<Arc<ReplicaSet>> {
        self.all().filter(|set| replicas(set) > 0).cloned().collect()
    }
}

/// Returns `spec.replicas`.
pub fn replicas(set: &ReplicaSet) -> i32 {
    set.spec.replicas.unwrap_or(1)
}

/// Returns `status.availableReplicas`.
pub fn available(set: &ReplicaSet) -> i32 {
    set.status.as_ref().and_then(|status| status.available_replicas).unwrap_or(0)
}

/// Parses an integer annotation.
pub fn annotated(set: &ReplicaSet, key: &str) -> Option<i64> {
    set.metadata.annotations.as_ref()?.get(key)?.parse().ok()
}

/// Returns whether the ReplicaSet's template equals `template`, ignoring the hash label.
pub fn has_template(set: &ReplicaSet, template: &PodTemplateSpec) -> bool {
    let without_hash = |template: &PodTemplateSpec| {
        let mut template = template.clone();
        let meta = template.metadata.get_or_insert_default();
        meta.labels.get_or_insert_default().remove(HASH_LABEL);
        meta.annotations = meta.annotations.take().filter(|annotations| !annotations.is_empty());
        meta.creation_timestamp = None;
        template
    };
    let own = set.spec.template.as_ref();
    own.is_some_and(|own| same_template(&without_hash(own), &without_hash(template)))
}

/// Returns the revision for the new ReplicaSet.
fn next_revision(sets: &ReplicaSets) -> i64 {
    sets.old.iter().filter_map(|set| annotated(set, REVISION)).max().unwrap_or(0) + 1
}

fn copied_annotations(deployment: &Deployment) -> BTreeMap<String, String> {
    let mut annotations = deployment.metadata.annotations.clone().unwrap_or_default();
    annotations.retain(|key, _| !NOT_COPIED.contains(&key.as_str()));
    annotations
}

/// Returns a patch that syncs the new ReplicaSet's annotations and `minReadySeconds` with the Deployment, or
/// `None` if they are up to date.
pub fn sync_new_set(deployment: &Deployment, set: &ReplicaSet, sets: &ReplicaSets) -> Option<Action> {
    let old = set.metadata.annotations.clone().unwrap_or_default();
    let mut annotations = old.clone();
    annotations.extend(copied_annotations(deployment));
    let revision = next_revision(sets);
    let current = annotated(set, REVISION);
    if current.unwrap_or(0) < revision {
        annotations.insert(REVISION.to_owned(), revision.to_string());
        if let Some(current) = current.filter(|current| *current > 0) {
            let history = annotations.get(REVISION_HISTORY).cloned().unwrap_or_default();
            annotations.insert(REVISION_HISTORY.to_owned(), append_history(&history, current));
        }
    }
    let min_ready = deployment.spec.min_ready_seconds.unwrap_or(0);
    let has_min_ready = set.spec.min_ready_seconds.unwrap_or(0) == min_ready;
    if annotations == old && has_min_ready {
        return None;
    }
    let patch = json!({"metadata": {"annotations": annotations}, "spec": {"minReadySeconds": min_ready}});
    Some(Action::patch_version(set, "", patch))
}

fn append_history(history: &str, revision: i64) -> String {
    let mut kept = revision.to_string();
    for older in history.rsplit(',').filter(|part| !part.is_empty()) {
        if older.len() + 1 + kept.len() > HISTORY_MAX {
            break;
        }
        kept = format!("{older},{kept}");
    }
    kept
}

/// Returns a patch that sets the Deployment's revision annotation, or `None` if it is up to date.
pub fn sync_revision(deployment: &Deployment, revision: &str) -> Option<Action> {
    let current = deployment.annotations().get(REVISION);
    if current.map(String::as_str) == Some(revision) {
        return None;
    }
    Some(Action::patch_version(deployment, "", json!({"metadata": {"annotations": {REVISION: revision}}})))
}

/// A ReplicaSet to be created.
#[derive(Debug)]
pub struct NewSet {
    /// The generated name.
    pub name: String,
    /// The manifest.
    pub object: Value,
}

/// Builds the ReplicaSet for the Deployment's current template.
pub fn new_set(deployment: &Deployment, sets: &ReplicaSets, replicas: i32) -> NewSet {
    let spec = deployment.spec.clone();
    let collisions = deployment.status.as_ref().and_then(|status| status.collision_count);
    let hash = template_hash(&spec.template, collisions);
    let mut template = spec.template;
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let labels = labels.clone();
    let mut selector = spec.selector;
    selector.match_labels.get_or_insert_default().insert(HASH_LABEL.to_owned(), hash.clone());
    let mut annotations = copied_annotations(deployment);
    annotations.insert(REVISION.to_owned(), next_revision(sets).to_string());
    annotations.extend(size_annotations(deployment));
    let name = format!("{}-{hash}", deployment.metadata.name.as_deref().unwrap_or_default());
    let object = json!({
        "metadata": {
            "name": name,
            "namespace": deployment.metadata.namespace,
            "labels": labels,
            "annotations": annotations,
            "ownerReferences": [controller_reference(deployment)],
        },
        "spec": {
            "replicas": replicas,
            "minReadySeconds": spec.min_ready_seconds.unwrap_or(0),
            "selector": selector,
            "template": template,
        },
    });
    NewSet { name, object }
}

/// Returns the `desired-replicas` and `max-replicas` annotations for a ReplicaSet.
pub fn size_annotations(deployment: &Deployment) -> [(String, String); 2] {
    let desired = desired(deployment);
    [
        (DESIRED.to_owned(), desired.to_string()),
        (MAX.to_owned(), (desired + max_surge(deployment)).to_string()),
    ]
}
