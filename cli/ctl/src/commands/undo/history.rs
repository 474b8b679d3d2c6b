//! Reads what an undo is planned from: the change feed for a set, or the versions of one object.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};
use apimachinery::json::{items, text};
use apimachinery::object;
use rest::Api;
use serde_json::Value;

use super::change::{Change, Key, is_deletion};
use super::replay::{Replay, Timelines};
use super::restorable;
use super::scope::{Pattern, Scope};
use super::survey;
use crate::error::{found, unless_status};
use crate::feed;
use crate::point_in_time::PointInTime;
use crate::selection::Target;
use crate::session::Session;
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
        bail!("{reason}; start at revision {since} or later, or restore an older backup");
    }
    let newest = revision(api).await?;
    ensure!(since <= newest, "revision {since} does not exist yet: the newest is {newest}");
    Ok(since)
}

/// Passes each entry of the feed after the start of `scope` to `visit`. A start of 0 takes whatever is retained.
/// Returns the revision at which the feed has ended.
async fn scan(
    api: &Api,
    scope: &Scope,
    extra: &[(&str, &str)],
    mut visit: impl FnMut(&Value),
) -> Result<u64> {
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
            return Ok(text(&page["revision"]).parse()?);
        }
        text(&page["revision"]).clone_into(&mut since);
        progress.show(&format!("reading revision {since}"));
    }
}

/// Reads the timelines of a set.
pub(super) async fn of_set(session: &Session, scope: &Scope) -> Result<Timelines> {
    let (mut timelines, revision) = replay(&session.api, scope, Replay::new(scope)).await?;
    survey::add_doomed(session, &mut timelines, revision).await?;
    Ok(timelines)
}

/// Replays the feed, and returns the timelines with the revision at which they end.
async fn replay(api: &Api, scope: &Scope, mut replay: Replay<'_>) -> Result<(Timelines, u64)> {
    let mut has_objects = true;
    let revision = scan(api, scope, &[("objects", "true")], |entry| {
        has_objects &= entry.get("after").is_some();
        replay.apply(Change::parse(entry));
    })
    .await?;
    ensure!(has_objects, "the server's change feed has no objects; upgrade the masters");
    Ok((replay.finish(), revision))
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

/// Reads the timelines of one object, whoever has changed it, and of what was deleted with it. Returns them with the
/// point that they return to, which also becomes the start of `scope`.
pub(super) async fn of_object(
    session: &Session,
    target: &Target,
    to: Option<PointInTime>,
    mut scope: Scope,
) -> Result<(Timelines, PointInTime)> {
    let api = &session.api;
    let (path, title) = (target.path(), target.title());
    let mut history = feed::changes(api, &path).await?;
    let live = found(api.get(&path).await)?.unwrap_or_default();
    let mut at = match to {
        Some(at) => at,
        None => previous_state(api, target, &history, &live).await?,
    };
    let mut old = feed::version(api, &path, at).await?;
    ensure!(!old.is_null(), "{title} did not exist at {at}; `xebec history {title}` lists its revisions");
    if to.is_some() && restorable::is_terminating(&old) {
        // Some of its dependents may have been gone by then.
        let end = resolve(api, at).await?;
        history.retain(|change| feed::revision(change) <= end);
        at = before_deletion(api, &path, &history).await?.unwrap_or(at);
        old = feed::version(api, &path, at).await?;
    }
    let is_deleted = !restorable::is_present(&live) || object::uid(&live) != object::uid(&old);
    let is_lost_otherwise = is_deleted && restorable::is_irreplaceable(&old);
    if let Some(owner) = restorable::controller(&old)
        && !scope.is_forced
        && !is_lost_otherwise
    {
        bail!(
            "{title} is managed by {owner}, which would overwrite it; undo that object instead, or add --force"
        );
    }
    if !is_deleted {
        warn_of_kept_metadata(&old, &live);
    }

    let mut timelines = Timelines::default();
    let mut end = None;
    if is_deleted || (restorable::may_own_data(&old) && old["spec"] != live["spec"]) {
        let since = resolve(api, at).await?;
        for pattern in &mut scope.patterns {
            pattern.since = since;
        }
        let mut start = Replay::new(&scope);
        if restorable::is_terminating(&old) {
            start.include_deletion(&old);
        }
        let (replayed, revision) = replay(api, &scope, start).await?;
        (timelines, end) = (replayed, Some(revision));
    }
    timelines.name_object(Key::of(target), old, live);
    if let Some(revision) = end {
        survey::add_doomed(session, &mut timelines, revision).await?;
    }
    Ok((timelines, at))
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
    let mut candidates = history;
    if restorable::is_present(live) {
        // The changes up to the latest deletion are those of another object with the same name.
        let start = history.iter().rposition(|change| change["type"] == "DELETED").map_or(0, |at| at + 1);
        let (earlier, own) = history.split_at(start);
        for change in own.iter().rev().filter(|change| feed::is_request(change)) {
            let revision = feed::revision(change);
            let Some(before) = version_before(api, &path, change).await? else { break };
            if before.is_null() {
                ensure!(!earlier.is_empty(), "no user has changed {title} since it was created");
                break;
            }
            let after = feed::version(api, &path, PointInTime::Revision(revision)).await?;
            if !restorable::declares_the_same(&before, &after) {
                return Ok(PointInTime::Revision(revision - 1));
            }
            warn_of_kept_metadata(&before, &after);
        }
        candidates = earlier;
    }
    match before_deletion(api, &path, candidates).await? {
        Some(at) => Ok(at),
        None if restorable::is_terminating(live) => Ok(PointInTime::Revision(revision(api).await?)),
        None => {
            bail!("the retained history of {title} has nothing to undo; for an older state, restore a backup")
        }
    }
}

/// Finds the state before the deletion with which `history` ends. A claim in use can be terminating for longer than the
/// history reaches; the result is then its oldest retained state.
async fn before_deletion(api: &Api, path: &str, history: &[Value]) -> Result<Option<PointInTime>> {
    let mut oldest = None;
    for change in history.iter().rev() {
        let Some(before) = version_before(api, path, change).await? else { break };
        oldest = Some(PointInTime::Revision(feed::revision(change).saturating_sub(1)));
        if !restorable::is_terminating(&before) {
            break;
        }
    }
    Ok(oldest)
}

/// Fetches an object as it was before a change, or `None` if that version has been compacted.
async fn version_before(api: &Api, path: &str, change: &Value) -> Result<Option<Value>> {
    let before = PointInTime::Revision(feed::revision(change).saturating_sub(1));
    unless_status(410, feed::version(api, path, before).await)
}
