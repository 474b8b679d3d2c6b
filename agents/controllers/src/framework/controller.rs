//! The interface that every controller implements.

use std::sync::Arc;
use std::time::Duration;

use client::{ObjectKey, Workqueue};
use futures::future::BoxFuture;
use jiff::Timestamp;

use super::action::{Action, ActionError, Response, Target};
use super::expectations::CacheRef;

/// The work queue of a controller.
pub type Queue = Arc<Workqueue<ObjectKey>>;

/// The result of planning one sync.
#[derive(Debug, Default, PartialEq)]
pub struct Plan {
    /// The actions to execute, in order.
    pub actions: Vec<Action>,
    /// The delay after which the key is synced again even if nothing changes.
    pub requeue_after: Option<Duration>,
}

impl From<Vec<Action>> for Plan {
    fn from(actions: Vec<Action>) -> Plan {
        Plan { actions, requeue_after: None }
    }
}

/// A level-triggered reconciler for the keys of one work queue.
pub trait Controller: Send + Sync + 'static {
    /// Returns the name used in events and logs, such as `deployment-controller`. Names match upstream.
    fn name(&self) -> &'static str;

    /// Returns the unique `name` label of the work queue's metrics. Names match upstream.
    fn queue_name(&self) -> &'static str {
        self.name().trim_end_matches("-controller")
    }

    /// Returns the caches that plans read. The controller starts only once they have reached the leader lease's
    /// revision, and a key is not synced again until they reflect its previous writes. The first cache that
    /// holds a key provides the object that [`client::quarantine`] names.
    fn caches(&self) -> Vec<CacheRef>;

    /// Returns the cache for `target` if it was started at run time and so is not in [`Controller::caches`].
    fn dynamic_cache(&self, _target: &Target) -> Option<CacheRef> {
        None
    }

    /// Registers event handlers that enqueue keys. Called once on every master; the queue discards keys unless
    /// the master holds the leader lease.
    fn watch(&self, queue: &Queue);

    /// Returns a task to run on every master, regardless of the leader lease. It starts after all controllers
    /// have registered their handlers.
    fn background_task(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Returns every key that may need work. They are enqueued at the start of a term, because earlier events
    /// and the previous holder's timers are lost.
    fn keys(&self) -> Vec<ObjectKey>;

    /// Discards in-memory state at the start of a term.
    fn reset(&self) {}

    /// Receives the leader lease's revision at the start of a term. The controller must not act on a dynamic
    /// cache that has not reached it.
    fn set_lease_revision(&self, _revision: u64) {}

    /// Plans the sync of one key from the caches, the time and this term's in-memory state.
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan;

    /// Handles the result of an action planned for `key`. May return a follow-up action, usually an event.
    fn on_result(
        &self,
        _key: &ObjectKey,
        _action: &Action,
        _result: Result<&Response, &ActionError>,
    ) -> Option<Action> {
        None
    }
}
