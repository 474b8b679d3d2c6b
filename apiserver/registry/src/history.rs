//! Point-in-time reads and the change history of an object. This is a Xebec extension with no upstream
//! counterpart.
//!
//! A namespace that is deleted and created again may belong to someone else, so no read within a namespace
//! returns anything from an earlier namespace of the same name.

use std::time::SystemTime;

use apimachinery::ApiError;
use bytes::Bytes;
use jiff::Timestamp;
use kinds::Kind;
use store_api::{
    EventKind, KeyHistory, KeyRange, Range, ReadError, Revision, StoreHandle, TimeError, WrittenAt,
};

use crate::codec::StoredObject;
use crate::options::ReadAt;
use crate::registry::{READ_TIMEOUT, Registry, key_of, namespace_of};
use crate::{keys, store_errors};

/// A point in the store's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AsOf {
    /// A store revision.
    Revision(Revision),
    /// The last revision written at or before this time.
    Time(Timestamp),
}

impl AsOf {
    /// Parses a revision or an RFC 3339 time.
    pub fn parse(text: &str) -> Result<AsOf, ApiError> {
        if let Ok(revision) = text.parse() {
            return Ok(AsOf::Revision(Revision(revision)));
        }
        text.parse().map(AsOf::Time).map_err(|_| {
            let reason = "must be a revision or a time in RFC 3339, such as 2026-01-02T15:04:05Z";
            ApiError::bad_request(format!("asOf: Invalid value: {text:?}: {reason}"))
        })
    }
}

/// How far back the history reaches.
#[derive(Clone, Copy, Debug)]
pub struct HistoryStart {
    /// The oldest readable revision.
    pub revision: Revision,
    /// The earliest known timestamp.
    pub at: WrittenAt,
}

/// Returns the start of this member's history. It examines every revision, without disk access.
pub async fn history_start(store: &StoreHandle) -> Result<HistoryStart, ApiError> {
    match store.revision_at(SystemTime::UNIX_EPOCH).await {
        Err(TimeError::TooOld { oldest, at }) => Ok(HistoryStart { revision: oldest, at }),
        Err(error @ TimeError::Stopped(_)) => Err(ApiError::service_unavailable(error.to_string())),
        // Nothing has been compacted, and this namespace is created with the cluster.
        Ok(revision) => {
            let history = store.key_history(&keys::namespace_key("kube-system").into(), 0);
            let versions = history.map_err(|error| store_errors::read_error(&error))?.versions;
            Ok(HistoryStart { revision, at: versions.first().map_or(WrittenAt::UNKNOWN, |first| first.at) })
        }
    }
}

/// Ends a watch within one namespace before it shows an object of a later namespace of the same name. A watch is
/// authorized only when it starts, and can last longer than its namespace.
pub(crate) struct NamespaceGuard {
    store: StoreHandle,
    key: Bytes,
    since: Revision,
}

impl NamespaceGuard {
    /// Creates the guard of a watch that starts after `since`. A watch across namespaces has none.
    pub(crate) fn new(store: &StoreHandle, namespace: &str, since: Revision) -> Option<NamespaceGuard> {
        // A watch may start at a revision that does not exist yet.
        let since = since.min(store.revision());
        let guard =
            || NamespaceGuard { store: store.clone(), key: keys::namespace_key(namespace).into(), since };
        (!namespace.is_empty()).then(guard)
    }

    /// Fails with 410 if the namespace was deleted between the start of the watch and `revision`.
    pub(crate) fn check(&self, revision: Revision) -> Result<(), ApiError> {
        let failed = |error| store_errors::read_error(&error);
        let current = self.store.range_local(&Range::now(KeyRange::key(self.key.clone()))).map_err(failed)?;
        if current.kvs.first().is_some_and(|kv| kv.create_revision <= self.since) {
            return Ok(());
        }
        let changes = self.store.key_history(&self.key, 0).map_err(failed)?.versions;
        let mut deletions = changes.iter().filter(|change| change.kind == EventKind::Delete);
        match deletions.find(|change| self.since < change.revision && change.revision < revision) {
            Some(deletion) => Err(ApiError::expired_watch(self.since.0, deletion.revision.0)),
            None => Ok(()),
        }
    }
}

impl Registry {
    /// Returns an object as it was at `as_of`. `namespace` is the one in which the request was authorized,
    /// which for a Namespace is its own name.
    pub async fn get_as_of(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        as_of: AsOf,
    ) -> Result<StoredObject, ApiError> {
        self.barrier(ReadAt::Newest).await?;
        let revision = match as_of {
            AsOf::Revision(revision) => revision,
            AsOf::Time(time) => self.revision_at(time).await?,
        };
        let key = Bytes::from(key_of(kind, namespace_of(kind, namespace), name));
        let range = Range { revision: Some(revision), limit: 1, ..Range::now(KeyRange::key(key)) };
        let read = self.store.read(&range, READ_TIMEOUT).await.map_err(|error| match error {
            ReadError::Compacted { requested, compacted } => ApiError::expired(format!(
                "revision {requested} has been compacted: the oldest available revision is {compacted}"
            )),
            error => store_errors::read_error(&error),
        })?;
        let since = self.namespace_created(namespace).await?;
        match read.kvs.first().filter(|kv| kv.mod_revision >= since) {
            Some(kv) => Ok(StoredObject::from_kv(kv)),
            None => Err(ApiError::not_found(&kind.group_resource(), name)),
        }
    }

    /// Returns the latest `limit` uncompacted changes of an object (all of them if `limit` is 0). Fails with
    /// 404 if there are none. `namespace` is as for [`Registry::get_as_of`].
    pub async fn object_history(
        &self,
        kind: &Kind,
        namespace: &str,
        name: &str,
        limit: usize,
    ) -> Result<KeyHistory, ApiError> {
        self.barrier(ReadAt::Newest).await?;
        let key = Bytes::from(key_of(kind, namespace_of(kind, namespace), name));
        // One more change shows whether those beyond the limit belong to this namespace.
        let mut history = self.key_history(&key, if limit == 0 { 0 } else { limit.saturating_add(1) })?;
        let since = self.namespace_created(namespace).await?;
        history.versions.retain(|version| version.revision >= since);
        history.more = limit != 0 && history.versions.len() > limit;
        if history.more {
            history.versions.remove(0);
        }
        if history.versions.is_empty() {
            return Err(ApiError::not_found(&kind.group_resource(), name));
        }
        Ok(history)
    }

    /// Returns the last revision written at or before `time`. Fails with 410 if the history begins later.
    pub(crate) async fn revision_at(&self, time: Timestamp) -> Result<Revision, ApiError> {
        let (oldest, error) = match self.store.revision_at(SystemTime::from(time)).await {
            Ok(revision) if revision > Revision::EMPTY => return Ok(revision),
            Ok(revision) => (revision, None),
            Err(error @ TimeError::TooOld { oldest, .. }) => (oldest, Some(error)),
            Err(error @ TimeError::Stopped(_)) => {
                return Err(ApiError::service_unavailable(error.to_string()));
            }
        };
        // This namespace is created with the cluster and cannot be deleted.
        let system = self.read_local(&keys::namespace_key("kube-system"))?;
        let system = system.and_then(|kv| StoredObject::from_kv(&kv).to_untyped_value().ok());
        let created: Option<Timestamp> =
            system.and_then(|system| system["metadata"]["creationTimestamp"].as_str()?.parse().ok());
        let is_younger = oldest <= Revision::EMPTY || created.is_some_and(|created| time < created);
        Err(ApiError::expired(match error.filter(|_| !is_younger) {
            Some(compacted) => compacted.to_string(),
            None => {
                let created = created.map(|created| format!("it was created at {created}, and "));
                format!(
                    "the cluster is younger than the requested time {time:.0}: {}the oldest available revision is \
                     {oldest}",
                    created.unwrap_or_default()
                )
            }
        }))
    }

    /// Fails with 410 if `revision` predates the deletion of an earlier namespace named `namespace`. A list or
    /// watch from there would show that namespace's objects; the error makes the client list again.
    pub(crate) fn check_same_namespace(&self, namespace: &str, revision: Revision) -> Result<(), ApiError> {
        let key = keys::namespace_key(namespace);
        let Some(current) = self.read_local(&key)?.filter(|kv| kv.create_revision > revision) else {
            return Ok(());
        };
        let changes = self.key_history(&key.into(), 0)?.versions;
        if changes.iter().any(|change| change.kind == EventKind::Delete && change.revision > revision) {
            return Err(ApiError::expired_watch(revision.0, current.create_revision.0));
        }
        Ok(())
    }

    /// Returns the revision that created the latest namespace named `namespace`, even if it has since been
    /// deleted, or 0 if the history has none. Call it after the read that it limits, so that a concurrent
    /// re-creation hides more and not less.
    pub(crate) async fn namespace_created(&self, namespace: &str) -> Result<Revision, ApiError> {
        let key = Bytes::from(keys::namespace_key(namespace));
        let Some(last) = self.key_history(&key, 1)?.versions.pop() else { return Ok(Revision(0)) };
        let revision = (last.kind == EventKind::Delete).then(|| Revision(last.revision.0.saturating_sub(1)));
        let range = Range { revision, limit: 1, ..Range::now(KeyRange::key(key)) };
        match self.store.read(&range, READ_TIMEOUT).await {
            Ok(read) => Ok(read.kvs.first().map_or(last.revision, |kv| kv.create_revision)),
            Err(ReadError::Compacted { .. }) => Ok(last.revision),
            Err(error) => Err(store_errors::read_error(&error)),
        }
    }

    pub(crate) fn key_history(&self, key: &Bytes, limit: usize) -> Result<KeyHistory, ApiError> {
        self.store.key_history(key, limit).map_err(|error| store_errors::read_error(&error))
    }
}
