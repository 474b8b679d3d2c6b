//! Turns the timelines of objects into ordered writes, and says what they cannot bring back. Everything here is pure.

mod data;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::json::text;
use apimachinery::object;
use serde_json::Value;

pub(super) use self::data::Facts;
use super::change::Key;
use super::replay::{Timeline, Timelines, all_owners};
use super::restorable::{self, is_irreplaceable, is_present, is_terminating, owners};
use super::step::{Action, Skip, Step, Steps, is_planned};
use super::{tracking, volumes};

/// Owners nest less deeply than this, unless their references form a cycle.
const OWNER_DEPTH_MAX: usize = 8;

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

impl Plan {
    /// Returns the steps with data that this undo does not bring back, each with the explanation.
    pub(super) fn losses(&self) -> impl Iterator<Item = (&Step, &str)> {
        self.skipped.iter().chain(&self.steps).filter_map(|step| Some((step, step.loss.as_deref()?)))
    }
}

/// Decides what to write.
pub(super) fn plan(timelines: &Timelines, facts: &Facts) -> Plan {
    let mut steps = Steps::new();
    let mut done = Vec::new();
    for (key, timeline) in &timelines.objects {
        let Some(old) = &timeline.old else { continue };
        match step(key, old, timeline, facts) {
            Some(step) => {
                steps.insert(key.clone(), step);
            }
            None => done.extend(timeline.undone_at),
        }
    }
    for key in timelines.objects.keys() {
        check_parents(key, timelines, &mut steps);
    }
    prevent_cascades(timelines, &mut steps);
    check_owners(timelines, &mut steps);
    let rescues = data::protect(timelines, facts, &mut steps);
    // Protecting data may have kept further objects, whose namespaces and owners have to stay too.
    prevent_cascades(timelines, &mut steps);
    let adoptions = adoptions(timelines, &mut steps);
    let (mut steps, skipped): (Vec<Step>, Vec<Step>) =
        steps.into_values().partition(|step| step.skip.is_none());
    steps.extend(rescues);
    steps.extend(adoptions);
    sort(&mut steps);
    done.retain(|revision| *revision > timelines.last_mistake);
    Plan { steps, skipped, derived: timelines.derived.len(), resumes: done.into_iter().min() }
}

/// Returns the step for an object on its own, or `None` if it is as it should be.
fn step(key: &Key, old: &Value, timeline: &Timeline, facts: &Facts) -> Option<Step> {
    let live = &timeline.live;
    let is_same_object = timeline.uids.contains(object::uid(live)) || restorable::is_default_account(old);
    let has_other_volume = !volumes::name(old).is_empty() && volumes::name(old) != volumes::name(live);
    let action = match (is_present(old), is_present(live) && !timeline.is_doomed) {
        (false, false) => return None,
        (true, true) if has_other_volume => Action::Replace,
        (true, true) if restorable::is_restored(old, live) => return None,
        (true, true) if is_same_object => Action::Revert,
        (true, true) => Action::Replace,
        (true, false) => Action::Create,
        (false, true) => Action::Delete,
    };
    let skip = match action {
        _ if timeline.conflict.is_some() => timeline.conflict.clone().map(Skip::Conflict),
        Action::Replace if key.is_parent() || volumes::is_storage(live) => Some(Skip::RecreatedWithContents),
        Action::Create if is_terminating(live) || timeline.is_doomed => Some(Skip::Terminating),
        Action::Replace if !timeline.is_creation_undone && !facts.is_forced => Some(Skip::Recreated),
        Action::Revert if volumes::takes_from_claim(old, live) => Some(Skip::BoundSince),
        Action::Revert if volumes::endangers_data(old, live) => Some(Skip::EndangersData),
        Action::Delete if volumes::holds_data(live, &facts.volumes) => Some(Skip::HoldsData),
        _ => None,
    };
    let mut notes = Vec::new();
    if action == Action::Replace {
        notes.push("another object has its name now, and is deleted first");
        notes.extend(note(Action::Create, key, old, live));
    }
    notes.extend(note(action, key, old, live));
    let notes = notes.into_iter().map(str::to_owned).collect();
    Some(Step { notes, skip, ..Step::new(action, key, old, live) })
}

fn note(action: Action, key: &Key, old: &Value, live: &Value) -> Option<&'static str> {
    match (action, key.group.as_str(), key.plural.as_str()) {
        (Action::Create, "batch", "jobs") | (Action::Create, "", "pods") => {
            Some("will run again from the start, even if it had finished")
        }
        (Action::Create, "batch", "cronjobs") => {
            Some("will run again on its schedule, without the missed runs")
        }
        (Action::Create, "", "persistentvolumes") => {
            Some("has its data only if nobody has removed the storage by hand")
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

/// Skips the creation of an object whose namespace or CRD stays deleted.
fn check_parents(key: &Key, timelines: &Timelines, steps: &mut Steps) {
    for parent in key.parents() {
        let is_gone = timelines.objects.get(&parent).is_some_and(|parent| !is_present(&parent.live));
        if is_gone && !is_planned(steps, &parent, Action::Create) {
            let is_skipped = steps.get(&parent).is_some_and(|step| step.skip.is_some());
            let skip = if is_skipped { Skip::ParentSkipped(parent) } else { Skip::NoParent(parent) };
            steps.entry(key.clone()).and_modify(|step| step.skip = Some(skip));
        }
    }
}

/// Keeps the dependents of a deleted owner, such as its password, from another object that stays under the owner's name.
fn check_owners(timelines: &Timelines, steps: &mut Steps) {
    let mut displaced = BTreeMap::new();
    for (key, step) in steps.iter() {
        if step.action == Action::Replace && step.skip.is_some() {
            displaced.insert(object::uid(&step.old).to_owned(), key.clone());
        }
    }
    for step in steps.values_mut().filter(|step| step.creates() && step.skip.is_none()) {
        let owners = all_owners(&timelines.deleted, object::uid(&step.old));
        if let Some(owner) = owners.iter().find_map(|uid| displaced.get(*uid)) {
            step.skip = Some(Skip::OtherOwner(owner.clone()));
        }
    }
}

/// Skips the deletion of a namespace, a CRD or an owner that would take with it an object which stays.
fn prevent_cascades(timelines: &Timelines, steps: &mut Steps) {
    let by_uid: BTreeMap<&str, &Key> =
        timelines.objects.iter().map(|(key, timeline)| (object::uid(&timeline.live), key)).collect();
    let is_removed = |steps: &Steps, key: &Key| {
        is_planned(steps, key, Action::Delete) || is_planned(steps, key, Action::Replace)
    };
    let mut staying: Vec<Key> = Vec::new();
    for (key, timeline) in &timelines.objects {
        let is_valuable = timeline.has_requests || timeline.has_existed || key.is_claim();
        if is_valuable && is_present(&timeline.live) && !is_removed(steps, key) {
            staying.push(key.clone());
        }
    }
    while let Some(key) = staying.pop() {
        let mut supports = Vec::from(key.parents());
        for uid in all_owners(&timelines.owners, object::uid(&timelines.objects[&key].live)) {
            supports.extend(by_uid.get(uid).copied().cloned());
        }
        if key.is_claim() {
            let claim = &timelines.objects[&key].live;
            supports.extend(
                steps.values().filter(|step| tracking::may_finalize(&step.live, claim)).map(Step::key),
            );
        }
        for support in supports {
            if is_removed(steps, &support) {
                steps.entry(support.clone()).and_modify(|step| step.skip = Some(Skip::Contains(key.clone())));
                staying.push(support);
            }
        }
    }
}

/// A claim or a Secret returns before its owner, whose controller would create an empty claim or a new password. A
/// namespace does too, because it may contain them.
fn precedes_owners(key: &Key, old: &Value) -> bool {
    is_irreplaceable(old) || key.is_namespace()
}

/// Returns the steps that give objects back to owners which are created after them, in this run or since an earlier one.
fn adoptions(timelines: &Timelines, steps: &mut Steps) -> Vec<Step> {
    let mut by_old_uid = BTreeMap::new();
    for (key, timeline) in &timelines.objects {
        by_old_uid.extend(timeline.uids.iter().map(|uid| (uid.as_str(), key)));
    }
    let is_created =
        |steps: &Steps, key: &Key| steps.get(key).is_some_and(|step| step.creates() && step.skip.is_none());
    let mut adoptions = Vec::new();
    for (key, timeline) in &timelines.objects {
        let Some(old) = &timeline.old else { continue };
        let is_early = is_created(steps, key) && precedes_owners(key, old);
        let is_orphan = timeline.is_copy() && owners(&timeline.live).is_empty();
        let mut needs = Vec::new();
        for owner in owners(old) {
            let uid = text(&owner["uid"]);
            if let Some(&owner) = by_old_uid.get(uid) {
                if is_created(steps, owner) || (is_orphan && timelines.objects[owner].is_copy()) {
                    needs.push(owner.clone());
                }
            } else if timelines.deleted.contains_key(uid)
                && let Some(step) = steps.get_mut(key)
                && step.creates()
            {
                let owner = crate::printers::title(owner);
                step.notes
                    .push(format!("its owner {owner} is left to a controller, which has to adopt it again"));
            }
        }
        if !needs.is_empty() && (is_early || is_orphan) {
            needs.push(key.clone());
            adoptions.push(Step { needs, ..Step::new(Action::Adopt, key, old, &timeline.live) });
        }
    }
    adoptions
}

/// Saving a volume is the most urgent step.
///
/// Deletions come next: they free ports and quota, and remove webhooks and policies that would reject the rest. Only
/// roles, their bindings and what contains them go last, because the caller may depend on them.
fn sort(steps: &mut [Step]) {
    let depths = owner_depths(steps);
    steps.sort_by_cached_key(|step| {
        let resource = &step.target.resource;
        let is_last = resource.group == "rbac.authorization.k8s.io" || step.key().is_parent();
        match step.action {
            Action::Retain => (0, 0, 0),
            Action::Delete => {
                (if is_last { 3 } else { 1 }, 0, u8::MAX - restorable::order(resource, &step.live))
            }
            _ if step.creates() && precedes_owners(&step.key(), &step.old) => {
                (2, 0, restorable::order(resource, &step.old))
            }
            _ => (2, depths[object::uid(&step.old)], restorable::order(resource, &step.old)),
        }
    });
}

/// Returns, by old UID, how many generations of an object's owners are written too.
fn owner_depths(steps: &[Step]) -> BTreeMap<String, usize> {
    let mut depths = BTreeMap::new();
    let mut generation: Vec<&Value> = steps.iter().map(|step| &step.old).collect();
    for depth in 0..OWNER_DEPTH_MAX {
        let uids: BTreeSet<&str> = generation.iter().map(|old| object::uid(old)).collect();
        depths.extend(uids.iter().map(|uid| ((*uid).to_owned(), depth)));
        generation.retain(|old| owners(old).iter().any(|owner| uids.contains(text(&owner["uid"]))));
    }
    depths
}
