//! Attach/detach controller: maintains one VolumeAttachment for each CSI volume and each node that uses it.
//! The driver's external-attacher performs the attachment. The upstream counterpart is
//! `pkg/controller/volume/attachdetach`.
//!
//! A volume stays attached while its node lists it in `status.volumesInUse`. It is detached by force only from a
//! node that is out of service, or has not been ready for six minutes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::informer::{Index, IndexValue};
use client::k8s_openapi::api::core::v1::{
    AttachedVolume, CSIPersistentVolumeSource, Node, PersistentVolume, PersistentVolumeClaim, Pod,
};
use client::k8s_openapi::api::storage::v1::{CSIDriver, VolumeAttachment, VolumeError};
use client::volume_claims::{
    attachment_name, attachments_on, claim_names, csi, unique_volume_name, volume_name, volumes_in_use,
};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::json;

use super::{claim_key, claim_phase, patch_status};
use crate::framework::action::{Action, ActionError, ActionResult};
use crate::framework::builder::Builder;
use crate::framework::controller::{Controller, Plan, Queue, Runnable};
use crate::framework::key_state::KeyState;
use crate::pod_gc::is_out_of_service;
use crate::util::future_times::FutureTimes;
use crate::util::lookup;
use crate::util::pod::{is_finished, is_terminating, node_name};

/// The time after which a volume is detached from a node that is not ready. Upstream counts it from the pod's deletion.
const UNMOUNT_WAIT_MAX: Duration = Duration::from_secs(360);
/// The time after which pods are told that no attacher has responded, as upstream.
const ATTACH_WAIT_MAX: Duration = Duration::from_secs(120);

/// Creates the controller that creates and deletes VolumeAttachments. Keys identify volumes, which serializes the
/// decisions for each volume across nodes.
pub fn attacher(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("attachdetach-controller", informers).queue_name("volume_attachments");
    let attacher = VolumeAttacher {
        volumes: builder.cache(),
        claims: builder.cache(),
        pods: builder.cache(),
        attachments: builder.cache(),
        drivers: builder.cache(),
        nodes: builder.cache(),
        future_times: FutureTimes::default(),
        attaching: Arc::default(),
    };
    attacher.watch(&builder.queue());
    let lister = attacher.clone();
    builder.start_with_keys(move || lister.keys());
    builder.build(attacher)
}

#[derive(Clone)]
struct VolumeAttacher {
    volumes: Informer<PersistentVolume>,
    claims: Informer<PersistentVolumeClaim>,
    pods: Informer<Pod>,
    attachments: Informer<VolumeAttachment>,
    drivers: Informer<CSIDriver>,
    nodes: Informer<Node>,
    future_times: FutureTimes,
    /// See [`View::attaching_to`].
    attaching: Arc<KeyState<String>>,
}

impl VolumeAttacher {
    fn watch(&self, queue: &Queue) {
        // Enqueue only CSI volumes, and deleted ones, which may have left attachments.
        let (own, volumes) = (queue.clone(), self.volumes.clone());
        let enqueue_volume = move |volume: &str| {
            let key = ObjectKey::new("", volume);
            if !volume.is_empty() && volumes.get(&key).is_none_or(|volume| csi(&volume).is_some()) {
                own.add(key);
            }
        };
        let enqueue = enqueue_volume.clone();
        self.volumes.on_change(move |change| {
            if let Some(volume) = change.latest() {
                enqueue(volume.metadata.name.as_deref().unwrap_or_default());
            }
        });
        let enqueue = enqueue_volume.clone();
        self.claims.on_change(move |change| {
            if let Some(claim) = change.latest() {
                enqueue(volume_name(claim));
            }
        });
        let enqueue = enqueue_volume.clone();
        self.attachments.on_change(move |change| {
            let Some(attachment) = change.latest() else { return };
            // A deletion may unblock another node, and the pods must hear of a new error or of a silent attacher.
            let has_new_error =
                |new: &VolumeAttachment| attach_error(new) != change.old.as_deref().and_then(attach_error);
            if change.old.is_none() || change.new.as_deref().is_none_or(has_new_error) {
                enqueue(attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default());
            }
        });
        let (enqueue, attachments) = (enqueue_volume.clone(), self.attachments.clone());
        self.nodes.on_change(move |change| {
            let Some(old) = change.old.as_deref().filter(|old| !volumes_in_use(old).is_empty()) else {
                return;
            };
            let is_same = |new: &Node| volumes_in_use(new) == volumes_in_use(old) && new.spec == old.spec;
            if !change.new.as_deref().is_some_and(is_same) {
                for attachment in
                    attachments_on(&attachments, old.metadata.name.as_deref().unwrap_or_default())
                {
                    enqueue(attachment.spec.source.persistent_volume_name.as_deref().unwrap_or_default());
                }
            }
        });
        let claims = self.claims.clone();
        self.pods.on_change(move |change| {
            // After a relist, an update can be another pod of the same name.
            let need = |pod| (needed_on_node(pod), &pod.metadata.uid);
            if change.old.as_deref().map(need) == change.new.as_deref().map(need) {
                return;
            }
            for pod in change.old.iter().chain(&change.new) {
                let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
                for name in claim_names(pod) {
                    if let Some(claim) = claims.get(&ObjectKey::new(namespace, name)) {
                        enqueue_volume(volume_name(&claim));
                    }
                }
            }
        });
        let (queue, volumes) = (queue.clone(), self.volumes.clone());
        self.drivers.on_change(move |change| {
            let name = change.latest().and_then(|driver| driver.metadata.name.clone()).unwrap_or_default();
            for volume in volumes.list().iter().filter(|v| csi(v).is_some_and(|csi| csi.driver == name)) {
                queue.add(ObjectKey::of(volume.as_ref()));
            }
        });
    }

    fn keys(&self) -> Vec<ObjectKey> {
        let mut keys = BTreeSet::from_iter(lookup::keys_where(&self.volumes, |volume| csi(volume).is_some()));
        for attachment in self.attachments.list() {
            keys.extend(
                attachment.spec.source.persistent_volume_name.iter().map(|name| ObjectKey::new("", name)),
            );
        }
        Vec::from_iter(keys)
    }
}

impl Controller for VolumeAttacher {
    fn reset(&self) {
        self.attaching.clear();
    }

    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        let index = Index {
            name: "volume",
            values: |attachment: &VolumeAttachment| {
                attachment.spec.source.persistent_volume_name.iter().map(IndexValue::of).collect()
            },
        };
        let attachments = self.attachments.find(&index, None, &[IndexValue::of(&key.name)]);
        let nodes = attachments
            .iter()
            .filter_map(|attachment| self.nodes.get(&ObjectKey::new("", &attachment.spec.node_name)));
        let Some(volume) = self.volumes.get(key) else {
            self.attaching.forget(key);
            return plan_orphans(&key.name, &attachments, &Vec::from_iter(nodes), &self.future_times, now);
        };
        let claim = claim_key(&volume).unwrap_or_default();
        let driver = csi(&volume).and_then(|csi| self.drivers.get(&ObjectKey::new("", &csi.driver)));
        let planned = plan(&View {
            volume: &volume,
            driver: driver.as_deref(),
            claim: self.claims.get(&claim).as_deref(),
            pods: lookup::pods_with_claim(&self.pods, &claim.namespace, &claim.name),
            nodes: nodes.collect(),
            attachments,
            attaching_to: self.attaching.get(key).as_deref(),
            future_times: &self.future_times,
            now,
        });
        if !planned.actions.iter().any(|action| matches!(action, Action::Create { .. })) {
            self.attaching.forget(key);
        }
        planned
    }

    fn on_result(&self, key: &ObjectKey, action: &Action, result: ActionResult<'_>) -> Option<Action> {
        let is_rejected = matches!(result, Err(ActionError::Failed { code: 400..500, .. }));
        if let Action::Create { object, .. } = action
            && !is_rejected
        {
            self.attaching.set(key, object["spec"]["nodeName"].as_str().map(str::to_owned));
        }
        None
    }
}

/// The inputs for syncing a volume.
#[derive(Debug)]
pub struct View<'a> {
    /// The volume.
    pub volume: &'a PersistentVolume,
    /// Its CSIDriver object, if there is one.
    pub driver: Option<&'a CSIDriver>,
    /// The claim that its `claimRef` points to.
    pub claim: Option<&'a PersistentVolumeClaim>,
    /// The pods that may use the claim.
    pub pods: Vec<Arc<Pod>>,
    /// Its attachments.
    pub attachments: Vec<Arc<VolumeAttachment>>,
    /// The node of an attachment that an earlier sync has created, or may have created with a request that timed out.
    pub attaching_to: Option<&'a str>,
    /// The nodes of the attachments.
    pub nodes: Vec<Arc<Node>>,
    /// Corrects the timestamps of the attachments and nodes.
    pub future_times: &'a FutureTimes,
    /// The current time.
    pub now: Timestamp,
}

/// Attaches a volume to the nodes that use it and detaches it from all others.
pub fn plan(view: &View<'_>) -> Plan {
    let Some(csi) = csi(view.volume) else { return Plan::default() };
    let name = view.volume.metadata.name.as_deref().unwrap_or_default();
    // Attachments with any other name were not created by this controller.
    let is_managed = |attachment: &VolumeAttachment| {
        attachment.spec.source.persistent_volume_name.as_deref() == Some(name)
            && attachment.metadata.name == Some(attachment_name(csi, &attachment.spec.node_name))
    };
    let users = users(view);
    let (mut actions, mut delays) = (Vec::new(), Vec::new());
    let mut attached = BTreeSet::new();
    for attachment in view.attachments.iter().filter(|attachment| is_managed(attachment)) {
        let node = attachment.spec.node_name.as_str();
        attached.insert(node);
        match (users.get(node), attach_error(attachment)) {
            (Some(pods), Some(error)) => {
                let cause = error.message.as_deref().unwrap_or_default();
                let message = format!("AttachVolume.Attach failed for volume {name:?} : {cause}");
                actions.extend(attach_failed(pods, &message));
            }
            (Some(pods), None) if attachment.status.as_ref().is_none_or(|status| !status.attached) => {
                if attachment.metadata.creation_timestamp.is_none() {
                    continue;
                }
                if let Some(delay) = attach_wait_left(attachment, view) {
                    delays.push(delay);
                    continue;
                }
                let message = format!(
                    "AttachVolume.Attach failed for volume {name:?} : timed out waiting for external-attacher of {} \
                     CSI driver to attach volume {}",
                    csi.driver, csi.volume_handle
                );
                actions.extend(attach_failed(pods, &message));
            }
            (None, _) if attachment.metadata.deletion_timestamp.is_some() => {}
            // The node's use of the volume does not depend on it, unless a mount has begun to wait for it.
            (None, _) if !is_attach_required(view) => match attach_wait_left(attachment, view) {
                Some(delay) => delays.push(delay),
                None => actions.push(Action::delete(attachment.as_ref(), "")),
            },
            (None, _) => {
                let node = view.nodes.iter().find(|found| found.metadata.name.as_deref() == Some(node));
                match node.and_then(|node| detach_delay(csi, node, view.future_times, view.now)) {
                    Some(delay) => delays.push(delay),
                    None => actions.extend(detach(attachment, node)),
                }
            }
            _ => {}
        }
    }
    // The creation is repeated until the cache shows the attachment, and no other node gets the volume meanwhile.
    if let Some(node) = view.attaching_to
        && is_exclusive(view.volume)
        && attached.is_empty()
    {
        attached.insert(node);
        actions.push(attach(name, csi, node));
        delays.push(ATTACH_WAIT_MAX);
    }
    for (node, pods) in &users {
        if attached.contains(node) {
            continue;
        }
        if is_exclusive(view.volume) && !attached.is_empty() {
            let others = users.iter().filter(|(other, _)| attached.contains(*other));
            let message = multi_attach_error(name, others.flat_map(|(_, pods)| pods.iter().copied()));
            actions.extend(attach_failed(pods, &message));
            continue;
        }
        attached.insert(*node);
        actions.push(attach(name, csi, node));
    }
    Plan { actions, requeue_after: delays.into_iter().min() }
}

fn attach(volume: &str, csi: &CSIPersistentVolumeSource, node: &str) -> Action {
    let spec = json!({"attacher": csi.driver, "nodeName": node, "source": {"persistentVolumeName": volume}});
    Action::create::<VolumeAttachment>(
        "",
        json!({"metadata": {"name": attachment_name(csi, node)}, "spec": spec}),
    )
}

/// Detaches a volume whose PersistentVolume is gone. Only the attachers that call their driver keep that from happening.
fn plan_orphans(
    volume: &str,
    attachments: &[Arc<VolumeAttachment>],
    nodes: &[Arc<Node>],
    future_times: &FutureTimes,
    now: Timestamp,
) -> Plan {
    let (mut actions, mut delays) = (Vec::new(), Vec::new());
    for attachment in attachments.iter().filter(|attachment| attachment.metadata.deletion_timestamp.is_none())
    {
        let spec = &attachment.spec;
        let name = attachment.metadata.name.as_deref().unwrap_or_default();
        let is_managed = name.strip_prefix("csi-").is_some_and(|hash| hash.len() == 64);
        if !is_managed || spec.source.persistent_volume_name.as_deref() != Some(volume) {
            continue;
        }
        let node = nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&spec.node_name));
        // Only a node that still uses the volume knows its handle.
        let delay = node.and_then(|node| {
            let in_use = volumes_in_use(node).iter().filter_map(|unique| unique.split_once('^'));
            let mut sources = in_use.map(|(_, handle)| CSIPersistentVolumeSource {
                driver: spec.attacher.clone(),
                volume_handle: handle.to_owned(),
                ..CSIPersistentVolumeSource::default()
            });
            let source = sources.find(|csi| attachment_name(csi, &spec.node_name) == name)?;
            detach_delay(&source, node, future_times, now)
        });
        match delay {
            Some(delay) => delays.push(delay),
            None => actions.extend(detach(attachment, node)),
        }
    }
    Plan { actions, requeue_after: delays.into_iter().min() }
}

/// Deletes an attachment, unless the cache has missed a change of its node, which may have mounted the volume.
fn detach(attachment: &VolumeAttachment, node: Option<&Arc<Node>>) -> impl Iterator<Item = Action> {
    let verify = node.map(|node| Action::verify_unchanged(node.as_ref()));
    verify.into_iter().chain([Action::delete(attachment, "")])
}

/// Returns the attach error of a volume that is not attached.
fn attach_error(attachment: &VolumeAttachment) -> Option<&VolumeError> {
    attachment.status.as_ref().filter(|status| !status.attached)?.attach_error.as_ref()
}

fn attach_failed(pods: &[&Pod], message: &str) -> Vec<Action> {
    pods.iter().map(|pod| Action::warning(*pod, "FailedAttachVolume", message.to_owned())).collect()
}

/// Returns how long the volume must stay attached to `node` although no pod there needs it, or `None` if it can be
/// detached.
fn detach_delay(
    csi: &CSIPersistentVolumeSource,
    node: &Node,
    future_times: &FutureTimes,
    now: Timestamp,
) -> Option<Duration> {
    if !volumes_in_use(node).contains(&unique_volume_name(&csi.driver, &csi.volume_handle))
        || is_out_of_service(node)
    {
        return None;
    }
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let unready = conditions.find(|condition| condition.type_ == "Ready" && condition.status != "True");
    let since = unready.and_then(|condition| condition.last_transition_time.as_ref());
    let waited =
        since.map(|since| now.duration_since(future_times.correct(node, since.0, now)).unsigned_abs());
    UNMOUNT_WAIT_MAX.checked_sub(waited.unwrap_or_default()).filter(|left| !left.is_zero())
}

/// Returns how much longer the attacher has to respond to a new attachment.
fn attach_wait_left(attachment: &VolumeAttachment, view: &View<'_>) -> Option<Duration> {
    let created = attachment.metadata.creation_timestamp.as_ref()?;
    let waited = view.now.duration_since(view.future_times.correct(attachment, created.0, view.now));
    ATTACH_WAIT_MAX.checked_sub(waited.unsigned_abs()).filter(|left| !left.is_zero())
}

fn is_attach_required(view: &View<'_>) -> bool {
    view.driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// Returns the pods that need the volume attached, by node.
fn users<'a>(view: &'a View<'_>) -> BTreeMap<&'a str, Vec<&'a Pod>> {
    let mut users: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    if !is_attach_required(view) {
        return users;
    }
    let Some(claim) = view.claim.filter(|claim| claim_phase(claim) == "Bound") else { return users };
    let Some(name) = &claim.metadata.name else { return users };
    if view.volume.metadata.name.as_deref() != Some(volume_name(claim)) {
        return users;
    }
    for pod in view.pods.iter().filter(|pod| claim_names(pod).contains(name)) {
        if let Some(node) = needed_on_node(pod) {
            users.entry(node).or_default().push(pod);
        }
    }
    users
}

/// Returns the node on which a pod needs its volumes, or `None` if the pod has finished or is terminating
/// with no running containers.
fn needed_on_node(pod: &Pod) -> Option<&str> {
    let mut containers = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    let runs = containers.any(|container| container.state.as_ref().is_some_and(|s| s.running.is_some()));
    let is_done = is_finished(pod) || (is_terminating(pod) && !runs);
    Some(node_name(pod)).filter(|node| !node.is_empty() && !is_done)
}

/// Returns whether the access modes restrict the volume to one node.
fn is_exclusive(volume: &PersistentVolume) -> bool {
    let modes = volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default();
    modes.iter().all(|mode| mode.starts_with("ReadWriteOnce"))
}

/// Returns the multi-attach error message. Naming `others` leaks nothing, because all pods that use the
/// volume are in the claim's namespace.
fn multi_attach_error<'a>(volume: &str, others: impl Iterator<Item = &'a Pod>) -> String {
    let others: Vec<&str> = others.filter_map(|pod| pod.metadata.name.as_deref()).collect();
    let reason = if others.is_empty() {
        "Volume is already exclusively attached to one node and can't be attached to another".to_owned()
    } else {
        format!("Volume is already used by pod(s) {}", others.join(", "))
    };
    format!("Multi-Attach error for volume {volume:?} {reason}")
}

/// Creates the controller that maintains `status.volumesAttached` of Nodes and records attach events on pods. Keys
/// identify nodes.
pub fn node_status_controller(informers: &Informers) -> Runnable {
    let mut builder = Builder::new("attachdetach-controller", informers).queue_name("attached_volumes");
    let nodes = builder.cache::<Node>();
    let volumes = builder.cache::<PersistentVolume>();
    let attachments = builder.cache::<VolumeAttachment>();
    let pods = builder.cache::<Pod>();
    builder.start_with(&nodes, Informer::keys);
    builder.on_change(&attachments, move |change, queue| {
        if let Some(attachment) = change.latest() {
            queue.add(ObjectKey::new("", &attachment.spec.node_name));
        }
    });
    builder.on_change(&nodes, move |change, queue| {
        // A recreated Node starts with an empty list.
        if let Some(node) = &change.new
            && change.old.as_ref().is_none_or(|old| attached_volumes(old) != attached_volumes(node))
        {
            queue.add(ObjectKey::of(node.as_ref()));
        }
    });
    builder.plan_with(move |key, _| {
        let Some(node) = nodes.get(key) else { return Plan::default() };
        let find = |name: &str| volumes.get(&ObjectKey::new("", name));
        let pods = |namespace: &str| {
            let mut pods = lookup::pods_on_node(&pods, &key.name);
            pods.retain(|pod| pod.metadata.namespace.as_deref() == Some(namespace));
            pods
        };
        plan_node_status(&node, &attachments_on(&attachments, &key.name), &find, &pods).into()
    })
}

fn attached_volumes(node: &Node) -> &[AttachedVolume] {
    node.status.as_ref().and_then(|status| status.volumes_attached.as_deref()).unwrap_or_default()
}

/// Syncs a node's `status.volumesAttached`, omitting volumes that are being detached. Records an event on
/// each pod whose volume is newly attached.
pub fn plan_node_status(
    node: &Node,
    attachments: &[Arc<VolumeAttachment>],
    volume: &dyn Fn(&str) -> Option<Arc<PersistentVolume>>,
    pods_in: &dyn Fn(&str) -> Vec<Arc<Pod>>,
) -> Vec<Action> {
    let node_name = node.metadata.name.as_deref().unwrap_or_default();
    let on_node = attachments.iter().filter(|attachment| {
        attachment.spec.node_name == node_name
            && attachment.status.as_ref().is_some_and(|status| status.attached)
            && attachment.metadata.deletion_timestamp.is_none()
    });
    let found = on_node.filter_map(|attachment| {
        let volume = volume(attachment.spec.source.persistent_volume_name.as_deref()?)?;
        let csi = csi(&volume)?;
        let name = unique_volume_name(&csi.driver, &csi.volume_handle);
        Some((name, volume))
    });
    let found: BTreeMap<String, Arc<PersistentVolume>> = found.collect();
    let entry = |name: &String| AttachedVolume { name: name.clone(), device_path: String::new() };
    let attached: Vec<AttachedVolume> = found.keys().map(entry).collect();
    if attached == attached_volumes(node) {
        return Vec::new();
    }
    let attached = Some(attached).filter(|attached| !attached.is_empty());
    let mut actions = vec![patch_status(node, json!({"volumesAttached": attached}))];
    for (_, volume) in
        found.iter().filter(|(name, _)| attached_volumes(node).iter().all(|old| old.name != **name))
    {
        let name = volume.metadata.name.as_deref().unwrap_or_default();
        // The trailing space matches upstream.
        let message = format!("AttachVolume.Attach succeeded for volume {name:?} ");
        let claim = claim_key(volume).unwrap_or_default();
        for pod in pods_in(&claim.namespace) {
            if needed_on_node(&pod) == Some(node_name) && claim_names(&pod).contains(&claim.name) {
                actions.push(Action::normal(pod.as_ref(), "SuccessfulAttachVolume", message.clone()));
            }
        }
    }
    actions
}

#[cfg(test)]
mod tests;
