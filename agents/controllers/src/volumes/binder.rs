//! Volume binder: binds each PersistentVolumeClaim to a matching PersistentVolume. The upstream counterpart
//! is `syncClaim` in `pkg/controller/volume/persistentvolume`.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim};
use client::k8s_openapi::api::storage::v1::StorageClass;
use client::k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use client::kube::ResourceExt;
use client::volume_claims::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, CLASS, SELECTED_NODE, annotation, best_volume, class_of,
    is_reserved_for, satisfies, volume_name,
};
use client::{Informer, Informers, ObjectKey, quantity};
use jiff::Timestamp;
use serde_json::json;

use super::{claim_key, claim_phase, patch, patch_status, provision, volume_phase};
use crate::framework::action::{Action, ActionResult, reference};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Runnable};

/// The resync period for pending claims. Matches upstream.
pub(super) const RESYNC: Duration = Duration::from_secs(15);
/// The annotations that mark a default StorageClass.
const IS_DEFAULT: [&str; 2] =
    ["storageclass.kubernetes.io/is-default-class", "storageclass.beta.kubernetes.io/is-default-class"];

/// PV annotation from the resizer: the size of the file system, which no node has expanded yet.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";

struct VolumeBinder {
    claims: Informer<PersistentVolumeClaim>,
    volumes: Informer<PersistentVolume>,
    classes: Informer<StorageClass>,
    nodes: Informer<Node>,
}

/// Creates the volume binder. Keys identify claims.
pub fn controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("persistentvolume-controller", informers).queue_name("claims");
    let claims = builder.primary::<PersistentVolumeClaim>();
    let volumes = builder.cache::<PersistentVolume>();
    let classes = builder.cache::<StorageClass>();
    let cached_claims = claims.clone();
    builder.on_change(&volumes, move |change, queue| {
        let Some(volume) = change.latest() else { return };
        match claim_key(volume) {
            Some(claim) => queue.add(claim),
            // An available volume may match any unbound claim.
            None => {
                for claim in cached_claims.list().iter().filter(|claim| claim_phase(claim) != "Bound") {
                    queue.add(ObjectKey::of(claim.as_ref()));
                }
            }
        }
    });
    builder.build(VolumeBinder { claims, volumes, classes, nodes: informers.of() })
}

impl Controller for VolumeBinder {
    fn plan(&self, key: &ObjectKey, _: Timestamp) -> Plan {
        let Some(claim) = self.claims.get(key) else { return Plan::default() };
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

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let Action::Create { target, object } = action else { return None };
        if !target.is("", "persistentvolumes") {
            return None;
        }
        let claim = self.claims.get(key)?;
        let volume = object["metadata"]["name"].as_str().unwrap_or_default();
        Some(match result {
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

/// The inputs for syncing a claim.
#[derive(Debug)]
pub struct View<'a> {
    /// The claim.
    pub claim: &'a PersistentVolumeClaim,
    /// All volumes.
    pub volumes: Vec<Arc<PersistentVolume>>,
    /// The claim's StorageClass, if it exists.
    pub class: Option<&'a StorageClass>,
    /// The name of the default StorageClass.
    pub default_class: Option<String>,
    /// The node selected by the scheduler, if any; `Some(None)` if that node no longer exists.
    pub node: Option<Option<Arc<Node>>>,
}

/// Returns the newest default StorageClass, which is also the one that admission assigns.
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

/// Returns whether a claim specifies a class. An empty name explicitly requests none.
fn names_class(claim: &PersistentVolumeClaim) -> bool {
    annotation(claim, CLASS).is_some()
        || claim.spec.as_ref().is_some_and(|spec| spec.storage_class_name.is_some())
}

/// Returns the actions that sync a claim.
pub fn plan(view: &View<'_>) -> Plan {
    let claim = view.claim;
    let by_name =
        |name: &str| view.volumes.iter().find(|volume| volume.metadata.name.as_deref() == Some(name));
    let named = volume_name(claim);
    if annotation(claim, BIND_COMPLETED).is_some() {
        return check_bound(claim, by_name(named).map(AsRef::as_ref)).into();
    }
    if claim.metadata.deletion_timestamp.is_some() {
        return Plan::default();
    }
    if named.is_empty() {
        return find(view);
    }
    // The claim is pre-bound to a specific volume.
    match by_name(named) {
        Some(volume) if is_reserved_for(volume, claim) => bind(volume, claim).into(),
        Some(volume) if claim_key(volume).is_none() => {
            if satisfies(volume, claim) {
                return bind(volume, claim).into();
            }
            let message = format!(
                "Cannot bind to requested volume {named:?}: requested PV does not satisfy the claim's size, class, \
                 volume mode, attributes class, access modes or selector"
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

fn wait(actions: Vec<Action>) -> Plan {
    Plan { actions, requeue_after: Some(RESYNC) }
}

fn pending(claim: &PersistentVolumeClaim) -> Vec<Action> {
    if claim_phase(claim) == "Pending" {
        return Vec::new();
    }
    vec![patch_status(claim, json!({"phase": "Pending"}))]
}

/// Binds the claim to a matching volume, or provisions one.
fn find(view: &View<'_>) -> Plan {
    let claim = view.claim;
    let waits =
        view.class.and_then(|class| class.volume_binding_mode.as_deref()) == Some("WaitForFirstConsumer");
    let node = view.node.clone().flatten();
    // A pre-bound volume is bound regardless of the selected node; others must be accessible from it.
    let reserved = best_volume(claim, &view.volumes, None, true);
    let found = match reserved {
        None if !waits || node.is_some() => best_volume(claim, &view.volumes, node.as_deref(), false),
        reserved => reserved,
    };
    if let Some(volume) = found {
        return bind(&volume, claim).into();
    }
    // Assign the default class retroactively: there may have been none when the claim was created.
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
        (Some(class), _) => actions.extend(provision::provision(claim, class, &view.node)),
    }
    wait(actions)
}

/// Binds a volume and a claim to each other, skipping the steps that are already done.
fn bind(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Vec<Action> {
    let mut actions = Vec::new();
    let claim_ref = volume.spec.as_ref().and_then(|spec| spec.claim_ref.clone());
    if claim_ref.as_ref().is_none_or(|claim_ref| claim_ref.uid != claim.metadata.uid) {
        let mut change = json!({"metadata": {}, "spec": {"claimRef": reference(claim)}});
        if claim_ref.is_none() {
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
        let mut status =
            json!({"phase": "Bound", "accessModes": spec.access_modes, "capacity": spec.capacity});
        let unexpanded = volume.annotations().get(PRE_RESIZE_CAPACITY).cloned().map(Quantity);
        if let Some(size) = unexpanded.filter(|size| quantity::units(size).is_some_and(|bytes| bytes > 0)) {
            status["capacity"]["storage"] = json!(size);
        }
        // From here on, the resizer owns this field.
        if let Some(class) = spec.volume_attributes_class_name
            && claim_phase(claim) == "Pending"
        {
            status["currentVolumeAttributesClassName"] = json!(class);
        }
        actions.push(patch_status(claim, status));
    }
    actions
}

/// Verifies an existing binding, and marks the claim `Lost` if the binding is broken.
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
        Some(volume) if claim_key(volume).is_none() || is_reserved_for(volume, claim) => bind(volume, claim),
        Some(_) => {
            lost("ClaimMisbound", "Two claims are bound to the same volume, this one is bound incorrectly")
        }
    }
}

#[cfg(test)]
mod tests {
    use client::volume_claims::{LOCAL_PATH, LOCAL_PATH_DIR};
    use serde_json::Value;

    use super::*;
    use crate::test_support::typed;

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
        typed(claim)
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
        typed(volume)
    }

    fn class(provisioner: &str, mode: &str) -> StorageClass {
        typed(json!({
            "metadata": {"name": "c"}, "provisioner": provisioner, "volumeBindingMode": mode,
        }))
    }

    /// Returns a short description of each planned action.
    fn describe_plan(planned: &Plan) -> Vec<String> {
        let describe = |action: &Action| match action {
            Action::Patch { target, subresource: "status", patch, .. } => {
                format!("{}={}", target.name, patch["status"]["phase"].as_str().unwrap_or_default())
            }
            Action::Patch { target, patch, .. } => {
                format!(
                    "{} names {}",
                    target.name,
                    match &patch["spec"]["claimRef"] {
                        Value::Null => &patch["spec"]["volumeName"],
                        claim_ref => &claim_ref["name"],
                    }
                )
            }
            Action::Event { reason, .. } => (*reason).to_owned(),
            Action::Create { object, .. } => {
                format!("+{}", object["metadata"]["name"].as_str().unwrap_or_default())
            }
            other => panic!("unexpected action: {other:?}"),
        };
        planned.actions.iter().map(describe).collect()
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
            let dir = json!({LOCAL_PATH_DIR: "/data"});
            let node = json!({"metadata": {"name": name, "labels": labels, "annotations": dir}});
            (name != "gone").then(|| typed(node))
        });
        assert_eq!(
            describe_plan(&plan(&View { claim, volumes, class, default_class: None, node })),
            expected
        );
    }

    #[test]
    fn claim_binds_to_an_available_volume() {
        let all = ["v names \"data\"", "v=Bound", "data names \"v\"", "data=Bound"];
        check(
            &claim(json!({}), json!({}), "Pending"),
            vec![volume("v", json!({}), "Available")],
            None,
            None,
            &all,
        );
        let reserved = json!({"claimRef": {"namespace": "ns", "name": "data", "uid": "u"}});
        let rest = &all[1..];
        check(
            &claim(json!({}), json!({}), "Pending"),
            vec![volume("v", reserved.clone(), "Available")],
            None,
            None,
            rest,
        );
        let settled = json!({BIND_COMPLETED: "yes"});
        let bound = claim(json!({"volumeName": "v"}), settled.clone(), "Pending");
        check(&bound, vec![volume("v", reserved, "Bound")], None, None, &["data=Bound"]);
        check(&bound, vec![], None, None, &["data=Lost", "ClaimLost"]);
        let other = json!({"claimRef": {"namespace": "ns", "name": "other", "uid": "o"}});
        check(&bound, vec![volume("v", other, "Bound")], None, None, &["data=Lost", "ClaimMisbound"]);
    }

    #[test]
    fn claim_without_matching_volume_stays_pending() {
        check(&claim(json!({}), json!({}), ""), vec![], None, None, &["data=Pending", "FailedBinding"]);
        let of_class = claim(json!({"storageClassName": "c"}), json!({}), "Pending");
        check(&of_class, vec![], None, None, &["ProvisioningFailed"]);
        let waiting = class("kubernetes.io/no-provisioner", "WaitForFirstConsumer");
        let free = || vec![volume("v", json!({"storageClassName": "c"}), "Available")];
        check(&of_class, free(), Some(&waiting), None, &["WaitForFirstConsumer"]);
        let all = ["v names \"data\"", "v=Bound", "data names \"v\"", "data=Bound"];
        check(&of_class, free(), Some(&waiting), Some("n"), &all);
        let reserved = json!({"claimRef": {"namespace": "ns", "name": "data"}});
        check(&of_class, vec![volume("v", reserved, "Available")], Some(&waiting), None, &all);
        // Another claim took the volume, so the selected node is cleared.
        let chosen = claim(json!({"storageClassName": "c"}), json!({SELECTED_NODE: "n"}), "Pending");
        check(&chosen, vec![], Some(&waiting), Some("n"), &["data names null"]);
        let other = class("example.com/elsewhere", "Immediate");
        check(&of_class, vec![], Some(&other), None, &["data names null", "ExternalProvisioning"]);
    }

    #[test]
    fn default_class_is_assigned_retroactively() {
        let class = |name: &str, day: u8, mark: &str| {
            typed(json!({"provisioner": "p", "metadata": {
                "name": name, "creationTimestamp": format!("2026-01-0{day}T00:00:00Z"),
                "annotations": {IS_DEFAULT[0]: mark},
            }}))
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
    fn local_path_provisions_on_the_selected_node() {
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
