//! Pod template history stored in ControllerRevisions. The upstream counterpart is `pkg/controller/history`.

use std::sync::Arc;

use client::informer::Kind;
use client::k8s_openapi::api::apps::v1::ControllerRevision;
use client::k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult};
use crate::framework::controller_ref::{controller_reference, is_controlled_by};
use crate::util::stored_form::same_template;
use crate::util::template_hash::hash;

/// The label that identifies the revision a pod was created from.
pub const REVISION_HASH: &str = "controller-revision-hash";

/// The result of looking up the revision of the current template.
#[derive(Debug)]
pub enum Current {
    /// The revision exists and is the newest.
    Known {
        /// The revision of the current template.
        revision: Arc<ControllerRevision>,
        /// The other revisions, oldest first.
        older: Vec<Arc<ControllerRevision>>,
    },
    /// The revision must first be created or renumbered by this action.
    ToWrite(Action),
}

fn snapshot(template: &PodTemplateSpec) -> Value {
    let mut template = json!(template);
    template["$patch"] = json!("replace");
    json!({"spec": {"template": template}})
}

/// Returns the revision's hash label.
pub fn hash_of(revision: &ControllerRevision) -> String {
    let labels = revision.metadata.labels.as_ref();
    labels.and_then(|labels| labels.get(REVISION_HASH)).cloned().unwrap_or_default()
}

/// Returns the pod template stored in a revision.
pub fn template_of(revision: &ControllerRevision) -> Option<PodTemplateSpec> {
    let mut template = revision.data.0.get("spec")?.get("template")?.clone();
    template.as_object_mut()?.remove("$patch");
    // Decoding from text shares the informers' instantiation of the large `PodSpec` deserializer, whereas
    // `from_value` would compile a second copy.
    serde_json::from_str(&template.to_string()).ok()
}

/// Finds the revision of `template` among those that `owner` controls. `collisions` is mixed into the name of
/// a new revision.
pub fn current<O: Kind>(
    owner: &O,
    template: &PodTemplateSpec,
    in_namespace: &[Arc<ControllerRevision>],
    collisions: Option<i32>,
) -> Current {
    let uid = owner.meta().uid.clone().unwrap_or_default();
    let mut own: Vec<Arc<ControllerRevision>> =
        in_namespace.iter().filter(|revision| is_controlled_by(revision.as_ref(), &uid)).cloned().collect();
    own.sort_by_key(|revision| (revision.revision, revision.metadata.name.clone()));
    let data = snapshot(template);
    let newest = own.last().and_then(|revision| revision.revision).unwrap_or(0);
    let equal = own
        .iter()
        .rposition(|revision| template_of(revision).is_some_and(|own| same_template(&own, template)));
    if let Some(position) = equal {
        let revision = own.remove(position);
        if revision.revision == Some(newest) {
            return Current::Known { revision, older: own };
        }
        // A rollback renumbers the old revision to make it the newest.
        let patch = json!({"revision": newest + 1});
        return Current::ToWrite(Action::patch_version(revision.as_ref(), "", patch));
    }
    let hash = hash(format!("{data}{}", collisions.unwrap_or(0)).as_bytes());
    let name = owner.meta().name.clone().unwrap_or_default();
    let namespace = owner.meta().namespace.clone().unwrap_or_default();
    let mut labels = template.metadata.as_ref().and_then(|meta| meta.labels.clone()).unwrap_or_default();
    labels.insert(REVISION_HASH.to_owned(), hash.clone());
    let object = json!({
        "metadata": {
            "name": format!("{name}-{hash}"),
            "namespace": namespace,
            "labels": labels,
            // Includes the change cause shown by `kubectl rollout history`.
            "annotations": owner.meta().annotations,
            "ownerReferences": [controller_reference(owner)],
        },
        "data": data,
        "revision": newest + 1,
    });
    Current::ToWrite(Action::create_new::<ControllerRevision>(&namespace, object))
}

/// Deletes the oldest unused revisions beyond `limit`. A negative limit retains all of them.
pub fn truncate(
    older: &[Arc<ControllerRevision>],
    is_used: impl Fn(&ControllerRevision) -> bool,
    limit: i32,
) -> Vec<Action> {
    let unused: Vec<_> = older.iter().filter(|revision| !is_used(revision)).collect();
    let surplus = unused.len().saturating_sub(usize::try_from(limit).unwrap_or(usize::MAX));
    unused.into_iter().take(surplus).map(|revision| Action::delete(revision.as_ref(), "")).collect()
}

/// Counts a name collision for a new revision, so that the next sync generates a different name.
pub fn record_collision(collisions: &mut Option<i32>, action: &Action, result: ActionResult<'_>) {
    if let (Action::CreateNew { target, .. }, Err(ActionError::Exists { .. })) = (action, result)
        && target.is("apps", "controllerrevisions")
    {
        *collisions = Some(collisions.unwrap_or(0) + 1);
    }
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::apps::v1::DaemonSet;

    use super::*;
    use crate::test_support::typed;

    #[test]
    fn revision_copies_the_change_cause() {
        let annotations = json!({"kubernetes.io/change-cause": "a new image"});
        let set: DaemonSet = typed(json!({
            "metadata": {"name": "ds", "namespace": "ns", "uid": "ds", "annotations": annotations},
        }));
        let Current::ToWrite(Action::CreateNew { object, .. }) =
            current(&set, &PodTemplateSpec::default(), &[], None)
        else {
            panic!("expected a new revision")
        };
        assert_eq!(object["metadata"]["annotations"], annotations);
    }
}
