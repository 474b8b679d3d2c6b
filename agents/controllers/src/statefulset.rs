//! StatefulSet controller: manages pods with stable names and volumes, created in ordinal order and updated
//! in reverse. The upstream counterpart is `pkg/controller/statefulset`.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::k8s_openapi::api::apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus};
use client::k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, PodTemplateSpec};
use client::kube::ResourceExt;
use client::{Informer, ObjectKey};
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::framework::action::{Action, ActionError, ActionResult, Response};
use crate::framework::builder::Builder;
use crate::framework::controller::Plan;
use crate::framework::controller_ref::{self, controller_reference};
use crate::framework::workload::{Reconciler, SyncInput, Workload, Workloads};
use crate::util::burst::Burst;
use crate::util::history::{self, Current, REVISION_HASH, hash_of, template_of};
use crate::util::int_or_percent::{Round, count};
use crate::util::pod::{self, next_available, positive};

/// The maximum length of a label value.
const LABEL_MAX: usize = 63;
/// The delay before the sync that continues a full burst. Writing a claim does not trigger one.
const NEXT_BURST_DELAY: Duration = Duration::from_millis(100);

/// The StatefulSet reconciler.
pub struct StatefulSets {
    claims: Informer<PersistentVolumeClaim>,
    revisions: Informer<ControllerRevision>,
}

impl Workload for StatefulSet {
    fn may_adopt(&self, pod: &Pod) -> bool {
        ordinal_of(self, pod).is_some()
    }
}

impl Reconciler for StatefulSets {
    type Owner = StatefulSet;
    type Dependent = Pod;
    /// The number of revision name collisions.
    type State = i32;
    const NAME: &'static str = "statefulset-controller";

    fn new(builder: &mut Builder<'_>, sets: &Workloads<StatefulSet>) -> StatefulSets {
        let claims = builder.cache::<PersistentVolumeClaim>();
        let revisions = builder.cache::<ControllerRevision>();
        builder.enqueue_owner::<StatefulSet, _>(&revisions);
        let sets = sets.clone();
        builder.on_change(&claims, move |change, queue| {
            // A pending pod may need a deleted claim to be recreated, and a condemned one waits until it owns its claims.
            let Some(old) = &change.old else { return };
            if change
                .new
                .as_ref()
                .is_none_or(|new| new.metadata.owner_references != old.metadata.owner_references)
            {
                let namespace = old.metadata.namespace.as_deref().unwrap_or_default();
                sets.list_in(namespace).iter().for_each(|set| queue.add(ObjectKey::of(set.as_ref())));
            }
        });
        StatefulSets { claims, revisions }
    }

    fn plan(&self, input: SyncInput<'_, StatefulSets>) -> Plan {
        let namespace = input.owner.metadata.namespace.as_deref().unwrap_or_default();
        let claims = self.claims.list_in(namespace);
        plan(&View {
            set: input.owner,
            pods: input.dependents,
            claims: claims.into_iter().map(|claim| (claim.name_any(), claim)).collect(),
            revisions: self.revisions.list_in(namespace),
            collisions: input.state,
            now: input.now,
        })
    }

    fn on_result(
        &self,
        set: &StatefulSet,
        state: &mut Option<i32>,
        action: &Action,
        result: ActionResult<'_>,
    ) -> Option<Action> {
        history::record_collision(state, action, result);
        let (verb, reason, failed, pod) = match action {
            Action::CreateNew { target, object } if target.is("", "pods") => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                ("create", "SuccessfulCreate", "FailedCreate", name.to_owned())
            }
            Action::Create { target, object } if target.is("", "persistentvolumeclaims") => {
                return claim_event(set, object, result);
            }
            Action::Delete { target, .. } if target.is("", "pods") => {
                ("delete", "SuccessfulDelete", "FailedDelete", target.name.clone())
            }
            _ => return None,
        };
        let of =
            format!("{verb} Pod {pod} in StatefulSet {}", set.metadata.name.as_deref().unwrap_or_default());
        match result {
            Ok(_) => Some(Action::normal(set, reason, format!("{of} successful"))),
            Err(ActionError::Failed { message, .. }) => {
                Some(Action::warning(set, failed, format!("{of} failed error: {message}")))
            }
            Err(_) => None,
        }
    }
}

/// Returns the event for the result of creating a pod's claim.
fn claim_event(set: &StatefulSet, claim: &Value, result: ActionResult<'_>) -> Option<Action> {
    let claim = claim["metadata"]["name"].as_str().unwrap_or_default();
    let set_name = set.metadata.name.as_deref().unwrap_or_default();
    let ordinal = claim.rsplit('-').next().unwrap_or_default();
    let of = format!("create Claim {claim} Pod {set_name}-{ordinal} in StatefulSet {set_name}");
    match result {
        Ok(Response::Object(_)) => Some(Action::normal(set, "SuccessfulCreate", format!("{of} success"))),
        Err(ActionError::Failed { message, .. }) => {
            Some(Action::warning(set, "FailedCreate", format!("{of} failed error: {message}")))
        }
        _ => None,
    }
}

/// The inputs for syncing a StatefulSet.
#[derive(Debug)]
pub struct View<'a> {
    /// The StatefulSet.
    pub set: &'a StatefulSet,
    /// The pods that it may control or adopt.
    pub pods: Vec<Arc<Pod>>,
    /// The claims in its namespace, by name.
    pub claims: BTreeMap<String, Arc<PersistentVolumeClaim>>,
    /// The ControllerRevisions in its namespace.
    pub revisions: Vec<Arc<ControllerRevision>>,
    /// The number of revision name collisions.
    pub collisions: Option<i32>,
    /// The current time.
    pub now: Timestamp,
}

fn ordinal_of(set: &StatefulSet, pod: &Pod) -> Option<i32> {
    let name = pod.metadata.name.as_deref()?;
    let (parent, ordinal) = name.rsplit_once('-')?;
    let ordinal: i32 = ordinal.parse().ok().filter(|ordinal| *ordinal >= 0)?;
    (set.metadata.name.as_deref() == Some(parent)).then_some(ordinal)
}

/// Returns the pod label value for a revision: its name, or its hash if the name is too long for a label.
fn label_of(revision: &ControllerRevision) -> String {
    let name = revision.metadata.name.clone().filter(|name| name.len() <= LABEL_MAX);
    name.unwrap_or_else(|| hash_of(revision))
}

/// Returns whether a pod was created from `revision`.
fn has_revision(pod: &Pod, revision: &ControllerRevision) -> bool {
    let label = pod.labels().get(REVISION_HASH);
    label == Some(&label_of(revision))
}

/// Returns the actions that sync a StatefulSet.
pub fn plan(view: &View<'_>) -> Plan {
    let set = view.set;
    let spec = set.spec.clone();
    let Some(selector) = controller_ref::workload_selector(&spec.selector) else { return Plan::default() };
    let members = view.pods.iter().filter(|pod| ordinal_of(set, pod).is_some()).cloned().collect();
    let mut claimed = controller_ref::claim(set, &selector, members);
    // Adopt orphaned revisions too; otherwise all adopted pods would look outdated.
    claimed.changes.extend(controller_ref::claim(set, &selector, view.revisions.clone()).changes);
    let is_terminating = set.metadata.deletion_timestamp.is_some();
    if !claimed.changes.is_empty() {
        return claimed.changes.into();
    }
    let (update, older) = match history::current(set, &spec.template, &view.revisions, view.collisions) {
        Current::Known { revision, older } => (revision, older),
        Current::ToWrite(_) if is_terminating => return Plan::default(),
        Current::ToWrite(action) => return vec![action].into(),
    };
    let wanted = set.status.as_ref().and_then(|status| status.current_revision.clone());
    let found = older.iter().find(|revision| revision.metadata.name == wanted);
    let current = found.unwrap_or(&update).clone();
    let numbered = claimed.owned.iter().rev().filter_map(|pod| Some((ordinal_of(set, pod)?, pod.clone())));
    let by_ordinal = numbered.collect();
    let sync = StatefulSetSync { view, pods: claimed.owned, by_ordinal, current, update };
    let status = sync.status();
    let mut actions = Vec::new();
    if Some(&status) != set.status.as_ref() {
        actions.push(Action::status(set, json!(status)));
    }
    if is_terminating {
        // Do not re-adopt claims that the garbage collector has just orphaned.
        return actions.into();
    }
    // Update claim ownership before deleting pods, so that the claims are collected with them.
    let (mut burst, conflict) = sync.sync_claim_owners();
    actions.extend(conflict);
    if burst.is_empty() {
        burst = sync.pod_actions();
    }
    let requeue_after = if burst.is_full() { Some(NEXT_BURST_DELAY) } else { sync.requeue_after() };
    let writes = burst.into_actions();
    // A claim must exist before its pod, so writes that include claims run one by one.
    let is_claim = |action: &Action| matches!(action, Action::Create { .. });
    if sync.is_ordered() || writes.is_empty() || writes.iter().any(is_claim) {
        actions.extend(writes);
    } else {
        actions.push(Action::Batch(writes));
    }
    let is_used = |revision: &ControllerRevision| {
        revision.metadata.name == sync.current.metadata.name
            || sync.pods.iter().any(|pod| has_revision(pod, revision))
    };
    actions.extend(history::truncate(&older, is_used, spec.revision_history_limit.unwrap_or(10)));
    Plan { actions, requeue_after }
}

fn is_set_or_pod(uid: &str, set: &StatefulSet, pod: &Pod) -> bool {
    [&set.metadata.uid, &pod.metadata.uid].into_iter().flatten().any(|own| own == uid)
}

fn has_other_controller(claim: &PersistentVolumeClaim, set: &StatefulSet, pod: &Pod) -> bool {
    let mut owners = claim.metadata.owner_references.iter().flatten();
    owners.any(|owner| owner.controller == Some(true) && !is_set_or_pod(&owner.uid, set, pod))
}

/// Returns a patch that makes `wanted` the claim's only owner reference to the set or the pod, or `None` if it is
/// already.
fn set_claim_owner(
    claim: &PersistentVolumeClaim,
    set: &StatefulSet,
    pod: &Pod,
    wanted: Option<Value>,
) -> Option<Action> {
    let owners = claim.metadata.owner_references.iter().flatten();
    let present: Vec<_> = owners.filter(|owner| is_set_or_pod(&owner.uid, set, pod)).collect();
    let is_current = match (&present[..], &wanted) {
        ([], None) => true,
        ([owner], Some(wanted)) => wanted["uid"] == owner.uid && owner.controller == Some(true),
        _ => false,
    };
    if is_current || claim.metadata.deletion_timestamp.is_some() {
        return None;
    }
    Some(controller_ref::with_owners(claim, |owners| {
        owners.retain(|owner| !is_set_or_pod(client::json::text(&owner["uid"]), set, pod));
        owners.extend(wanted);
    }))
}

struct StatefulSetSync<'a> {
    view: &'a View<'a>,
    pods: Vec<Arc<Pod>>,
    by_ordinal: BTreeMap<i32, Arc<Pod>>,
    /// The revision for ordinals below the partition.
    current: Arc<ControllerRevision>,
    /// The revision for all other ordinals.
    update: Arc<ControllerRevision>,
}

impl StatefulSetSync<'_> {
    fn start(&self) -> i32 {
        let ordinals = self.view.set.spec.ordinals.as_ref();
        ordinals.and_then(|ordinals| ordinals.start).unwrap_or(0)
    }

    fn replicas(&self) -> i32 {
        self.view.set.spec.replicas.unwrap_or(1)
    }

    fn min_ready(&self) -> i32 {
        self.view.set.spec.min_ready_seconds.unwrap_or(0)
    }

    fn is_ordered(&self) -> bool {
        let policy = self.view.set.spec.pod_management_policy.as_deref();
        policy != Some("Parallel")
    }

    /// Returns the rolling update partition, or `None` for the `OnDelete` strategy.
    fn partition(&self) -> Option<i32> {
        let strategy = self.view.set.spec.update_strategy.as_ref();
        if strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete") {
            return None;
        }
        let rolling = strategy.and_then(|strategy| strategy.rolling_update.as_ref());
        Some(rolling.and_then(|rolling| rolling.partition).unwrap_or(0))
    }

    fn is_available(&self, pod: &Pod) -> bool {
        pod::phase(pod) == "Running" && pod::is_available(pod, self.min_ready(), self.view.now)
    }

    fn is_healthy(&self, pod: &Pod) -> bool {
        !pod::is_terminating(pod) && self.is_available(pod)
    }

    fn at(&self, ordinal: i32) -> Option<&Arc<Pod>> {
        self.by_ordinal.get(&ordinal)
    }

    /// Creates and deletes pods: one at a time for `OrderedReady`, a burst for `Parallel`.
    fn pod_actions(&self) -> Burst {
        let ordinals = self.start()..self.start().saturating_add(self.replicas());
        let is_ordered = self.is_ordered();
        let mut pod_actions = Burst::default();
        // Each ordinal has a pod, has a claim or adds to the burst, so `replicas` does not determine the cost.
        for ordinal in ordinals.clone() {
            if pod_actions.is_full() {
                return pod_actions;
            }
            match self.at(ordinal) {
                // Wait for the claim to be deleted; otherwise data written by the new pod would be lost with
                // it.
                None if self.has_terminating_claim(ordinal) => {}
                None => {
                    pod_actions.extend(self.missing_claims(ordinal));
                    pod_actions.push(|| self.create(ordinal));
                }
                Some(pod) if pod::is_finished(pod) && !pod::is_terminating(pod) => {
                    pod_actions.push(|| Action::delete(pod.as_ref(), ""));
                }
                Some(pod) => {
                    if pod::phase(pod) == "Pending" && !pod::is_terminating(pod) {
                        pod_actions.extend(self.missing_claims(ordinal));
                    }
                    if is_ordered && !self.is_healthy(pod) {
                        return pod_actions;
                    }
                    continue;
                }
            }
            if is_ordered {
                return pod_actions;
            }
        }
        let mut condemned: Vec<(i32, &Arc<Pod>)> = self
            .pods
            .iter()
            .filter_map(|pod| Some((ordinal_of(self.view.set, pod)?, pod)))
            .filter(|(ordinal, _)| !ordinals.contains(ordinal))
            .collect();
        condemned.sort_by_key(|(ordinal, _)| std::cmp::Reverse(*ordinal));
        let lowest_unhealthy =
            condemned.iter().rfind(|(_, pod)| !self.is_healthy(pod)).map(|(ordinal, _)| *ordinal);
        for (ordinal, pod) in condemned {
            // With `OrderedReady`, an unhealthy pod is deleted only once all lower condemned pods are
            // healthy.
            let waits = is_ordered && !self.is_healthy(pod) && lowest_unhealthy != Some(ordinal);
            if !pod::is_terminating(pod) && !waits {
                pod_actions.push(|| Action::delete(pod.as_ref(), ""));
            }
            if is_ordered {
                return pod_actions;
            }
        }
        if !pod_actions.is_empty() {
            return pod_actions;
        }
        pod_actions.extend(self.rolling_update(ordinals));
        pod_actions
    }

    fn max_unavailable(&self) -> usize {
        let rolling =
            self.view.set.spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
        let max = rolling
            .and_then(|rolling| count(rolling.max_unavailable.as_ref()?, self.replicas(), Round::Down));
        max.and_then(|max| usize::try_from(max).ok()).unwrap_or(1).max(1)
    }

    /// Deletes outdated pods from the highest ordinal down, keeping at most `maxUnavailable` unavailable. An
    /// unhealthy outdated pod is already unavailable, so it is always deleted.
    fn rolling_update(&self, ordinals: std::ops::Range<i32>) -> Vec<Action> {
        let Some(partition) = self.partition() else { return Vec::new() };
        let missing = ordinals
            .clone()
            .filter(|ordinal| !self.at(*ordinal).is_some_and(|pod| self.is_healthy(pod)))
            .count();
        let first = partition.saturating_add(self.start());
        let old = ordinals.rev().filter(|ordinal| *ordinal >= first).filter_map(|ordinal| self.at(ordinal));
        let old = old.filter(|pod| !has_revision(pod, &self.update) && !pod::is_terminating(pod));
        let (healthy, unhealthy): (Vec<_>, Vec<_>) = old.partition(|pod| self.is_healthy(pod));
        let capacity = unhealthy.len() + self.max_unavailable().saturating_sub(missing);
        unhealthy
            .into_iter()
            .chain(healthy)
            .take(capacity)
            .map(|pod| Action::delete(pod.as_ref(), ""))
            .collect()
    }

    fn revision_for(&self, ordinal: i32) -> &ControllerRevision {
        let partition = self.partition().unwrap_or(0);
        if ordinal < self.start().saturating_add(partition) { &self.current } else { &self.update }
    }

    fn claim_templates(&self) -> &[PersistentVolumeClaim] {
        self.view.set.spec.volume_claim_templates.as_deref().unwrap_or_default()
    }

    fn claim_name(&self, template: &PersistentVolumeClaim, ordinal: i32) -> String {
        let set = self.view.set.metadata.name.as_deref().unwrap_or_default();
        format!("{}-{set}-{ordinal}", template.metadata.name.as_deref().unwrap_or_default())
    }

    /// Returns whether the `whenDeleted` and `whenScaled` retention policies are `Delete`.
    fn retention(&self) -> (bool, bool) {
        let policy = self.view.set.spec.persistent_volume_claim_retention_policy.as_ref();
        let when_deleted = policy.and_then(|policy| policy.when_deleted.as_deref());
        let when_scaled = policy.and_then(|policy| policy.when_scaled.as_deref());
        (when_deleted == Some("Delete"), when_scaled == Some("Delete"))
    }

    /// Returns whether a claim of this ordinal is being deleted, or will be collected with the previous pod.
    fn has_terminating_claim(&self, ordinal: i32) -> bool {
        let (_, deletes_when_scaled) = self.retention();
        let will_be_deleted = |claim: &PersistentVolumeClaim| {
            let mut owners = claim.metadata.owner_references.iter().flatten();
            claim.metadata.deletion_timestamp.is_some()
                || (deletes_when_scaled && owners.any(controller_ref::is_kind::<Pod>))
        };
        let names = self.claim_templates().iter().map(|template| self.claim_name(template, ordinal));
        names.filter_map(|name| self.view.claims.get(&name)).any(|claim| will_be_deleted(claim))
    }

    fn missing_claims(&self, ordinal: i32) -> impl Iterator<Item = Action> {
        let set = self.view.set;
        let namespace = set.metadata.namespace.as_deref().unwrap_or_default();
        let labels = set.spec.selector.match_labels.clone().unwrap_or_default();
        self.claim_templates().iter().filter_map(move |template| {
            let name = self.claim_name(template, ordinal);
            if self.view.claims.contains_key(&name) {
                return None;
            }
            let mut template = template.clone();
            template.metadata.name = Some(name);
            template.metadata.namespace = Some(namespace.to_owned());
            template.metadata.labels.get_or_insert_default().extend(labels.clone());
            template.status = None;
            Some(Action::create::<PersistentVolumeClaim>(namespace, json!(template)))
        })
    }

    /// Sets each claim's owner according to the retention policy: the set, a condemned pod, or none. Also returns a
    /// warning if a claim is exempt because it has another controller.
    fn sync_claim_owners(&self) -> (Burst, Option<Action>) {
        let set = self.view.set;
        let (when_deleted, when_scaled) = self.retention();
        let ordinals = self.start()..self.start().saturating_add(self.replicas());
        let mut actions = Burst::default();
        let mut conflict = None;
        for pod in &self.pods {
            let Some(ordinal) = ordinal_of(set, pod) else { continue };
            for template in self.claim_templates() {
                let name = self.claim_name(template, ordinal);
                let Some(claim) = self.view.claims.get(&name) else { continue };
                let owner = if (when_deleted || when_scaled) && has_other_controller(claim, set, pod) {
                    let message = format!(
                        "the retention policy does not apply to claim {name}, which has another controller"
                    );
                    conflict = Some(Action::warning(set, "ConflictingController", message));
                    None
                } else if when_scaled && !ordinals.contains(&ordinal) {
                    Some(controller_reference(pod.as_ref()))
                } else {
                    when_deleted.then(|| controller_reference(set))
                };
                actions.extend(set_claim_owner(claim, set, pod, owner));
                if actions.is_full() {
                    return (actions, conflict);
                }
            }
        }
        (actions, conflict)
    }

    fn create(&self, ordinal: i32) -> Action {
        let set = self.view.set;
        let revision = self.revision_for(ordinal);
        let own: PodTemplateSpec = set.spec.template.clone();
        let mut pod = pod::from_template(set, &template_of(revision).unwrap_or(own));
        let name = format!("{}-{ordinal}", set.metadata.name.as_deref().unwrap_or_default());
        let meta = &mut pod["metadata"];
        meta["generateName"] = Value::Null;
        meta["name"] = json!(name);
        meta["labels"]["statefulset.kubernetes.io/pod-name"] = json!(name);
        meta["labels"]["apps.kubernetes.io/pod-index"] = json!(ordinal.to_string());
        meta["labels"][REVISION_HASH] = json!(label_of(revision));
        pod["spec"]["hostname"] = json!(name);
        pod["spec"]["subdomain"] = json!(set.spec.service_name.clone());
        let templates = self.claim_templates();
        if !templates.is_empty() {
            let mut volumes = pod["spec"]["volumes"].as_array().cloned().unwrap_or_default();
            let names: BTreeSet<_> =
                templates.iter().map(|template| template.metadata.name.as_deref()).collect();
            volumes.retain(|volume| !names.contains(&volume["name"].as_str()));
            volumes.extend(templates.iter().map(|template| {
                let claim = self.claim_name(template, ordinal);
                json!({"name": template.metadata.name, "persistentVolumeClaim": {"claimName": claim}})
            }));
            pod["spec"]["volumes"] = json!(volumes);
        }
        pod::create(set, pod)
    }

    fn status(&self) -> StatefulSetStatus {
        let set = self.view.set;
        let old = set.status.clone().unwrap_or_default();
        let count =
            |test: &dyn Fn(&Pod) -> bool| -> i32 { self.pods.iter().map(|pod| i32::from(test(pod))).sum() };
        let is_live_of = |pod: &Pod, revision: &ControllerRevision| {
            !pod::is_terminating(pod) && !pod::is_finished(pod) && has_revision(pod, revision)
        };
        let mut status = StatefulSetStatus {
            observed_generation: set.metadata.generation,
            replicas: count(&|_| true),
            ready_replicas: positive(count(&|pod| pod::phase(pod) == "Running" && pod::is_ready(pod))),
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

    fn requeue_after(&self) -> Option<Duration> {
        next_available(&self.pods, self.min_ready(), self.view.now)
    }
}
