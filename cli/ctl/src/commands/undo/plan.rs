//! Turns the timelines of objects into ordered writes, and says what they cannot bring back. Everything here is pure.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use apimachinery::object;
use serde_json::Value;

use super::change::Key;
use super::replay::{Conflict, Timeline, Timelines};
use super::restorable::{self, is_present, is_terminating};
use super::volumes::{self, Binding, Volumes};
use crate::api::{items, text};
use crate::printers::diff;
use crate::selection::Target;

/// Owners nest less deeply than this, unless their references form a cycle.
const OWNER_DEPTH_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Create,
    Revert,
    Delete,
}

/// What is done to one object.
pub(super) struct Step {
    pub(super) action: Action,
    pub(super) target: Target,
    /// The state to return to, or `null`.
    pub(super) old: Value,
    /// The object as previewed, or `null`.
    pub(super) live: Value,
    /// A released volume, which is reserved for this claim first.
    pub(super) released_volume: Option<Value>,
    /// What will run again, and what does not return.
    pub(super) notes: Vec<String>,
    /// Why the step is left out, if it is.
    pub(super) skip: Option<Skip>,
}

impl Step {
    pub(super) fn key(&self) -> Key {
        Key::of(&self.target)
    }

    pub(super) fn diff(&self) -> String {
        let restored = restorable::restored(&self.old, &self.live);
        diff::preview(&restorable::intent(&self.live), &restorable::intent(&restored))
    }
}

/// Why an object stays as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Skip {
    Conflict(Conflict),
    Terminating,
    NoParent(Key),
    StorageDeleted,
    HoldsData,
    EndangersData,
    /// A new claim has the name of one whose volume was retained.
    OtherVolume(String),
    Contains(Key),
}

impl Skip {
    /// Returns whether the undo is unfinished, as opposed to leaving the object alone on purpose.
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Skip::Terminating | Skip::NoParent(_) | Skip::OtherVolume(_))
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Skip::Conflict(Conflict { what, user, revision }) => {
                write!(f, "{what} by {user} at revision {revision}; --force overrides that")
            }
            Skip::Terminating => {
                write!(f, "it is still being deleted; run the command again when it is gone")
            }
            Skip::NoParent(Key { plural, name, .. }) => {
                write!(f, "{plural}/{name} has been deleted; run `xebec undo {plural}/{name}` first")
            }
            Skip::StorageDeleted => write!(f, "it cannot return, because its storage was deleted with it"),
            Skip::HoldsData => {
                write!(f, "deleting it may destroy the data in its volume; delete it yourself")
            }
            Skip::EndangersData => {
                write!(f, "reverting it may destroy the data in a volume; change it yourself")
            }
            Skip::OtherVolume(name) => {
                write!(f, "it is a new claim; to get the volume {name} back, delete it and undo with --force")
            }
            Skip::Contains(Key { plural, name, .. }) => {
                write!(f, "deleting it would also delete {plural}/{name}; delete it yourself")
            }
        }
    }
}

/// Everything that an undo does and leaves.
pub(super) struct Plan {
    /// In the order of execution.
    pub(super) steps: Vec<Step>,
    pub(super) skipped: Vec<Step>,
    /// The number of objects that are left to their controllers.
    pub(super) derived: usize,
    /// The first revision that an interrupted run of this undo wrote.
    pub(super) resumes: Option<u64>,
}

/// Decides what to write.
pub(super) fn plan(timelines: &Timelines, volumes: &Volumes) -> Plan {
    let mut steps: BTreeMap<Key, Step> = BTreeMap::new();
    let mut done = Vec::new();
    for (key, timeline) in &timelines.objects {
        let Some(old) = &timeline.old else { continue };
        match step(key, old, timeline, volumes) {
            Some(step) => {
                steps.insert(key.clone(), step);
            }
            None => done.extend(timeline.undone_at),
        }
    }
    for (key, timeline) in &timelines.objects {
        check_parents(key, timelines, &mut steps);
        if key.is_claim() {
            bind(key, timeline, volumes, &mut steps);
        }
    }
    prevent_cascades(timelines, &mut steps);
    let (mut steps, skipped): (Vec<Step>, Vec<Step>) =
        steps.into_values().partition(|step| step.skip.is_none());
    sort(&mut steps);
    done.retain(|revision| *revision > timelines.last_mistake);
    Plan { steps, skipped, derived: timelines.derived.len(), resumes: done.into_iter().min() }
}

/// Returns the step for an object on its own, or `None` if it is as it should be.
fn step(key: &Key, old: &Value, timeline: &Timeline, volumes: &Volumes) -> Option<Step> {
    let live = &timeline.live;
    let action = match (is_present(old), is_present(live)) {
        (false, false) => return None,
        (true, true)
            if restorable::is_restored(old, live) && !volumes::has_replaced_retained(old, live, volumes) =>
        {
            return None;
        }
        (true, true) => Action::Revert,
        (true, false) => Action::Create,
        (false, true) => Action::Delete,
    };
    let skip = match action {
        Action::Create if volumes::is_storage_deleted(old) && live.is_null() => Some(Skip::StorageDeleted),
        _ if timeline.conflict.is_some() => timeline.conflict.clone().map(Skip::Conflict),
        Action::Create if is_terminating(live) => Some(Skip::Terminating),
        Action::Revert if volumes::has_replaced_retained(old, live, volumes) => {
            Some(Skip::OtherVolume(volumes::name(old).to_owned()))
        }
        Action::Revert if volumes::endangers_data(old, live) => Some(Skip::EndangersData),
        Action::Delete if volumes::holds_data(live, volumes) => Some(Skip::HoldsData),
        _ => None,
    };
    Some(Step {
        action,
        target: key.target(if action == Action::Delete { live } else { old }),
        old: old.clone(),
        live: live.clone(),
        released_volume: None,
        notes: note(action, key, old, live).into_iter().map(str::to_owned).collect(),
        skip,
    })
}

fn note(action: Action, key: &Key, old: &Value, live: &Value) -> Option<&'static str> {
    match (action, key.group.as_str(), key.plural.as_str()) {
        (Action::Create, "batch", "jobs") | (Action::Create, "", "pods") => {
            Some("will run again from the start, even if it had finished")
        }
        (Action::Create, "batch", "cronjobs") => {
            Some("will run again on its schedule, without the missed runs")
        }
        (Action::Create, "", "serviceaccounts") => Some("its earlier tokens stay invalid"),
        (Action::Create, "", "secrets") if old["type"] == restorable::TOKEN_SECRET => {
            Some("gets a new token")
        }
        (Action::Create, "", "services") if old["spec"]["type"] == "LoadBalancer" => {
            Some("may get another external address")
        }
        (Action::Create, "apps", _) if old["spec"]["template"].is_object() => Some("its pods will run again"),
        (Action::Revert, "apps", "deployments" | "statefulsets" | "daemonsets")
            if old["spec"]["template"] != live["spec"]["template"] =>
        {
            Some("its pods will be replaced")
        }
        (Action::Delete, "batch", "jobs") => Some("what it has done is not undone"),
        _ => None,
    }
}

fn is_planned(steps: &BTreeMap<Key, Step>, key: &Key, action: Action) -> bool {
    steps.get(key).is_some_and(|step| step.action == action && step.skip.is_none())
}

/// Skips the creation of an object whose namespace or CRD stays deleted.
fn check_parents(key: &Key, timelines: &Timelines, steps: &mut BTreeMap<Key, Step>) {
    for parent in key.parents() {
        let is_gone = timelines.objects.get(&parent).is_some_and(|parent| !is_present(&parent.live));
        if is_gone && !is_planned(steps, &parent, Action::Create) {
            steps.entry(key.clone()).and_modify(|step| step.skip = Some(Skip::NoParent(parent)));
        }
    }
}

/// Skips the deletion of a namespace, a CRD or an owner that would take with it an object which stays.
fn prevent_cascades(timelines: &Timelines, steps: &mut BTreeMap<Key, Step>) {
    let by_uid: BTreeMap<&str, &Key> =
        timelines.objects.iter().map(|(key, timeline)| (object::uid(&timeline.live), key)).collect();
    let mut staying: Vec<Key> = Vec::new();
    for (key, timeline) in &timelines.objects {
        let is_valuable = timeline.has_requests || timeline.has_existed || key.is_claim();
        if is_valuable && is_present(&timeline.live) && !is_planned(steps, key, Action::Delete) {
            staying.push(key.clone());
        }
    }
    while let Some(key) = staying.pop() {
        let mut supports = Vec::from(key.parents());
        for uid in timelines.all_owners(object::uid(&timelines.objects[&key].live)) {
            supports.extend(by_uid.get(uid).copied().cloned());
        }
        for support in supports {
            if is_planned(steps, &support, Action::Delete) {
                steps.entry(support.clone()).and_modify(|step| step.skip = Some(Skip::Contains(key.clone())));
                staying.push(support);
            }
        }
    }
}

/// Gives a claim that is created again its old volume, or says why not.
fn bind(key: &Key, timeline: &Timeline, volumes: &Volumes, steps: &mut BTreeMap<Key, Step>) {
    let name = timeline.old.as_ref().map_or("", volumes::name);
    if name.is_empty() || !is_planned(steps, key, Action::Create) {
        return;
    }
    let returns = is_planned(steps, &Key::volume(name), Action::Create);
    let step = steps.get_mut(key).expect("invariant: the claim is planned");
    let binding = if returns { Binding::Free } else { volumes::binding(&step.old, &timeline.uids, volumes) };
    match binding {
        Binding::Free => {}
        Binding::Released(volume) => step.released_volume = Some(volume.clone()),
        Binding::Lost(reason) => {
            restorable::forget_volume(&mut step.old);
            step.notes.push(format!("gets a new, empty volume; its data cannot return: {name} {reason}"));
            return;
        }
    }
    step.notes.push(format!("is bound to its retained volume {name} again"));
}

/// Deletions come first: they free ports and quota, and remove webhooks and policies that would reject the rest. Only
/// roles, their bindings and what contains them go last, because the caller may depend on them.
fn sort(steps: &mut [Step]) {
    let depths = owner_depths(steps);
    steps.sort_by_cached_key(|step| {
        let resource = &step.target.resource;
        if step.action != Action::Delete {
            // A claim must precede the StatefulSet that owns it, which would create an empty one.
            let depth = if step.key().is_claim() { 0 } else { depths[object::uid(&step.old)] };
            return (1, depth, restorable::order(resource, &step.old));
        }
        let is_last = resource.group == "rbac.authorization.k8s.io" || step.key().is_parent();
        (if is_last { 2 } else { 0 }, 0, u8::MAX - restorable::order(resource, &step.live))
    });
}

/// Returns, by old UID, how many generations of an object's owners are written too.
fn owner_depths(steps: &[Step]) -> BTreeMap<String, usize> {
    let mut depths = BTreeMap::new();
    let mut generation: Vec<&Value> = steps.iter().map(|step| &step.old).collect();
    for depth in 0..OWNER_DEPTH_MAX {
        let uids: BTreeSet<&str> = generation.iter().map(|old| object::uid(old)).collect();
        depths.extend(uids.iter().map(|uid| ((*uid).to_owned(), depth)));
        generation.retain(|old| {
            items(&old["metadata"]["ownerReferences"]).iter().any(|owner| uids.contains(text(&owner["uid"])))
        });
    }
    depths
}
