//! Reads what an undo is planned from: the change feed for a set, or the versions of one object.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail, ensure};
use apimachinery::object;
use serde_json::{Value, json};

use super::change::{Change, Key, is_deletion};
use super::replay::{Replay, Timeline, Timelines};
use super::restorable;
use super::scope::{Pattern, Scope};
use super::volumes::{self, Volumes};
use crate::api::{Api, items, text};
use crate::error::{found, status};
use crate::feed;
use crate::point_in_time::PointInTime;
use crate::selection::Target;
use crate::terminal::{self, Progress};

/// The revision of an empty store.
pub(super) const FIRST_REVISION: u64 = 1;

/// Returns the store's current revision.
pub(super) async fn revision(api: &Api) -> Result<u64> {
    Ok(text(&feed::fetch(api, &[("sinceOnly", "true")]).await?["since"]).parse()?)
}

/// Resolves a point in time to a revision. Any time before the cluster was created is its first revision.
pub(super) async fn resolve(api: &Api, at: PointInTime) -> Result<u64> {
    let start = feed::fetch(api, &[("since", &at.to_string()), ("sinceOnly", "true")]).await?;
    let since: u64 = text(&start["since"]).parse()?;
    if let Some(reason) = start["truncated"].as_str()
        && since > FIRST_REVISION
    {
        bail!("{reason}; restore a backup, and keep more with the masters' --history-retention");
    }
    let newest = revision(api).await?;
    ensure!(since <= newest, "revision {since} does not exist yet: the newest is {newest}");
    Ok(since)
}

/// Passes each entry of the feed after the start of `scope` to `visit`. A start of 0 takes whatever is retained.
async fn scan(api: &Api, scope: &Scope, extra: &[(&str, &str)], mut visit: impl FnMut(&Value)) -> Result<()> {
    let mut query =
        vec![("namespace", scope.namespace()), ("clusterScoped", "true"), ("includeDeleted", "true")];
    query.extend(extra);
    for (kind, resource) in [("Lease", "leases.coordination.k8s.io"), ("Event", "events")] {
        if scope.patterns.iter().all(|pattern| pattern.kind != kind) {
            query.push(("exclude", resource));
        }
    }
    let mut since = scope.since().to_string();
    let progress = Progress;
    loop {
        let page = feed::fetch(api, &[&query[..], &[("since", &since)]].concat()).await?;
        if let Some(reason) = page["truncated"].as_str() {
            ensure!(scope.since() == 0, "{reason}");
        }
        items(&page["changes"]).iter().for_each(&mut visit);
        if page["more"] != true {
            return Ok(());
        }
        text(&page["revision"]).clone_into(&mut since);
        progress.show(&format!("reading revision {since}"));
    }
}

/// Reads the timelines of a set.
pub(super) async fn of_set(api: &Api, scope: &Scope) -> Result<Timelines> {
    let mut replay = Replay::new(scope);
    let mut has_objects = true;
    scan(api, scope, &[("objects", "true")], |entry| {
        has_objects &= entry.get("after").is_some();
        replay.apply(Change::parse(entry));
    })
    .await?;
    ensure!(has_objects, "the server's change feed has no objects; upgrade the masters to undo a set");
    Ok(replay.finish())
}

/// The request that deleted a named object.
pub(super) struct Deletion {
    /// The object, from just before the request.
    pub(super) pattern: Pattern,
    pub(super) user: String,
    uid: Value,
}

/// Finds the named objects of `scope` that are deleted. One that an undo has created again counts until a user changes
/// it, because that undo may have been interrupted before the contents.
pub(super) async fn deletions(api: &Api, scope: &Scope) -> Result<Vec<Deletion>> {
    let mut deletions: BTreeMap<Key, Deletion> = BTreeMap::new();
    scan(api, scope, &[], |entry| {
        let change = Change::parse(entry);
        let Some(pattern) = scope.patterns.iter().find(|pattern| pattern.matches(&change)) else { return };
        if deletions.get(&change.key).is_some_and(|deletion| deletion.uid == entry["uid"]) {
            return;
        }
        if is_deletion(entry) {
            let pattern = Pattern { since: change.revision - 1, ..pattern.clone() };
            deletions.insert(change.key, Deletion { pattern, user: change.user, uid: entry["uid"].clone() });
        } else if change.is_request && !change.is_undo() {
            deletions.remove(&change.key);
        }
    })
    .await?;
    Ok(deletions.into_values().collect())
}

/// Reads the timeline of one object, whoever has changed it, and returns it with the point that it returns to.
pub(super) async fn of_object(
    api: &Api,
    target: &Target,
    to: Option<PointInTime>,
    is_forced: bool,
) -> Result<(Timelines, PointInTime)> {
    let (path, title) = (target.path(), target.title());
    let history = feed::changes(api, &path).await?;
    let live = found(api.get(&path).await)?.unwrap_or_default();
    ensure!(!restorable::is_terminating(&live), "{title} is still being deleted; wait until it is gone");
    let at = match to {
        Some(at) => at,
        None => previous_state(api, target, &history, &live).await?,
    };
    let mut old = feed::version(api, &path, at).await?;
    ensure!(!old.is_null(), "{title} did not exist at {at}; `xebec history {title}` lists its revisions");
    if let Some(owner) = restorable::controller(&old)
        && !is_forced
    {
        bail!(
            "{title} is managed by {owner}, which would overwrite it; undo that object instead, or add --force"
        );
    }
    warn_of_kept_metadata(&old, &live);
    object::set_deletion_timestamp(&mut old, None);
    let uids = BTreeSet::from([object::uid(&old).to_owned()]);
    let timeline = Timeline { old: Some(old), live, uids, ..Timeline::default() };
    Ok((Timelines { objects: BTreeMap::from([(Key::of(target), timeline)]), ..Timelines::default() }, at))
}

/// Operators write finalizers and owners, and cannot be told from users. An undo therefore leaves them as they are.
fn warn_of_kept_metadata(before: &Value, after: &Value) {
    for field in ["finalizers", "ownerReferences"] {
        if !after.is_null() && before["metadata"][field] != after["metadata"][field] {
            terminal::warn(&format!("a change of metadata.{field} is not undone; `xebec history` shows it"));
        }
    }
}

/// Finds the state before the deletion, or before the latest request that changed what the object declares.
async fn previous_state(api: &Api, target: &Target, history: &[Value], live: &Value) -> Result<PointInTime> {
    let (path, title) = (target.path(), target.title());
    let version = async |revision| feed::version(api, &path, PointInTime::Revision(revision)).await;
    for change in history.iter().rev().filter(|change| live.is_null() || feed::is_request(change)) {
        let revision = feed::revision(change);
        let before = match version(revision.saturating_sub(1)).await {
            Err(error) if status(&error)["code"] == 410 => break,
            before => before?,
        };
        ensure!(
            !before.is_null(),
            "no user has changed {title} since it was created; `xebec delete` removes it"
        );
        let is_found = match live {
            Value::Null => !restorable::is_terminating(&before),
            _ => {
                let after = version(revision).await?;
                let is_same = restorable::declares_the_same(&before, &after);
                if is_same {
                    warn_of_kept_metadata(&before, &after);
                }
                !is_same
            }
        };
        if is_found {
            return Ok(PointInTime::Revision(revision - 1));
        }
    }
    bail!("the retained history of {title} has nothing to undo; for an older state, restore a backup")
}

/// Reads the volumes of the claims that the undo concerns.
pub(super) async fn volumes(api: &Api, timelines: &Timelines) -> Result<Volumes> {
    let mut names = BTreeSet::new();
    for timeline in timelines.objects.values() {
        if let Some(old) = &timeline.old {
            names.extend([volumes::name(old), volumes::name(&timeline.live)]);
        }
    }
    names.remove("");
    let mut volumes = Volumes::new();
    for name in names {
        match found(api.get(&Key::volume(name).target(&json!({"apiVersion": "v1"})).path()).await) {
            Err(error) if status(&error)["code"] == 403 => {}
            volume => {
                volumes.insert(name.to_owned(), volume?.unwrap_or_default());
            }
        }
    }
    Ok(volumes)
}
