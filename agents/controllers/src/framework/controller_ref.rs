//! Controller references (ControllerRef): lookup, adoption and release. The upstream counterpart is
//! `controller_ref_manager.go` in `pkg/controller`.

use std::sync::Arc;

use client::informer::Kind;
use client::k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, OwnerReference};
use client::kube::core::{Selector, SelectorExt};
use client::kube::{Resource, ResourceExt};
use client::{ObjectKey, label_selector};
use serde_json::{Value, json};

use crate::framework::action::Action;

/// Returns the owner reference of the object's controller.
pub fn controller_of<K: Resource>(object: &K) -> Option<&OwnerReference> {
    object.meta().owner_references.as_deref()?.iter().find(|owner| owner.controller == Some(true))
}

/// Returns the group of an `apiVersion`; empty for the core group.
pub fn api_group(api_version: &str) -> &str {
    api_version.split_once('/').map_or("", |(group, _)| group)
}

/// Returns whether an owner reference points to an object of the group and kind of `O`, in any version.
pub fn is_kind<O: Kind>(owner: &OwnerReference) -> bool {
    owner.kind == O::kind(&()) && api_group(&owner.api_version) == O::group(&())
}

/// Returns the name of the object's controller if it is an `O`.
pub fn controller_name<O: Kind>(meta: &ObjectMeta) -> Option<String> {
    let controller = meta.owner_references.iter().flatten().find(|owner| owner.controller == Some(true))?;
    is_kind::<O>(controller).then(|| controller.name.clone())
}

/// Returns the key of an object's controller, if that controller is an `O`.
pub fn controller_key<O: Kind>(meta: &ObjectMeta) -> Option<ObjectKey> {
    Some(ObjectKey::new(meta.namespace.clone().unwrap_or_default(), controller_name::<O>(meta)?))
}

/// Returns whether a workload's selector matches `object`.
pub fn selects<K: Resource>(selector: Option<&LabelSelector>, object: &K) -> bool {
    label_selector::selects(selector.filter(|selector| !label_selector::is_empty(selector)), object.labels())
}

/// Returns whether the object with this UID controls `object`.
pub fn is_controlled_by<K: Resource>(object: &K, uid: &str) -> bool {
    controller_of(object).is_some_and(|owner| owner.uid == uid)
}

/// Builds a controller reference to `owner`.
pub fn controller_reference<K: Kind>(owner: &K) -> Value {
    json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "name": owner.meta().name,
        "uid": owner.meta().uid,
        "controller": true,
        "blockOwnerDeletion": true,
    })
}

/// Converts a workload's selector. Returns `None` if it is invalid or empty, since both match nothing.
pub fn workload_selector(selector: &LabelSelector) -> Option<Selector> {
    if label_selector::is_empty(selector) { None } else { Selector::try_from(selector.clone()).ok() }
}

/// Returns whether the labels of `object` match.
pub fn matches<K: Resource>(selector: &Selector, object: &K) -> bool {
    selector.matches(object.labels())
}

/// The result of [`claim`].
#[derive(Debug)]
pub struct Claimed<K> {
    /// The objects that the owner controls and selects.
    pub owned: Vec<Arc<K>>,
    /// The actions that adopt or release objects. Adopted objects appear in `owned` on a later sync.
    pub changes: Vec<Action>,
}

/// Reconciles ownership for `owner`: keeps controlled objects that match the selector, releases those that no
/// longer match, and adopts matching orphans.
pub fn claim<O: Kind, K: Kind>(owner: &O, selector: &Selector, objects: Vec<Arc<K>>) -> Claimed<K> {
    let uid = owner.meta().uid.clone().unwrap_or_default();
    let is_owner_terminating = owner.meta().deletion_timestamp.is_some();
    let mut claimed = Claimed { owned: Vec::new(), changes: Vec::new() };
    // The garbage collector would delete an object that is adopted by an owner which is only in the cache.
    let mut owner_check = Some(Action::verify_unchanged(owner));
    for object in objects {
        match controller_of(object.as_ref()) {
            Some(controller) if controller.uid == uid => {
                if matches(selector, object.as_ref()) {
                    claimed.owned.push(object);
                } else if !is_owner_terminating {
                    claimed.changes.push(with_owners(object.as_ref(), |owners| {
                        owners.retain(|owner| owner["uid"] != json!(uid));
                    }));
                }
            }
            // Controlled by another owner, so its labels are irrelevant.
            Some(_) => {}
            None => {
                let is_terminating = object.meta().deletion_timestamp.is_some();
                if !is_owner_terminating && !is_terminating && matches(selector, object.as_ref()) {
                    claimed.changes.extend(owner_check.take());
                    claimed.changes.push(with_owners(object.as_ref(), |owners| {
                        owners.retain(|owner| owner["uid"] != json!(uid));
                        owners.push(controller_reference(owner));
                    }));
                }
            }
        }
    }
    claimed
}

/// Returns a patch of the object's owner references, with UID and resourceVersion preconditions.
pub fn with_owners<K: Kind>(object: &K, change: impl FnOnce(&mut Vec<Value>)) -> Action {
    let mut owners: Vec<Value> =
        object.meta().owner_references.iter().flatten().map(|owner| json!(owner)).collect();
    change(&mut owners);
    Action::patch_exact(object, "", json!({"metadata": {"ownerReferences": owners}}))
}

#[cfg(test)]
mod tests {
    use client::k8s_openapi::api::apps::v1::ReplicaSet;
    use client::k8s_openapi::api::core::v1::Pod;

    use super::*;
    use crate::test_support::{patch_of, typed};

    fn check(labels: Value, owners: Value, owned: usize, new_owners: Option<Value>) {
        let owner: ReplicaSet = typed(json!({"metadata": {"name": "rs", "uid": "u"}}));
        let pod: Pod = typed(json!({
            "metadata": {"name": "p", "uid": "p", "labels": labels, "ownerReferences": owners},
        }));
        let selector: LabelSelector = typed(json!({"matchLabels": {"app": "a"}}));
        let selector = workload_selector(&selector).expect("non-empty selector");
        let claimed = claim(&owner, &selector, vec![Arc::new(pod)]);
        assert_eq!(claimed.owned.len(), owned);
        let patched =
            claimed.changes.last().map(|change| patch_of(change)["metadata"]["ownerReferences"].clone());
        assert_eq!(patched, new_owners);
    }

    #[test]
    fn controller_is_matched_by_group_and_kind() {
        let name = |api_version: &str| {
            let owner = json!({"apiVersion": api_version, "kind": "ReplicaSet", "name": "rs", "uid": "u",
                "controller": true});
            let meta = typed(json!({"ownerReferences": [owner]}));
            controller_name::<ReplicaSet>(&meta)
        };
        assert_eq!(name("apps/v1").as_deref(), Some("rs"));
        assert_eq!(name("apps/v1beta2").as_deref(), Some("rs"));
        assert_eq!(name("example.com/v1"), None);
    }

    #[test]
    fn claim_adopts_and_releases_by_selector() {
        let ours = json!([{
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "rs", "uid": "u",
            "controller": true, "blockOwnerDeletion": true,
        }]);
        let theirs = json!([{
            "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "x", "uid": "x", "controller": true,
        }]);
        check(json!({"app": "a"}), ours.clone(), 1, None);
        check(json!({"app": "b"}), ours.clone(), 0, Some(json!([])));
        check(json!({"app": "a"}), json!([]), 0, Some(ours));
        check(json!({"app": "a"}), theirs, 0, None);
        check(json!({"app": "b"}), json!([]), 0, None);
    }
}
