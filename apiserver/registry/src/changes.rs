//! The changes to all objects after a point in time, in revision order. This is a Xebec extension with no
//! upstream counterpart.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use apimachinery::{ApiError, GroupResource};
use kinds::{Catalog, Kind};
use store_api::{
    Author, Event, EventKind, KeyRange, KeyVersion, Revision, WatchItem, WatchRequest, WrittenAt,
};

use crate::codec::StoredObject;
use crate::history::AsOf;
use crate::options::ReadAt;
use crate::registry::Registry;
use crate::{keys, store_errors};

/// A page ends with the revision at which it has this many changes,
const CHANGES_MAX: usize = 500;
/// or this many bytes of objects,
const BYTES_MAX: usize = 2 << 20;
/// or has examined this many revisions.
const SCANNED_MAX: usize = 5000;
/// The author of a change is unknown if its object has changed more often than this since.
const VERSIONS_MAX: usize = 10_000;

/// One change to an object.
pub struct ObjectChange {
    /// The object's resource.
    pub resource: GroupResource,
    /// The storage version of its kind, or `None` if its CustomResourceDefinition has been deleted.
    pub kind: Option<Arc<Kind>>,
    /// Whether the object was in an earlier namespace of this name, of which the current one's users must see nothing.
    pub is_in_earlier_namespace: bool,
    /// The namespace, or empty for a cluster-scoped object.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// The revision, time and author.
    pub version: KeyVersion,
    /// Whether the change created the object.
    pub is_create: bool,
    /// The object before the change, if it existed.
    pub before: Option<StoredObject>,
    /// The object after the change, unless it was deleted.
    pub after: Option<StoredObject>,
}

impl ObjectChange {
    /// Returns the encoded size of both versions.
    pub fn bytes(&self) -> usize {
        self.before.iter().chain(&self.after).map(|object| object.body().len()).sum()
    }
}

/// The start of a sequence of pages.
pub struct ChangesStart {
    /// The revision after which changes are available.
    pub since: Revision,
    /// Why that is later than the requested point, if it is.
    pub truncated: Option<String>,
}

/// Consecutive changes.
pub struct ChangePage {
    /// The changes, oldest first.
    pub changes: Vec<ObjectChange>,
    /// The last revision that the page covers.
    pub revision: Revision,
    /// Whether the store has later revisions.
    pub more: bool,
}

impl Registry {
    /// Resolves `since` to a revision that is still available. `None` means now.
    pub async fn changes_start(&self, since: Option<AsOf>) -> Result<ChangesStart, ApiError> {
        self.barrier(ReadAt::Newest).await?;
        let oldest = self.key_history(&keys::ROOT.into(), 1)?.oldest;
        let truncated = |reason| ChangesStart { since: oldest, truncated: Some(reason) };
        let since = match since {
            None => self.store.revision(),
            Some(AsOf::Revision(revision)) if revision < oldest && oldest > Revision::EMPTY => {
                let reason = format!("has been compacted: the oldest available revision is {oldest}");
                return Ok(truncated(format!("revision {revision} {reason}")));
            }
            Some(AsOf::Revision(revision)) => revision.max(oldest),
            Some(AsOf::Time(time)) => match self.revision_at(time).await {
                Err(error) if error.code == 410 => return Ok(truncated(error.to_string())),
                result => result?,
            },
        };
        Ok(ChangesStart { since, truncated: None })
    }

    /// Returns the next changes after `since` that `select` accepts. It is called before their authors are known.
    pub async fn changes(
        &self,
        catalog: &Catalog,
        since: Revision,
        select: impl Fn(&ObjectChange) -> bool,
    ) -> Result<ChangePage, ApiError> {
        let end = self.store.revision();
        let mut page = ChangePage { changes: Vec::new(), revision: since, more: false };
        if since >= end {
            return Ok(page);
        }
        // Every revision has an event in this range, so the scan does not wait for a progress notification.
        let request = WatchRequest { range: KeyRange::all(), start: Some(since.next()) };
        let mut watch = self.store.watch(request).map_err(|error| store_errors::watch_error(&error))?;
        let (mut scanned, mut bytes, mut found) = (0, 0, Vec::new());
        while page.revision < end && scanned < SCANNED_MAX && bytes < BYTES_MAX && found.len() < CHANGES_MAX {
            scanned += 1;
            tokio::task::coop::consume_budget().await;
            match watch.next().await.map_err(|error| store_errors::watch_error(&error))? {
                WatchItem::Progress(revision) => page.revision = revision,
                WatchItem::Events { revision, events } => {
                    page.revision = revision;
                    for event in events.iter() {
                        let change = object_change(catalog, event);
                        if let Some(change) = change.filter(&select) {
                            bytes += change.bytes();
                            found.push((event.kv.key.clone(), change));
                        }
                    }
                }
            }
        }
        page.more = page.revision < end;

        let (mut created, mut versions) = (HashMap::new(), HashMap::new());
        for (key, mut change) in found {
            if !created.contains_key(&change.namespace) {
                created.insert(change.namespace.clone(), self.namespace_created(&change.namespace).await?);
            }
            let revision = change.version.revision;
            change.is_in_earlier_namespace = revision < created[&change.namespace];
            let known: &mut Vec<KeyVersion> = match versions.entry(key) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => {
                    tokio::task::yield_now().await;
                    let mut history = self.key_history(entry.key(), VERSIONS_MAX)?.versions;
                    history.retain(|version| (revision..=page.revision).contains(&version.revision));
                    history.shrink_to_fit();
                    entry.insert(history)
                }
            };
            if let Ok(at) = known.binary_search_by_key(&revision, |version| version.revision) {
                change.version = known[at].clone();
            }
            page.changes.push(change);
        }
        Ok(page)
    }
}

/// Converts an event, without its time and author. Returns `None` unless the key is that of an object.
fn object_change(catalog: &Catalog, event: &Event) -> Option<ObjectChange> {
    let resource = keys::resource_of(&event.kv.key)?;
    let kind = catalog.stored_kind(&resource.group, &resource.resource);
    // The group of a custom resource has a dot, and the prefixes of the registry's own records do not.
    if kind.is_none() && !resource.group.contains('.') {
        return None;
    }
    let (namespace, name) = keys::parse_object_key(&resource, &event.kv.key)?;
    Some(ObjectChange {
        resource,
        kind: kind.cloned(),
        is_in_earlier_namespace: false,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        version: KeyVersion {
            revision: event.kv.mod_revision,
            kind: event.kind,
            value_bytes: event.kv.value.len() as u64,
            at: WrittenAt::UNKNOWN,
            author: Author::default(),
        },
        is_create: event.is_create(),
        before: event.prev.as_deref().map(StoredObject::from_kv),
        after: (event.kind == EventKind::Put).then(|| StoredObject::from_kv(&event.kv)),
    })
}
