//! Goes through the changes in order, and finds for each object the state to return to and who has changed it since.
//! Everything here is pure, and keeps two versions of an object however often it has changed.
//!
//! No progress is recorded anywhere: the writes of an interrupted undo are changes like any other, after which their
//! objects need nothing more.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::object;
use serde_json::{Value, json};

use super::change::{Change, Effect, Key};
use super::restorable::{intent, is_derived, is_present};
use super::scope::{Authors, Scope};
use crate::api::{fields, items, text};

/// What has happened to one object.
#[derive(Default)]
pub(super) struct Timeline {
    /// The state to return to, which is `null` if the object did not exist. `None` unless the undo concerns it.
    pub(super) old: Option<Value>,
    /// The object now, or `null`.
    pub(super) live: Value,
    /// Whether any of its changes is undone. Otherwise an object with an `old` state is only listed.
    pub(super) has_mistake: bool,
    /// The latest change that must not be overwritten.
    pub(super) conflict: Option<Conflict>,
    /// The UIDs that objects of this name have had.
    pub(super) uids: BTreeSet<String>,
    /// Whether any user has written the object.
    pub(super) has_requests: bool,
    /// Whether the object is older than the changes.
    pub(super) has_existed: bool,
    /// The revision at which the caller's undo wrote the object, if no user has since.
    pub(super) undone_at: Option<u64>,
}

/// A change by someone else.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Conflict {
    pub(super) what: &'static str,
    pub(super) user: String,
    pub(super) revision: u64,
}

impl Conflict {
    fn new(what: &'static str, change: &Change) -> Conflict {
        Conflict { what, user: change.user.clone(), revision: change.revision }
    }
}

/// The objects that have changed.
#[derive(Default)]
pub(super) struct Timelines {
    pub(super) objects: BTreeMap<Key, Timeline>,
    /// The objects that the undo concerns, but that are left to their controllers.
    pub(super) derived: BTreeSet<Key>,
    /// The latest request that is undone, not counting those of an undo. An undo before it was a different one.
    pub(super) last_mistake: u64,
    /// The owners of the objects that still exist, including derived ones. Both are UIDs.
    pub(super) owners: BTreeMap<String, Vec<String>>,
}

impl Timelines {
    /// Returns the UIDs of an object's owners, of their owners, and so on.
    pub(super) fn all_owners<'a>(&'a self, uid: &'a str) -> BTreeSet<&'a str> {
        let mut found = BTreeSet::new();
        let mut pending = vec![uid];
        while let Some(dependent) = pending.pop() {
            for owner in self.owners.get(dependent).into_iter().flatten() {
                if found.insert(owner.as_str()) {
                    pending.push(owner);
                }
            }
        }
        found
    }
}

/// The state between two changes.
pub(super) struct Replay<'a> {
    scope: &'a Scope,
    timelines: Timelines,
    first_author: Option<String>,
    /// The objects whose deletion is undone, until their name is used again.
    deleted: BTreeSet<Key>,
    /// Their UIDs.
    deleted_uids: BTreeSet<String>,
    /// The kind that each CRD has defined.
    kinds: BTreeMap<Key, Value>,
}

impl<'a> Replay<'a> {
    pub(super) fn new(scope: &'a Scope) -> Replay<'a> {
        Replay {
            scope,
            timelines: Timelines::default(),
            first_author: None,
            deleted: BTreeSet::new(),
            deleted_uids: BTreeSet::new(),
            kinds: BTreeMap::new(),
        }
    }

    pub(super) fn apply(&mut self, change: Change) {
        let effect = change.effect();
        let version = if change.before.is_null() { &change.after } else { &change.before };
        if change.key.is_parent() {
            self.kinds.insert(change.key.clone(), version["spec"]["names"]["kind"].clone());
        }
        let uid = object::uid(version).to_owned();
        match items(&change.after["metadata"]["ownerReferences"]) {
            [] => self.timelines.owners.remove(&uid),
            owners => self
                .timelines
                .owners
                .insert(uid, owners.iter().map(|owner| text(&owner["uid"]).to_owned()).collect()),
        };
        let known = self.timelines.objects.remove(&change.key);
        if known.is_none() && is_derived(version) {
            self.count_derived(&change, effect);
            return;
        }
        let mut timeline = known
            .unwrap_or_else(|| Timeline { has_existed: is_present(&change.before), ..Timeline::default() });
        timeline.uids.insert(object::uid(version).to_owned());
        if effect != Effect::None {
            self.attribute(&change, effect, &mut timeline);
        }
        timeline.live = change.after;
        if timeline.old.is_some() || !timeline.live.is_null() || change.key.is_parent() {
            self.timelines.objects.insert(change.key, timeline);
        }
    }

    fn count_derived(&mut self, change: &Change, effect: Effect) {
        let is_undone = self.scope.selects(change) && self.is_by_author(change, effect);
        if matches!(effect, Effect::Modified | Effect::Deleted)
            && (is_undone || self.is_cascade(change, effect))
        {
            self.timelines.derived.insert(change.key.clone());
        }
    }

    /// Decides whether a change is undone, stands in the way, or is carried over.
    fn attribute(&mut self, change: &Change, effect: Effect, timeline: &mut Timeline) {
        let is_selected = self.scope.selects(change);
        let is_started = timeline.has_mistake;
        let is_own_undo = change.is_undo() && change.user == self.scope.caller;
        if change.is_request {
            timeline.has_requests = true;
            timeline.undone_at = is_own_undo.then_some(change.revision);
            if is_selected && self.first_author.is_none() {
                self.first_author = Some(change.user.clone());
            }
        }
        let is_by_author = self.is_by_author(change, effect);
        if effect == Effect::Created {
            self.deleted.remove(&change.key);
            if change.key.is_namespace() && !is_by_author && !is_own_undo {
                self.protect_namespace(change);
            }
        }
        if ((is_selected || is_started) && is_by_author) || self.is_cascade(change, effect) {
            self.take_back(change, effect, timeline);
        } else if !change.is_request && effect != Effect::Deleted {
            if let Some(old) = &mut timeline.old
                && effect == Effect::Modified
                && object::uid(old) == object::uid(&change.before)
            {
                carry_over(&intent(&change.before), &intent(&change.after), old);
            }
        } else if !is_own_undo {
            // With a point in time, whatever will not return to it is listed.
            let is_listed = is_selected && matches!(self.scope.authors, Authors::CallerAndFirst);
            if (is_started && !self.scope.is_forced) || (!is_started && is_listed) {
                timeline.old.get_or_insert_with(|| change.before.clone());
                let what = if effect == Effect::Deleted { "deleted" } else { "written" };
                timeline.conflict = Some(Conflict::new(what, change));
            }
        }
    }

    fn take_back(&mut self, change: &Change, effect: Effect, timeline: &mut Timeline) {
        if !timeline.has_mistake {
            timeline.old = Some(change.before.clone());
            timeline.conflict = None;
        }
        timeline.has_mistake = true;
        if change.is_request && !change.is_undo() {
            self.timelines.last_mistake = change.revision;
        }
        if effect == Effect::Deleted && timeline.old.as_ref().is_some_and(is_present) {
            self.deleted.insert(change.key.clone());
            self.deleted_uids.insert(object::uid(&change.before).to_owned());
        }
    }

    fn is_by_author(&self, change: &Change, effect: Effect) -> bool {
        if change.revision > self.scope.until {
            return false;
        }
        match &self.scope.authors {
            // A delete has no field manager and is recorded under its user agent, such as `Helm` for `helm`.
            Authors::Named { user, field_manager } => {
                user.as_ref().is_none_or(|user| *user == change.user)
                    && field_manager
                        .as_ref()
                        .is_none_or(|name| name.eq_ignore_ascii_case(&change.field_manager))
            }
            Authors::CallerAndFirst if self.scope.is_forced => change.is_request || effect == Effect::Deleted,
            Authors::CallerAndFirst => {
                change.user == self.scope.caller || self.first_author.as_ref() == Some(&change.user)
            }
            Authors::Deleters(users) => users.contains(&change.user),
        }
    }

    /// Returns whether an object went with a namespace, a CRD or an owner whose deletion is undone.
    fn is_cascade(&self, change: &Change, effect: Effect) -> bool {
        if effect != Effect::Deleted {
            return false;
        }
        let owners = items(&change.before["metadata"]["ownerReferences"]);
        let has_lost_owner = owners.iter().any(|owner| self.deleted_uids.contains(text(&owner["uid"])));
        (has_lost_owner && !change.is_request)
            || change.key.parents().iter().any(|parent| self.deleted.contains(parent))
    }

    /// Keeps the objects of an earlier namespace out of one that someone else has created under its name.
    fn protect_namespace(&mut self, creation: &Change) {
        for (key, timeline) in &mut self.timelines.objects {
            if key.namespace == creation.key.name && !self.scope.is_forced {
                timeline.conflict = Some(Conflict::new("its namespace was created anew", creation));
            }
        }
    }

    pub(super) fn finish(mut self) -> Timelines {
        for (key, timeline) in &mut self.timelines.objects {
            if let Some(Value::Object(old)) = &mut timeline.old
                && let Some(kind) = self.kinds.get(&key.definition())
            {
                old.insert("kind".to_owned(), kind.clone());
            }
        }
        self.timelines
    }
}

/// Repeats a component's change, such as a binding or an autoscaler's replica count, on `old`. A field that the mistake
/// had changed still goes back.
fn carry_over(before: &Value, after: &Value, old: &mut Value) {
    if before == after {
        return;
    }
    if old == before {
        *old = after.clone();
        return;
    }
    if old.is_null() && before.is_object() {
        *old = json!({});
    }
    let Some(old_fields) = old.as_object_mut() else { return };
    let names: BTreeSet<&String> = fields(before).chain(fields(after)).map(|(name, _)| name).collect();
    for name in names.into_iter().filter(|name| before[name] != after[name]) {
        let mut field = old_fields.remove(name).unwrap_or_default();
        carry_over(&before[name], &after[name], &mut field);
        if !field.is_null() {
            old_fields.insert(name.clone(), field);
        }
    }
}
