//! The endpoints that mark a revision and return to it. There is no upstream counterpart.
//!
//! A rollback writes the difference to the marked state as new revisions, below admission and finalizers. The API
//! server's caches follow those like any others, and the controllers start over as they do under a new leader.

use std::collections::VecDeque;
use std::sync::Arc;

use apimachinery::{ApiError, object};
use apiserver::{Extension, ExtensionHandler};
use async_trait::async_trait;
use parking_lot::Mutex;
use registry::{codec, store_errors};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use store_api::{Author, KeyRange, KeyValue, Op, Range, Revision, StoreLeaseId, Txn};
use store_mvcc::View;
use tokio::sync::watch;

use crate::memory_store::MemoryStore;

/// A POST marks the current revision, and returns it as [`Reached`].
pub const MARK_PATH: &str = "/xebec/v1/envtest/mark";
/// A POST of a [`Rollback`] returns [`Reached`].
pub const ROLLBACK_PATH: &str = "/xebec/v1/envtest/rollback";
/// A mark keeps the objects and the history of its time in memory. Beyond this number, the least recently used is
/// dropped, so that a suite may make one for every test.
const MARKS_MAX: usize = 256;

/// A request to return to a mark.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub struct Rollback {
    /// The marked revision, or `None` for the one that was marked or returned to last.
    pub revision: Option<u64>,
    /// Whether watches get the difference as events. Otherwise they end with 410 Gone.
    pub keep_watches: bool,
}

/// The response of both endpoints.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reached {
    /// The store's revision after the request.
    pub revision: u64,
}

struct Marks {
    store: Arc<MemoryStore>,
    /// The most recently used comes first.
    views: Mutex<VecDeque<View>>,
    watch_floor: watch::Sender<Revision>,
}

/// Returns the endpoints. They set `watch_floor` to the revision before which watches must list again.
pub(crate) fn extensions(store: Arc<MemoryStore>, watch_floor: watch::Sender<Revision>) -> Vec<Extension> {
    let marks = Arc::new(Marks { store, views: Mutex::default(), watch_floor });
    vec![
        Extension { path: MARK_PATH, handler: Arc::new(MarkHandler(marks.clone())) },
        Extension { path: ROLLBACK_PATH, handler: Arc::new(RollbackHandler(marks)) },
    ]
}

impl Marks {
    fn remember(&self, view: View) {
        let mut views = self.views.lock();
        views.retain(|other| other.revision() != view.revision());
        views.push_front(view);
        views.truncate(MARKS_MAX);
    }

    fn find(&self, revision: Option<u64>) -> Result<View, ApiError> {
        let views = self.views.lock();
        let found = views.iter().find(|view| revision.is_none_or(|revision| view.revision().0 == revision));
        found.cloned().ok_or_else(|| match revision {
            None => ApiError::bad_request("nothing is marked; run `xebec envtest mark` first"),
            Some(revision) => ApiError::bad_request(format!(
                "revision {revision} is not marked; use one of the last {MARKS_MAX} from `xebec envtest mark`"
            )),
        })
    }
}

struct MarkHandler(Arc<Marks>);

#[async_trait]
impl ExtensionHandler for MarkHandler {
    async fn handle(&self, _: &[u8]) -> Result<Value, ApiError> {
        let view = self.0.store.view();
        let revision = view.revision().0;
        self.0.remember(view);
        Ok(json!(Reached { revision }))
    }
}

struct RollbackHandler(Arc<Marks>);

#[async_trait]
impl ExtensionHandler for RollbackHandler {
    async fn handle(&self, body: &[u8]) -> Result<Value, ApiError> {
        let request = if body.is_empty() { Ok(Rollback::default()) } else { serde_json::from_slice(body) };
        let request = request.map_err(|error| ApiError::bad_request(format!("invalid rollback: {error}")))?;
        let marked = self.0.find(request.revision)?;
        let author = Author { user: "system:envtest".into(), verb: "rollback".into(), ..Author::default() };
        let expire_watches = |revision| {
            if !request.keep_watches {
                self.0.watch_floor.send_replace(revision);
            }
        };
        let reached = self.0.store.start_term(author, |current| plan(current, &marked), expire_watches);
        let Revision(revision) = reached.map_err(|error| store_errors::write_error(&error))?;
        self.0.remember(marked);
        Ok(json!(Reached { revision }))
    }
}

/// Returns the deletions and then the writes that turn `current` into `marked`. An object that has taken the name of a
/// marked one is in both, because no watch expects a UID to change.
fn plan(current: &View, marked: &View) -> [Txn; 2] {
    let mut deletions = Txn::default();
    for kv in contents(current) {
        if !marked.get(&kv.key).is_some_and(|old| old.value == kv.value || uid(&old) == uid(&kv)) {
            deletions.success.push(Op::Delete { range: KeyRange::key(kv.key.clone()) });
        }
    }
    let mut writes = Txn::default();
    for kv in contents(marked) {
        let has_expired = kv.lease != StoreLeaseId(0) && current.lease(kv.lease).is_none();
        if !has_expired && current.get(&kv.key).is_none_or(|new| new.value != kv.value) {
            writes.success.push(Op::Put { key: kv.key.clone(), value: kv.value.clone(), lease: kv.lease });
        }
    }
    [deletions, writes]
}

fn contents(view: &View) -> Vec<Arc<KeyValue>> {
    view.range(&Range::now(KeyRange::all())).expect("invariant: live values are in memory").kvs
}

/// Returns `None` for a value that is not an object, such as the allocation of a ClusterIP.
fn uid(kv: &KeyValue) -> Option<String> {
    Some(object::uid(&codec::decode(&kv.value).ok()?).to_owned())
}
