//! A StatefulSet has pods with names and volumes that stay, made in order and replaced in reverse.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use client::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use client::{Informer, Informers, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::action::{Action, ActionError, Answer, Target};
use crate::ownership::{self, controller_reference};
use crate::percent::{Round, count};
use crate::pods::{self, next_available, positive};
use crate::reconcile::{Cached, Planned};
use crate::revisions::{self, Current, REVISION_HASH, hash_of, template_of};
use crate::workload::{
    Occasion, Queue, Reconciler, Workload, WorkloadController, Workloads, watch_controlled,
};

/// The longest value of a label.
const LABEL_MAX: usize = 63;

/// See the module.
pub struct StatefulSets {
    claims: Informer<PersistentVolumeClaim>,
    revisions: Informer<ControllerRevision>,
}

/// Keeps StatefulSets.
pub type StatefulSetController = WorkloadController<StatefulSets>;

impl Workload for StatefulSet {
    fn may_adopt(&self, pod: &Pod) -> bool {
        ordinal_of(self, pod).is_some()
    }
}

impl Reconciler for StatefulSets {
    type Owner = StatefulSet;
    type Part = Pod;
    /// How often the name of a new revision was taken.
    type Note = i32;
    const NAME: &'static str = "statefulset-controller";

    fn new(informers: &Informers) -> StatefulSets {
        StatefulSets { claims: informers.of(), revisions: informers.of() }
    }

    fn caches(&self) -> Vec<Cached> {
        vec![Cached::new(&self.claims), Cached::new(&self.revisions)]
    }

    fn watch(&self, sets: &Workloads<StatefulSet>, queue: &Queue) {
        watch_controlled::<StatefulSet, _>(&self.revisions, queue);
        let (queue, sets) = (queue.clone(), sets.clone());
        self.claims.on_change(move |change| {
            // A pod that has not begun may wait for the claim that is gone.
            if let (None, Some(gone)) = (&change.new, &change.old) {
                let namespace = gone.metadata.namespace.as_deref().unwrap_or_default();
                sets.list_in(namespace).iter().for_each(|set| queue.add(ObjectKey::of(set.as_ref())));
            }
        });
    }

    fn plan(&self, given: Occasion<'_, StatefulSets>) -> Planned {
        let namespace = given.owner.metadata.namespace.as_deref().unwrap_or_default();
        let claims = self.claims.list_in(namespace);
        plan(&View {
            set: given.owner,
            pods: given.parts,
            claims: claims
                .into_iter()
                .map(|claim| (claim.metadata.name.clone().unwrap_or_default(), claim))
                .collect(),
            revisions: self.revisions.list_in(namespace),
            collisions: given.note,
            now: given.now,
        })
    }

    fn answered(
        &self,
        set: &StatefulSet,
        note: &mut Option<i32>,
        action: &Action,
        answer: Result<&Answer, &ActionError>,
    ) -> Option<Action> {
        revisions::note_collision(note, action, answer);
        let (verb, reason, failed, pod) = match action {
            Action::CreateNew { at, object } if at.plural == "pods" => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                ("create", "SuccessfulCreate", "FailedCreate", name.to_owned())
            }
            Action::Create { at, object } if at.plural == "persistentvolumeclaims" => {
                return claim_event(set, object, answer);
            }
            Action::Delete { at, .. } if at.plural == "pods" => {
                ("delete", "SuccessfulDelete", "FailedDelete", at.name.clone())
            }
            _ => return None,
        };
        let of =
            format!("{verb} Pod {pod} in StatefulSet {}", set.metadata.name.as_deref().unwrap_or_default());
        match answer {
            Ok(_) => Some(Action::normal(set, reason, format!("{of} successful"))),
            Err(ActionError::Failed { message, .. }) => {
                Some(Action::warning(set, failed, format!("{of} failed error: {message}")))
            }
            Err(_) => None,
        }
    }
}

/// The event about a claim that was made for a pod, or was not and why.
fn claim_event(set: &StatefulSet, claim: &Value, answer: Result<&Answer, &ActionError>) -> Option<Action> {
    let claim = claim["metadata"]["name"].as_str().unwrap_or_default();
    let set_name = set.metadata.name.as_deref().unwrap_or_default();
    let ordinal = claim.rsplit('-').next().unwrap_or_default();
    let of = format!("create Claim {claim} Pod {set_name}-{ordinal} in StatefulSet {set_name}");
    match answer {
        Ok(Answer::Object(_)) => Some(Action::normal(set, "SuccessfulCreate", format!("{of} success"))),
        Err(ActionError::Failed { message, .. }) => {
            Some(Action::warning(set, "FailedCreate", format!("{of} failed error: {message}")))
        }
        _ => None,
    }
}

/// What a decision about a StatefulSet is made from.
#[derive(Debug)]
pub struct View<'a> {
    /// The set.
    pub set: &'a StatefulSet,
    /// The pods of its namespace.
    pub pods: Vec<Arc<Pod>>,
    /// The claims of its namespace, by name.
    pub claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    /// The ControllerRevisions of its namespace.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// How many names for its revision were taken.
    pub collisions: Option<i32>,
    /// The time.
    pub now: Timestamp,
}

fn ordinal_of(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let name = pod.metadata.name.as_deref()?;
    let (parent, ordinal) = name.rsplit_once('-')?;
    let ordinal: i32 = ordinal.parse().ok().filter(|ordinal| *ordinal >= 0)?;
    (set.metadata.name.as_deref() == Some(parent)).then_some(ordinal)
}

/// The label value of a revision's pods: its name or, where that is too long for a label, its hash.
fn label_of(revision: &ControllerRevision) -> String {
    let name = revision.metadata.name.clone().filter(|name| name.len() <= LABEL_MAX);
    name.unwrap_or_else(|| hash_of(revision))
}

/// Whether a pod was made from a revision. Those of earlier releases carry its hash, whatever its name.
fn is_made_from(pod: &Pod, revision: &ControllerRevision) -> bool {
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get(REVISION_HASH));
    label.is_some_and(|label| *label == label_of(revision) || *label == hash_of(revision))
}

/// What to do about a StatefulSet.
pub fn plan(view: &View<'_>) -> Planned {
    let set = view.set;
    let spec = set.spec.clone().unwrap_or_default();
    let Some(selector) = ownership::workload_selector(&spec.selector) else { return Planned::default() };
    let members = view.pods.iter().filter(|pod| ordinal_of(set, pod).is_some()).cloned().collect();
    let mut claimed = ownership::claim(set, &selector, members);
    // Without the revisions of the set that left them behind, adopted pods would all look outdated.
    claimed.changes.extend(ownership::claim(set, &selector, view.revisions.clone()).changes);
    let is_ending = set.metadata.deletion_timestamp.is_some();
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    let (update, older) = match revisions::current(set, &spec.template, &view.revisions, view.collisions) {
        Current::Known { revision, older } => (revision, older),
        Current::ToWrite(_) if is_ending => return Planned::default(),
        Current::ToWrite(action) => return vec![action].into(),
    };
    let wanted = set.status.as_ref().and_then(|status| status.current_revision.clone());
    let found = older.iter().find(|revision| revision.metadata.name == wanted);
    let current = found.unwrap_or(&update).clone();
    let turn = Turn { view, pods: claimed.owned, current, update };
    let status = turn.status();
    let mut actions = Vec::new();
    if Some(&status) != set.status.as_ref() {
        actions.push(Action::status(set, json!(status)));
    }
    if is_ending {
        // It must not take back a claim that the garbage collector has just orphaned.
        return actions.into();
    }
    let handed_over = turn.claims_to_hand_over();
    if !handed_over.is_empty() {
        // A pod takes the claims that are its with it: it must not go before they are.
        actions.extend(handed_over);
    } else {
        actions.extend(turn.moves());
    }
    let is_used = |revision: &ControllerRevision| {
        revision.metadata.name == turn.current.metadata.name
            || turn.pods.iter().any(|pod| is_made_from(pod, revision))
    };
    actions.extend(revisions::truncate(&older, is_used, spec.revision_history_limit.unwrap_or(10)));
    Planned { actions, again_after: turn.again_after() }
}

/// Changes the owners of a claim, if set and pod are not among them as they should be.
fn hand_over(
    claim: &PersistentVolumeClaim,
    set: &StatefulSet,
    pod: &Pod,
    with_set: Option<Value>,
    with_pod: Option<Value>,
) -> Option<Action> {
    let wanted: Vec<Value> = [with_set, with_pod].into_iter().flatten().collect();
    let uid = |owner: &Value| owner["uid"].as_str().unwrap_or_default().to_owned();
    let (set, pod) = (set.metadata.uid.as_deref(), pod.metadata.uid.as_deref());
    let concerned = |owner: &str| Some(owner) == set || Some(owner) == pod;
    let owners = claim.metadata.owner_references.as_deref().unwrap_or_default();
    let present: BTreeSet<String> =
        owners.iter().map(|owner| owner.uid.clone()).filter(|uid| concerned(uid)).collect();
    if present == wanted.iter().map(uid).collect() || claim.metadata.deletion_timestamp.is_some() {
        return None;
    }
    Some(ownership::with_owners(claim, |owners| {
        owners.retain(|owner| !concerned(&uid(owner)));
        owners.extend(wanted);
    }))
}

struct Turn<'a> {
    view: &'a View<'a>,
    pods: Vec<Arc<Pod>>,
    /// What pods below the partition are made from.
    current: Arc<ControllerRevision>,
    /// What all others are made from.
    update: Arc<ControllerRevision>,
}

impl Turn<'_> {
    fn start(&self) -> i32 {
        let ordinals = self.view.set.spec.as_ref().and_then(|spec| spec.ordinals.as_ref());
        ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0)
    }

    fn replicas(&self) -> i32 {
        self.view.set.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or(1)
    }

    fn min_ready(&self) -> i32 {
        self.view.set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or(0)
    }

    fn is_in_order(&self) -> bool {
        let policy = self.view.set.spec.as_ref().and_then(|spec| spec.pod_management_policy.as_deref());
        policy != Some("Parallel")
    }

    /// The first ordinal that is updated; `None` if updating is left to the user.
    fn partition(&self) -> Option<i32> {
        let strategy = self.view.set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return None;
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        Some(rolling.and_then(|rolling| rolling.partition).unwrap_or(0))
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pods::phase(pod) == "Running" && pods::is_available(pod, self.min_ready(), self.view.now)
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        !pods::is_ending(pod) && self.is_available(pod)
    }

    fn at(&self, ordinal: i32) -> Option<&Arc<Pod>> {
        self.pods.iter().find(|pod| ordinal_of(self.view.set, pod) == Some(ordinal))
    }

    /// Makes and removes pods: in order one at a time, otherwise all at once.
    fn moves(&self) -> Vec<Action> {
        let ordinals = self.start()..self.start().saturating_add(self.replicas());
        let in_order = self.is_in_order();
        let mut moves = Vec::new();
        for ordinal in ordinals.clone() {
            match self.at(ordinal) {
                // A claim that is on its way out would take what the new pod writes with it.
                None if self.has_leaving_claim(ordinal) => {}
                None => {
                    moves.extend(self.missing_claims(ordinal));
                    moves.push(self.create(ordinal));
                }
                Some(pod) if pods::is_finished(pod) && !pods::is_ending(pod) => {
                    moves.push(Action::delete(pod.as_ref(), ""));
                }
                Some(pod) => {
                    if pods::phase(pod) == "Pending" && !pods::is_ending(pod) {
                        moves.extend(self.missing_claims(ordinal));
                    }
                    if in_order && !self.is_healthy(pod) {
                        return moves;
                    }
                    continue;
                }
            }
            if in_order {
                return moves;
            }
        }
        let mut condemned: Vec<(i32, &Arc<Pod>)> = self
            .pods
            .iter()
            .filter_map(|pod| Some((ordinal_of(self.view.set, pod)?, pod)))
            .filter(|(ordinal, _)| !ordinals.contains(ordinal))
            .collect();
        condemned.sort_by_key(|(ordinal, _)| std::cmp::Reverse(*ordinal));
        let lowest_broken =
            condemned.iter().rfind(|(_, pod)| !self.is_healthy(pod)).map(|(ordinal, _)| *ordinal);
        for (ordinal, pod) in condemned {
            // In order, a pod that is not healthy stays until those below it are.
            let waits = in_order && !self.is_healthy(pod) && lowest_broken != Some(ordinal);
            if !pods::is_ending(pod) && !waits {
                moves.push(Action::delete(pod.as_ref(), ""));
            }
            if in_order {
                return moves;
            }
        }
        if !moves.is_empty() {
            return moves;
        }
        match self.max_unavailable() {
            Some(max) => self.update_some(ordinals, max),
            None => self.update_one(ordinals).into_iter().collect(),
        }
    }

    /// How many pods may be missing during an update, if the user says so.
    fn max_unavailable(&self) -> Option<usize> {
        let strategy = self.view.set.spec.as_ref()?.update_strategy.as_ref()?;
        let max = strategy.rolling_update.as_ref()?.max_unavailable.as_ref()?;
        let max = count(max, self.replicas(), Round::Down).unwrap_or(1);
        usize::try_from(max.max(1)).ok()
    }

    /// The highest pods of old templates go, as long as no more than `max` are missing. One that does not work is
    /// missing already: it goes as long as fewer than `max` others are being replaced.
    fn update_some(&self, ordinals: std::ops::Range<i32>, max: usize) -> Vec<Action> {
        let Some(partition) = self.partition() else { return Vec::new() };
        let missing = ordinals
            .clone()
            .filter(|ordinal| !self.at(*ordinal).is_some_and(|pod| self.is_healthy(pod)))
            .count();
        let first = partition.saturating_add(self.start());
        let old = ordinals.rev().filter(|ordinal| *ordinal >= first).filter_map(|ordinal| self.at(ordinal));
        let old = old.filter(|pod| !is_made_from(pod, &self.update) && !pods::is_ending(pod));
        let (healthy, broken): (Vec<_>, Vec<_>) = old.partition(|pod| self.is_healthy(pod));
        let room = max.saturating_sub(missing - broken.len());
        broken.into_iter().chain(healthy).take(room).map(|pod| Action::delete(pod.as_ref(), "")).collect()
    }

    /// The highest pod of an old template goes, once all above it are healthy.
    fn update_one(&self, ordinals: std::ops::Range<i32>) -> Option<Action> {
        let first = self.partition()?.saturating_add(self.start());
        for ordinal in ordinals.rev().filter(|ordinal| *ordinal >= first) {
            let pod = self.at(ordinal)?;
            if !is_made_from(pod, &self.update) && !pods::is_ending(pod) {
                return Some(Action::delete(pod.as_ref(), ""));
            }
            if !self.is_healthy(pod) {
                return None;
            }
        }
        None
    }

    fn revision_for(&self, ordinal: i32) -> &ControllerRevision {
        let partition = self.partition().unwrap_or(0);
        if ordinal < self.start().saturating_add(partition) { &self.current } else { &self.update }
    }

    fn claim_templates(&self) -> Vec<PersistentVolumeClaim> {
        self.view.set.spec.as_ref().and_then(|spec| spec.volume_claim_templates.clone()).unwrap_or_default()
    }

    fn claim_name(&self, template: &PersistentVolumeClaim, ordinal: i32) -> String {
        let set = self.view.set.metadata.name.as_deref().unwrap_or_default();
        format!("{}-{set}-{ordinal}", template.metadata.name.as_deref().unwrap_or_default())
    }

    /// Whether claims go with the set, and whether they go with pods that are too many.
    fn retention(&self) -> (bool, bool) {
        let spec = self.view.set.spec.as_ref();
        let policy = spec.and_then(|spec| spec.persistent_volume_claim_retention_policy.as_ref());
        let when_deleted = policy.and_then(|policy| policy.when_deleted.as_deref());
        let when_scaled = policy.and_then(|policy| policy.when_scaled.as_deref());
        (when_deleted == Some("Delete"), when_scaled == Some("Delete"))
    }

    /// Whether a claim of an ordinal without a pod is being deleted, or will be: it goes with the last pod.
    fn has_leaving_claim(&self, ordinal: i32) -> bool {
        let (_, goes_with_pods) = self.retention();
        let goes = |claim: &PersistentVolumeClaim| {
            let mut owners = claim.metadata.owner_references.iter().flatten();
            claim.metadata.deletion_timestamp.is_some()
                || (goes_with_pods && owners.any(|owner| owner.kind == "Pod"))
        };
        let names = self.claim_templates().into_iter().map(|template| self.claim_name(&template, ordinal));
        names.filter_map(|name| self.view.claims.get(&name)).any(|claim| goes(claim))
    }

    fn missing_claims(&self, ordinal: i32) -> Vec<Action> {
        let set = self.view.set;
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        let labels =
            set.spec.as_ref().and_then(|spec| spec.selector.match_labels.clone()).unwrap_or_default();
        let missing = self.claim_templates().into_iter().filter_map(|mut template| {
            let name = self.claim_name(&template, ordinal);
            if self.view.claims.contains_key(&name) {
                return None;
            }
            template.metadata.name = Some(name);
            template.metadata.namespace = Some(namespace.to_owned());
            template.metadata.labels.get_or_insert_default().extend(labels.clone());
            template.status = None;
            let at = Target::new("v1", "persistentvolumeclaims", namespace, "");
            Some(Action::Create { at, object: json!(template) })
        });
        missing.collect()
    }

    /// Says in claims whom they go with, as the retention policy has it: the set, the pod once it is
    /// one too many, or nobody.
    fn claims_to_hand_over(&self) -> Vec<Action> {
        let set = self.view.set;
        let (when_deleted, when_scaled) = self.retention();
        let ordinals = self.start()..self.start().saturating_add(self.replicas());
        let mut actions = Vec::new();
        for pod in &self.pods {
            let Some(ordinal) = ordinal_of(set, pod) else { continue };
            let is_surplus = when_scaled && !ordinals.contains(&ordinal);
            let with_set = (when_deleted && !is_surplus).then(|| controller_reference(set));
            let with_pod = is_surplus.then(|| controller_reference(pod.as_ref()));
            for template in self.claim_templates() {
                let Some(claim) = self.view.claims.get(&self.claim_name(&template, ordinal)) else {
                    continue;
                };
                actions.extend(hand_over(claim, set, pod, with_set.clone(), with_pod.clone()));
            }
        }
        actions
    }

    fn create(&self, ordinal: i32) -> Action {
        let set = self.view.set;
        let revision = self.revision_for(ordinal);
        let own: PodTemplateSpec = set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
        let mut pod = pods::from_template(set, &template_of(revision).unwrap_or(own));
        let name = format!("{}-{ordinal}", set.metadata.name.as_deref().unwrap_or_default());
        let meta = &mut pod["metadata"];
        meta["generateName"] = Value::Null;
        meta["name"] = json!(name);
        meta["labels"]["statefulset.kubernetes.io/pod-name"] = json!(name);
        meta["labels"]["apps.kubernetes.io/pod-index"] = json!(ordinal.to_string());
        meta["labels"][REVISION_HASH] = json!(label_of(revision));
        pod["spec"]["hostname"] = json!(name);
        pod["spec"]["subdomain"] = json!(set.spec.as_ref().and_then(|spec| spec.service_name.clone()));
        let templates = self.claim_templates();
        if !templates.is_empty() {
            let mut volumes = pod["spec"]["volumes"].as_array().cloned().unwrap_or_default();
            volumes.retain(|volume| !templates.iter().any(|t| json!(t.metadata.name) == volume["name"]));
            volumes.extend(templates.iter().map(|template| {
                let claim = self.claim_name(template, ordinal);
                json!({"name": template.metadata.name, "persistentVolumeClaim": {"claimName": claim}})
            }));
            pod["spec"]["volumes"] = json!(volumes);
        }
        pods::create(set, pod)
    }

    fn status(&self) -> StatefulSetStatus {
        let set = self.view.set;
        let old = set.status.clone().unwrap_or_default();
        let count =
            |test: &dyn Fn(&Pod) -> bool| -> i32 { self.pods.iter().map(|pod| i32::from(test(pod))).sum() };
        let is_live_of = |pod: &Pod, revision: &ControllerRevision| {
            !pods::is_ending(pod) && !pods::is_finished(pod) && is_made_from(pod, revision)
        };
        let mut status = StatefulSetStatus {
            observed_generation: set.metadata.generation,
            replicas: count(&|_| true),
            ready_replicas: positive(count(&|pod| pods::phase(pod) == "Running" && pods::is_ready(pod))),
            available_replicas: Some(count(&|pod| self.is_available(pod))),
            current_replicas: positive(count(&|pod| is_live_of(pod, &self.current))),
            updated_replicas: positive(count(&|pod| is_live_of(pod, &self.update))),
            current_revision: self.current.metadata.name.clone(),
            update_revision: self.update.metadata.name.clone(),
            collision_count: Some(old.collision_count.unwrap_or(0)),
            conditions: old.conditions,
        };
        let all = self.replicas();
        let is_complete = status.updated_replicas.unwrap_or(0) == all
            && status.ready_replicas.unwrap_or(0) == all
            && status.replicas == all;
        if is_complete && self.partition().is_some() {
            status.current_replicas = status.updated_replicas;
            status.current_revision = status.update_revision.clone();
        }
        status
    }

    fn again_after(&self) -> Option<Duration> {
        next_available(&self.pods, self.min_ready(), self.view.now)
    }
}
