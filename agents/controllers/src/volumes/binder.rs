//! A claim and a volume that suits it come to name each other.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use client::k8s_openapi::api::storage::v1::StorageClass;
use client::volume_claims::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, CLASS, SELECTED_NODE, annotation, best_volume, class_of,
    is_reserved_for, satisfies, volume_name,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{claim_phase, patch, patch_status, provision, volume_phase};
use crate::action::{Action, ActionError, Answer};
use crate::reconcile::{Cached, Controller, Planned};
use crate::workload::{Queue, keys_of, queue_changed};

/// A claim that waits is looked at again this often, as upstream does.
const RESYNC: Duration = Duration::from_secs(15);
/// The annotations of the class for claims that name none.
const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// See the module. Keys are claims.
pub struct VolumeBinder {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
}

impl VolumeBinder {
    /// Over the shared caches.
    pub fn new(informers: &Informers) -> VolumeBinder {
        VolumeBinder {
            claims: informers.of(),
            volumes: informers.of(),
            classes: informers.of(),
            nodes: informers.of(),
        }
    }
}

impl Controller for VolumeBinder {
    fn name(&self) -> &'static str {
        "persistentvolume-controller"
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.claims), Cached::new(&self.volumes), Cached::new(&self.classes)]
    }

    fn watch(&self, queue: &Queue) {
        queue_changed(&self.claims, queue);
        let (own, claims) = (queue.clone(), self.claims.clone());
        self.volumes.on_change(move |change| {
            let Some(volume) = change.latest() else { return };
            match volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone()) {
                Some(holder) => own.add(ObjectKey::new(
                    holder.namespace.unwrap_or_default(),
                    holder.name.unwrap_or_default(),
                )),
                // It is free: any claim that waits may be the one for it.
                None => {
                    for claim in claims.list().iter().filter(|claim| claim_phase(claim) != "Bound") {
                        own.add(ObjectKey::of(claim.as_ref()));
                    }
                }
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        keys_of(&self.claims)
    }

    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Planned {
        let Some(claim) = self.claims.get(key) else { return Planned::default() };
        let class = self.classes.get(&ObjectKey::new("", class_of(&claim)));
        let node = annotation(&claim, SELECTED_NODE).map(|name| self.nodes.get(&ObjectKey::new("", name)));
        let default_class = default_class(&self.classes.list());
        plan(&View {
            claim: &claim,
            volumes: self.volumes.list(),
            class: class.as_deref(),
            default_class,
            node,
        })
    }

    fn answered(
        &self,
        key: &ObjectKey,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        let Action::Create { at, object } = action else { return None };
        if at.plural != "persistentvolumes" {
            return None;
        }
        let claim = self.claims.get(key)?;
        let volume = object["metadata"]["name"].as_str().unwrap_or_default();
        Some(match answer {
            Ok(_) => {
                let message = format!("Successfully provisioned volume {volume}");
                Action::normal(claim.as_ref(), "ProvisioningSucceeded", message)
            }
            Err(error) => {
                let message = format!("error saving provisioned volume {volume}: {error}");
                Action::warning(claim.as_ref(), "ProvisioningFailed", message)
            }
        })
    }
}

/// What a decision about a claim is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The claim.
    pub claim: &'a PersistentVolumeClaim,
    /// All volumes.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// The claim's class, if there is one of that name.
    pub class: Option<&'a StorageClass>,
    /// The name of the class for claims that name none.
    pub default_class: Option<String>,
    /// The node that was chosen for its first pod, if one was; `None` inside if it is gone.
    pub node: Option<Option<Arc<Node>>>,
}

/// The youngest of the default classes, which new claims get, too.
fn default_class(classes: &[Arc<StorageClass>]) -> Option<String> {
    let marked = classes.iter().filter(|class| {
        let mut annotations = class.metadata.annotations.iter().flatten();
        annotations.any(|(key, value)| IS_DEFAULT.contains(&key.as_str()) && value == "true")
    });
    let key = |class: &&Arc<StorageClass>| {
        (class.metadata.creation_timestamp.clone(), Reverse(class.metadata.name.clone()))
    };
    marked.max_by_key(key)?.metadata.name.clone()
}

/// Whether a claim says which class it wants; with an empty name it wants none.
fn names_class(claim: &PersistentVolumeClaim) -> bool {
    annotation(claim, CLASS).is_some()
        || claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some())
}

/// What to do about a claim.
pub fn plan(view: &View<'_>) -> Planned {
    let claim = view.claim;
    let by_name =
        |name: &str| view.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name));
    let named = volume_name(claim);
    if annotation(claim, BIND_COMPLETED).is_some() {
        return check_bound(claim, by_name(named).map(AsRef::as_ref)).into();
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Planned::default();
    }
    if named.is_empty() {
        return find(view);
    }
    // A user has chosen the volume.
    match by_name(named) {
        Some(volume) if is_reserved_for(volume, claim) => bind(volume, claim).into(),
        Some(volume) if volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none()) => {
            if satisfies(volume, claim) {
                return bind(volume, claim).into();
            }
            let message = format!(
                "Cannot bind to requested volume {named:?}: requested PV does not satisfy the claim's size, class, \
                 volume mode, access modes or selector"
            );
            let mut actions = pending(claim);
            actions.push(Action::warning(claim, "VolumeMismatch", message));
            wait(actions)
        }
        Some(_) => {
            let message = format!("volume {named:?} already bound to a different claim.");
            let mut actions = pending(claim);
            actions.push(Action::warning(claim, "FailedBinding", message));
            wait(actions)
        }
        None => wait(pending(claim)),
    }
}

fn wait(actions: Vec<Action>) -> Planned {
    Planned { actions, again_after: Some(RESYNC) }
}

fn pending(claim: &PersistentVolumeClaim) -> Vec<Action> {
    if claim_phase(claim) == "Pending" {
        return Vec::new();
    }
    vec![patch_status(claim, json!({"phase": "Pending"}))]
}

/// Finds or makes a volume.
fn find(view: &View<'_>) -> Planned {
    let claim = view.claim;
    let waits =
        view.class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer");
    let node = view.node.clone().flatten();
    // What is held for the claim is bound wherever its first pod goes; what is free, where it does.
    let held = best_volume(claim, &view.volumes, None, true);
    let found = match held {
        None if !waits || node.is_some() => best_volume(claim, &view.volumes, node.as_deref(), false),
        held => held,
    };
    if let Some(volume) = found {
        return bind(&volume, claim).into();
    }
    // There may have been no default class yet when the claim was made.
    if let Some(name) = view.default_class.as_ref().filter(|_| !names_class(claim)) {
        return vec![patch(claim, json!({"spec": {"storageClassName": name}}))].into();
    }
    let mut actions = pending(claim);
    let event = |reason, message: &str| Action::normal(claim, reason, message.to_owned());
    match (view.class, &view.node) {
        _ if class_of(claim).is_empty() => {
            let message = "no persistent volumes available for this claim and no storage class is set";
            actions.push(event("FailedBinding", message));
        }
        (None, _) => {
            let message = format!("storageclass.storage.k8s.io {:?} not found", class_of(claim));
            actions.push(Action::warning(claim, "ProvisioningFailed", message));
        }
        (Some(_), None) if waits => {
            let message = "waiting for first consumer to be created before binding";
            actions.push(event("WaitForFirstConsumer", message));
        }
        (Some(class), _) => actions.extend(provision::make(claim, class, &view.node)),
    }
    wait(actions)
}

/// Makes claim and volume name each other. Each step is left out where it is done already.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Vec<Action> {
    let mut actions = Vec::new();
    let holder = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    if holder.as_ref().is_none_or(|holder| holder.uid != claim.metadata.uid) {
        let mut change = json!({"metadata": {}, "spec": {"claimRef": reference(claim)}});
        if holder.is_none() {
            change["metadata"]["annotations"] = json!({BOUND_BY_CONTROLLER: "yes"});
        }
        actions.push(patch(volume, change));
    }
    if volume_phase(volume) != "Bound" {
        actions.push(patch_status(volume, json!({"phase": "Bound"})));
    }
    let is_named = volume_name(claim) == volume.metadata.name.as_deref().unwrap_or_default();
    if !is_named || annotation(claim, BIND_COMPLETED).is_none() {
        let mut annotations = json!({BIND_COMPLETED: "yes"});
        let mut change = json!({"metadata": {}});
        if !is_named {
            annotations[BOUND_BY_CONTROLLER] = json!("yes");
            change["spec"] = json!({"volumeName": volume.metadata.name});
        }
        change["metadata"]["annotations"] = annotations;
        actions.push(patch(claim, change));
    }
    let spec = volume.spec.clone().unwrap_or_default();
    let status = claim.status.clone().unwrap_or_default();
    if claim_phase(claim) != "Bound" || status.access_modes != spec.access_modes || status.capacity.is_none()
    {
        let status = json!({"phase": "Bound", "accessModes": spec.access_modes, "capacity": spec.capacity});
        actions.push(patch_status(claim, status));
    }
    actions
}

fn reference(claim: &PersistentVolumeClaim) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "namespace": claim.metadata.namespace, "name": claim.metadata.name, "uid": claim.metadata.uid,
        "resourceVersion": claim.metadata.resource_version,
    })
}

/// A claim that was bound once either still is, or has lost its data.
fn check_bound(claim: &PersistentVolumeClaim, volume: Option<&PersistentVolume>) -> Vec<Action> {
    let lost = |reason, message: &str| {
        if claim_phase(claim) == "Lost" {
            return Vec::new();
        }
        vec![
            patch_status(claim, json!({"phase": "Lost"})),
            Action::warning(claim, reason, message.to_owned()),
        ]
    };
    if volume_name(claim).is_empty() {
        return lost(
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
        );
    }
    match volume {
        None => lost("ClaimLost", "Bound claim has lost its PersistentVolume. Data on the volume is lost!"),
        Some(volume) if volume.spec.as_ref().is_none_or(|spec| spec.claim_ref.is_none()) => {
            bind(volume, claim)
        }
        Some(volume) if is_reserved_for(volume, claim) => bind(volume, claim),
        Some(_) => {
            lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
    }
}

#[cfg(test)]
mod tests {
    use client::volume_claims::{LOCAL_PATH, LOCAL_PATH_DIR};

    use super::*;

    fn claim(spec: Value, annotations: Value, phase: &str) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "data", "namespace": "ns", "uid": "u", "resourceVersion": "5",
                "annotations": annotations},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}},
            "status": {"phase": phase},
        });
        for (key, value) in spec.as_object().into_iter().flatten() {
            claim["spec"][key] = value.clone();
        }
        serde_json::from_value(claim).expect("a claim")
    }

    fn volume(name: &str, spec: Value, phase: &str) -> Arc<PersistentVolume> {
        let mut volume = json!({
            "metadata": {"name": name, "uid": name, "resourceVersion": "3"},
            "spec": {"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "2Gi"}},
            "status": {"phase": phase},
        });
        for (key, value) in spec.as_object().into_iter().flatten() {
            volume["spec"][key] = value.clone();
        }
        Arc::new(serde_json::from_value(volume).expect("a volume"))
    }

    fn class(provisioner: &str, mode: &str) -> StorageClass {
        serde_json::from_value(json!({
            "metadata": {"name": "c"}, "provisioner": provisioner, "volumeBindingMode": mode,
        }))
        .expect("a class")
    }

    /// Each action in a word.
    fn told(planned: &Planned) -> Vec<String> {
        let word = |action: &Action| match action {
            Action::Patch { at, subresource: "status", patch, .. } => {
                format!("{}={}", at.name, patch["status"]["phase"].as_str().unwrap_or_default())
            }
            Action::Patch { at, patch, .. } => {
                format!(
                    "{} names {}",
                    at.name,
                    match &patch["spec"]["claimRef"] {
                        Value::Null => &patch["spec"]["volumeName"],
                        holder => &holder["name"],
                    }
                )
            }
            Action::Event { reason, .. } => (*reason).to_owned(),
            Action::Create { object, .. } => {
                format!("+{}", object["metadata"]["name"].as_str().unwrap_or_default())
            }
            other => panic!("not expected: {other:?}"),
        };
        planned.actions.iter().map(word).collect()
    }

    fn check(
        claim: &PersistentVolumeClaim,
        volumes: Vec<Arc<PersistentVolume>>,
        class: Option<&StorageClass>,
        node: Option<&str>,
        expected: &[&str],
    ) {
        let node = node.map(|name| {
            let labels = json!({"kubernetes.io/hostname": name});
            let folder = json!({LOCAL_PATH_DIR: "/data"});
            let node = json!({"metadata": {"name": name, "labels": labels, "annotations": folder}});
            (name != "gone").then(|| Arc::new(serde_json::from_value(node).expect("a Node")))
        });
        assert_eq!(told(&plan(&View { claim, volumes, class, default_class: None, node })), expected);
    }

    #[test]
    fn a_claim_is_bound_to_a_free_volume() {
        let all = ["v names \"data\"", "v=Bound", "data names \"v\"", "data=Bound"];
        check(
            &claim(json!({}), json!({}), "Pending"),
            vec![volume("v", json!({}), "Available")],
            None,
            None,
            &all,
        );
        let held = json!({"claimRef": {"namespace": "ns", "name": "data", "uid": "u"}});
        let rest = &all[1..];
        check(
            &claim(json!({}), json!({}), "Pending"),
            vec![volume("v", held.clone(), "Available")],
            None,
            None,
            rest,
        );
        let settled = json!({BIND_COMPLETED: "yes"});
        let bound = claim(json!({"volumeName": "v"}), settled.clone(), "Pending");
        check(&bound, vec![volume("v", held, "Bound")], None, None, &["data=Bound"]);
        check(&bound, vec![], None, None, &["data=Lost", "ClaimLost"]);
        let other = json!({"claimRef": {"namespace": "ns", "name": "other", "uid": "o"}});
        check(&bound, vec![volume("v", other, "Bound")], None, None, &["data=Lost", "ClaimMisbound"]);
    }

    #[test]
    fn without_a_volume_a_claim_waits() {
        check(&claim(json!({}), json!({}), ""), vec![], None, None, &["data=Pending", "FailedBinding"]);
        let of_class = claim(json!({"storageClassName": "c"}), json!({}), "Pending");
        check(&of_class, vec![], None, None, &["ProvisioningFailed"]);
        let waiting = class("kubernetes.io/no-provisioner", "WaitForFirstConsumer");
        let free = || vec![volume("v", json!({"storageClassName": "c"}), "Available")];
        check(&of_class, free(), Some(&waiting), None, &["WaitForFirstConsumer"]);
        let all = ["v names \"data\"", "v=Bound", "data names \"v\"", "data=Bound"];
        check(&of_class, free(), Some(&waiting), Some("n"), &all);
        let held = json!({"claimRef": {"namespace": "ns", "name": "data"}});
        check(&of_class, vec![volume("v", held, "Available")], Some(&waiting), None, &all);
        // Another claim was faster: the node is taken back.
        let chosen = claim(json!({"storageClassName": "c"}), json!({SELECTED_NODE: "n"}), "Pending");
        check(&chosen, vec![], Some(&waiting), Some("n"), &["data names null"]);
        let other = class("example.com/elsewhere", "Immediate");
        check(&of_class, vec![], Some(&other), None, &["data names null", "ExternalProvisioning"]);
    }

    #[test]
    fn a_claim_without_a_class_gets_a_default_that_came_later() {
        let class = |name: &str, day: u8, mark: &str| {
            let class = json!({"provisioner": "p", "metadata": {
                "name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"),
                "annotations": {IS_DEFAULT[0]: mark},
            }});
            Arc::new(serde_json::from_value(class).expect("a class"))
        };
        let classes = [class("old", 1, "true"), class("new", 2, "true"), class("plain", 3, "false")];
        let default_class = default_class(&classes);
        assert_eq!(default_class.as_deref(), Some("new"));
        let check = |spec: Value, volumes: Vec<Arc<PersistentVolume>>, expected: Option<&str>| {
            let claim = claim(spec, json!({}), "Pending");
            let default_class = default_class.clone();
            let planned = plan(&View { claim: &claim, volumes, class: None, default_class, node: None });
            let [Action::Patch { patch, .. }, ..] = &planned.actions[..] else { panic!("{planned:?}") };
            assert_eq!(patch["spec"]["storageClassName"].as_str(), expected);
        };
        check(json!({}), vec![], Some("new"));
        check(json!({}), vec![volume("v", json!({}), "Available")], None);
    }

    #[test]
    fn the_local_path_provisioner_makes_a_folder_on_the_chosen_node() {
        let of_class = claim(json!({"storageClassName": "c"}), json!({}), "Pending");
        let local = class(LOCAL_PATH, "WaitForFirstConsumer");
        check(&of_class, vec![], Some(&local), None, &["WaitForFirstConsumer"]);
        check(&of_class, vec![], Some(&local), Some("n"), &["data names null", "Provisioning", "+pvc-u"]);
        check(&of_class, vec![], Some(&local), Some("gone"), &["data names null", "ProvisioningFailed"]);
        let immediate = class(LOCAL_PATH, "Immediate");
        check(&of_class, vec![], Some(&immediate), None, &["data names null", "ProvisioningFailed"]);
        let shared =
            claim(json!({"storageClassName": "c", "accessModes": ["ReadWriteMany"]}), json!({}), "Pending");
        check(&shared, vec![], Some(&local), Some("n"), &["data names null", "ProvisioningFailed"]);
    }
}
