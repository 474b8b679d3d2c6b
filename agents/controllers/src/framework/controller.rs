//! The interface that every controller implements.

use std::sync::Arc;
use std::time::Duration;

use client::{ObjectKey, Workqueue};
use futures::future::BoxFuture;
use jiff::Timestamp;

use super::action::{Action, ActionResult, Target};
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
    /// Returns the cache for `target` if it was started at run time and so was not declared to the builder.
    fn dynamic_cache(&self, _target: &Target) -> Option<CacheRef> {
        None
    }

    /// Returns a task to run on every master, regardless of the leader lease. It starts after all controllers
    /// have registered their handlers.
    fn background_task(&self) -> Option<BoxFuture<'static, ()>> {
        None
    }

    /// Discards in-memory state at the start of a term.
    fn reset(&self) {}

    /// Receives the leader lease's revision at the start of a term. The controller must not act on a dynamic
    /// cache that has not reached it.
    fn set_lease_revision(&self, _revision: u64) {}

    /// Plans the sync of one key from the caches, the time and this term's in-memory state.
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan;

    /// Handles the result of an action planned for `key`. May return a follow-up action, usually an event.
    fn on_result(&self, _key: &ObjectKey, _action: &Action, _result: ActionResult<'_>) -> Option<Action> {
        None
    }
}

impl<F: Fn(&ObjectKey, Timestamp) -> Plan + Send + Sync + 'static> Controller for F {
    fn plan(&self, key: &ObjectKey, now: Timestamp) -> Plan {
        self(key, now)
    }
}

/// A controller that is connected to its caches and its work queue.
pub struct Runnable {
    pub(super) wiring: Wiring,
    pub(super) controller: Box<dyn Controller>,
}

/// What a controller has declared to its builder.
pub(super) struct Wiring {
    pub(super) name: &'static str,
    pub(super) queue_name: &'static str,
    pub(super) queue: Queue,
    pub(super) caches: Vec<CacheRef>,
    pub(super) initial_keys: Vec<Box<dyn Fn() -> Vec<ObjectKey> + Send + Sync>>,
}
