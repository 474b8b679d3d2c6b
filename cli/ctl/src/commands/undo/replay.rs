//! Goes through the changes in order, and finds for each object the state to return to and who has changed it since.
//! Everything here is pure, and keeps two versions of an object however often it has changed.
//!
//! No progress is recorded anywhere: the writes of an interrupted undo are changes like any other, after which their
//! objects need nothing more.

use std::collections::{BTreeMap, BTreeSet};

use apimachinery::json::fields;
use apimachinery::object;
use serde_json::{Value, json};

use super::change::{Change, Effect, Key};
use super::restorable::{self, intent, is_derived, is_irreplaceable, is_present, owner_uids};
use super::scope::{Authors, Scope};
use super::tracking;
use super::volumes::{self, VolumeHistory};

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
    /// The UID of `old`, and those of the copies of it that an undo has created. Any other UID is another object.
    pub(super) uids: BTreeSet<String>,
    /// Whether the creation of `live` is one of the changes that are undone.
    pub(super) is_creation_undone: bool,
    /// Whether the object still exists, but is about to be deleted with its owner or its namespace.
    pub(super) is_doomed: bool,
    /// Whether any user has written the object.
    pub(super) has_requests: bool,
    /// Whether the object is older than the changes.
    pub(super) has_existed: bool,
    /// The revision at which the caller's undo wrote the object, if no user has since.
    pub(super) undone_at: Option<u64>,
}

impl Timeline {
    /// Returns whether the live object is one that an undo has created from `old`.
    pub(super) fn is_copy(&self) -> bool {
        let uid = object::uid(&self.live);
        is_present(&self.live)
            && self.uids.contains(uid)
            && self.old.as_ref().is_some_and(|old| object::uid(old) != uid)
    }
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
    /// Likewise, the owners of the objects whose deletion is undone. Each such object has an entry.
    pub(super) deleted: BTreeMap<String, Vec<String>>,
    /// The volumes that have changed, by name, whether or not the undo concerns them.
    pub(super) volumes: BTreeMap<String, VolumeHistory>,
    /// The revision after which the changes begin.
    pub(super) since: u64,
}

impl Timelines {
    /// Makes the one object that the user has named return to `old`, whatever the feed has shown of it. Naming it is no
    /// permission to delete another object that has taken its name.
    pub(super) fn name_object(&mut self, key: Key, mut old: Value, live: Value) {
        object::set_deletion_timestamp(&mut old, None);
        let mut uids = self.objects.remove(&key).unwrap_or_default().uids;
        uids.insert(object::uid(&old).to_owned());
        self.objects
            .insert(key, Timeline { old: Some(old), live, uids, has_mistake: true, ..Timeline::default() });
        self.derived.clear();
    }

    /// Counts the object `uid` and its owners as deleted if the garbage collector is going to delete them, which it
    /// does once all owners of an object are gone.
    pub(super) fn propagate_deletion(&mut self, uid: &str, owners: &BTreeMap<String, Vec<String>>) {
        let mut family = all_owners(owners, uid);
        family.insert(uid);
        loop {
            let count = self.deleted.len();
            for (member, its_owners) in family.iter().filter_map(|member| owners.get_key_value(*member)) {
                if !its_owners.is_empty() && its_owners.iter().all(|owner| self.deleted.contains_key(owner)) {
                    self.deleted.insert(member.clone(), its_owners.clone());
                }
            }
            if self.deleted.len() == count {
                return;
            }
        }
    }

    /// Records that a deletion which is undone is about to take `live` with it.
    pub(super) fn doom(&mut self, key: Key, live: Value) {
        let timeline = self.objects.entry(key).or_default();
        if !timeline.has_mistake {
            let mut old = live.clone();
            object::set_deletion_timestamp(&mut old, None);
            *timeline = Timeline { old: Some(old), live, has_mistake: true, ..Timeline::default() };
        }
        timeline.is_doomed = true;
    }
}

/// Returns the UIDs of an object's owners, of their owners, and so on.
pub(super) fn all_owners<'a>(owners: &'a BTreeMap<String, Vec<String>>, uid: &'a str) -> BTreeSet<&'a str> {
    let mut found = BTreeSet::new();
    let mut pending = vec![uid];
    while let Some(dependent) = pending.pop() {
        for owner in owners.get(dependent).into_iter().flatten() {
            if found.insert(owner.as_str()) {
                pending.push(owner);
            }
        }
    }
    found
}

/// The state between two changes.
pub(super) struct Replay<'a> {
    scope: &'a Scope,
    timelines: Timelines,
    first_author: Option<String>,
    /// The objects whose deletion is undone, until their name is used again.
    deleted: BTreeSet<Key>,
    /// The objects with an undone change whose controllers may delete claims in response.
    claim_managers: BTreeSet<Key>,
    /// The UIDs of the Secrets that controllers have generated during the changes.
    new_secrets: BTreeSet<String>,
    /// The kind that each CRD has defined.
    kinds: BTreeMap<Key, Value>,
}

impl<'a> Replay<'a> {
    pub(super) fn new(scope: &'a Scope) -> Replay<'a> {
        Replay {
            scope,
            timelines: Timelines { since: scope.since(), ..Timelines::default() },
            first_author: None,
            deleted: BTreeSet::new(),
            claim_managers: BTreeSet::new(),
            new_secrets: BTreeSet::new(),
            kinds: BTreeMap::new(),
        }
    }

    /// Counts the deletion of an object as undone, so that what is deleted with it returns too.
    pub(super) fn include_deletion(&mut self, object: &Value) {
        self.timelines.deleted.insert(object::uid(object).to_owned(), owner_uids(object));
    }

    /// Counts `deletion` as undone. The custom resources that have caused it count as owners, so they wait for the object.
    fn include_with_trackers(&mut self, deletion: &Change) {
        let mut owners = owner_uids(&deletion.before);
        owners.extend(self.trackers(deletion));
        self.timelines.deleted.insert(object::uid(&deletion.before).to_owned(), owners);
    }

    /// Returns the UIDs of the custom resources whose undone change has led to `deletion` without an owner reference.
    fn trackers(&self, deletion: &Change) -> Vec<String> {
        let mut uids = Vec::new();
        if !is_irreplaceable(&deletion.before) {
            return uids;
        }
        for key in &self.claim_managers {
            if let Some(Timeline { old: Some(old), live, .. }) = self.timelines.objects.get(key)
                && tracking::is_consequence(deletion, old, live)
            {
                uids.push(object::uid(old).to_owned());
            }
        }
        uids
    }

    pub(super) fn apply(&mut self, change: Change) {
        let effect = change.effect();
        let version = if change.before.is_null() { &change.after } else { &change.before };
        if change.key.is_parent() {
            self.kinds.insert(change.key.clone(), version["spec"]["names"]["kind"].clone());
        }
        let uid = object::uid(version).to_owned();
        match restorable::owners(&change.after) {
            [] => self.timelines.owners.remove(&uid),
            _ => self.timelines.owners.insert(uid, owner_uids(&change.after)),
        };
        if change.key.is_volume() {
            let history = self.timelines.volumes.entry(change.key.name.clone()).or_default();
            history.record(&change.before);
            history.record(&change.after);
        }
        let known = self.timelines.objects.remove(&change.key);
        // A controller would create a namespace again, but not its contents.
        let is_needed = self.loses_generated_secret(&change, effect)
            || (change.key.is_namespace() && self.is_cascade(&change, effect));
        if known.is_none() && is_derived(version) && !is_needed {
            self.count_derived(&change, effect);
            return;
        }
        let mut timeline = known
            .unwrap_or_else(|| Timeline { has_existed: is_present(&change.before), ..Timeline::default() });
        if effect != Effect::None {
            self.attribute(&change, effect, &mut timeline);
        } else if change.after.is_null() && timeline.old.is_none() && self.is_dropped_claim(&change) {
            // The claim was terminating already, and only the pods that the mistake removed had kept it.
            let mut old = change.before.clone();
            object::set_deletion_timestamp(&mut old, None);
            self.include_with_trackers(&change);
            timeline.old = Some(old);
            timeline.has_mistake = true;
        }
        if let Some(old) = &timeline.old {
            timeline.uids.insert(object::uid(old).to_owned());
            if effect == Effect::Created && change.is_undo() && is_copy(old, &change.after) {
                timeline.uids.insert(object::uid(&change.after).to_owned());
            }
        }
        timeline.live = change.after;
        if timeline.old.is_some() || !timeline.live.is_null() || change.key.is_parent() {
            self.timelines.objects.insert(change.key, timeline);
        }
    }

    /// Returns whether the undo concerns the deletion of a Secret that a controller has generated. Other changes to
    /// such a Secret are left to the controller, so it returns with the latest password.
    fn loses_generated_secret(&self, change: &Change, effect: Effect) -> bool {
        if effect != Effect::Deleted || !is_irreplaceable(&change.before) {
            return false;
        }
        let is_undone = self.scope.selects(change) && self.is_by_author(change, effect);
        // An operator that rotates its Secret must not be taken for the author of the mistake.
        let is_first_change = self.scope.selects(change)
            && change.is_request
            && !change.user.starts_with("system:serviceaccount:")
            && self.first_author.is_none()
            && matches!(self.scope.authors, Authors::CallerAndFirst);
        let has_existed = !self.new_secrets.contains(object::uid(&change.before));
        self.is_cascade(change, effect) || (has_existed && (is_undone || is_first_change))
    }

    fn count_derived(&mut self, change: &Change, effect: Effect) {
        if effect == Effect::Created && is_irreplaceable(&change.after) {
            self.new_secrets.insert(object::uid(&change.after).to_owned());
        }
        let is_undone = self.scope.selects(change) && self.is_by_author(change, effect);
        if matches!(effect, Effect::Modified | Effect::Deleted)
            && (is_undone || self.is_cascade(change, effect))
        {
            self.timelines.derived.insert(change.key.clone());
            if effect == Effect::Deleted {
                self.include_deletion(&change.before);
            }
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
            timeline.is_creation_undone = is_by_author;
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
            self.include_with_trackers(change);
        }
        if restorable::may_own_data(&change.before) {
            self.claim_managers.insert(change.key.clone());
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
            Authors::Anyone => self.scope.selects(change),
        }
    }

    /// Returns whether an object went with a namespace, a CRD or an owner whose deletion is undone.
    fn is_cascade(&self, change: &Change, effect: Effect) -> bool {
        if effect != Effect::Deleted {
            return false;
        }
        let has_lost_owner =
            owner_uids(&change.before).iter().any(|uid| self.timelines.deleted.contains_key(uid));
        // An operator may delete what it has created before the garbage collector does.
        let is_cleanup = !change.is_request || is_derived(&change.before) || is_irreplaceable(&change.before);
        (has_lost_owner && is_cleanup)
            || change.key.parents().iter().any(|parent| self.deleted.contains(parent))
            || self.is_dropped_claim(change)
            || !self.trackers(change).is_empty()
    }

    /// Returns whether a deleted claim belonged to a StatefulSet or a custom resource before a change that is undone,
    /// such as scaling down. Undoing only that change would make the controller create an empty claim.
    fn is_dropped_claim(&self, change: &Change) -> bool {
        if !change.key.is_claim() {
            return false;
        }
        if !self.trackers(change).is_empty() {
            return true;
        }
        let claim = &change.before;
        self.claim_managers.iter().any(|key| {
            let Some(Timeline { old: Some(old), live, .. }) = self.timelines.objects.get(key) else {
                return false;
            };
            if object::kind(old) == "StatefulSet" {
                let is_still_used = is_present(live) && volumes::is_claim_of_set(claim, live);
                return volumes::is_claim_of_set(claim, old) && !is_still_used;
            }
            old["spec"] != live["spec"] && owner_uids(claim).iter().any(|uid| uid == object::uid(old))
        })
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

/// Returns whether an object that an undo has created is `old` again, and not another former object of that name.
fn is_copy(old: &Value, created: &Value) -> bool {
    if !volumes::name(old).is_empty() {
        return volumes::name(old) == volumes::name(created);
    }
    is_present(old) && restorable::declares_the_same(&restorable::restored(old, created), created)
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
