//! The buffer between a reflector and its store. On standby it holds the latest event per object, undecoded.
//!
//! Every master runs all informers, but only the leader reads them. Decoding an object costs several times as
//! much as buffering it, and a frequently updated object is decoded only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster_probes::Mutant;
use parking_lot::Mutex;

use super::decode::{Named, Names, parse_version};
use super::object::ObjectKey;
use super::store::Store;

/// Maximum buffered bytes per kind; the excess is decoded immediately. A new leader must drain the buffer before
/// it acts, which takes about 20 ms at this size.
const BUFFERED_BYTES_MAX: usize = 1 << 20;
/// Number of objects decoded between yields while draining.
const DRAIN_BATCH: usize = 32;

pub(super) struct StandbyBuffer {
    store: Arc<Store>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_standby: bool,
    /// The latest state of each changed object, and whether it was deleted. Empty unless on standby.
    buffered: BTreeMap<ObjectKey, (Box<str>, bool)>,
    buffered_bytes: usize,
    /// The resourceVersion that the store will be synced to once the buffer is drained.
    resource_version: u64,
}

impl StandbyBuffer {
    pub(super) fn new(store: Arc<Store>, is_standby: bool) -> StandbyBuffer {
        StandbyBuffer { store, state: Mutex::new(State { is_standby, ..State::default() }) }
    }

    /// Starts buffering events.
    pub(super) fn enter_standby(&self) {
        self.state.lock().is_standby = true;
    }

    /// Drains the buffer into the store and passes later events straight through.
    pub(super) async fn activate(&self) {
        while !self.drain_batch() {
            tokio::task::yield_now().await;
        }
    }

    /// Drains one batch and returns whether the buffer is now empty.
    fn drain_batch(&self) -> bool {
        let mut state = self.state.lock();
        for _ in 0..DRAIN_BATCH {
            self.drain_one(&mut state);
        }
        let is_drained = state.buffered.is_empty();
        if is_drained {
            state.is_standby = false;
            self.store.advance(state.resource_version);
        }
        is_drained
    }

    fn drain_one(&self, state: &mut State) {
        let Some((_, (object, is_deleted))) = state.buffered.pop_first() else { return };
        state.buffered_bytes -= object.len();
        // This fails only if the metadata is undecodable, and it was decoded when the event was buffered.
        self.store.change(&object, is_deleted).ok();
    }

    /// Replaces the store's contents with a list taken at `resource_version`, discarding buffered events.
    pub(super) async fn replace(&self, listed: &[Box<str>], resource_version: u64) {
        {
            let mut state = self.state.lock();
            // Reset the version too, so that a concurrent activation cannot advance the store ahead of the list.
            *state = State { is_standby: state.is_standby, ..State::default() };
        }
        self.store.replace(listed, resource_version).await;
    }

    /// Applies or buffers a watch event and returns the object's resourceVersion.
    pub(super) fn change(&self, object: &str, is_deleted: bool) -> Result<String, serde_json::Error> {
        let mut state = self.state.lock();
        if !state.is_standby {
            drop(state);
            let resource_version = self.store.change(object, is_deleted)?;
            self.store.advance(parse_version(&resource_version));
            return Ok(resource_version);
        }
        let Named { metadata } = serde_json::from_str(object)?;
        let Names { namespace, name, resource_version } = metadata;
        state.resource_version = state.resource_version.max(parse_version(&resource_version));
        state.buffered_bytes += object.len();
        let key = ObjectKey::new(namespace, name);
        let is_deleted =
            is_deleted && !(Mutant::StandbyLosesDeletions.is_active() && state.buffered.contains_key(&key));
        let replaced = state.buffered.insert(key, (object.into(), is_deleted));
        state.buffered_bytes -= replaced.map_or(0, |(replaced, _)| replaced.len());
        while state.buffered_bytes > BUFFERED_BYTES_MAX {
            self.drain_one(&mut state);
        }
        Ok(resource_version)
    }

    /// Records that all events up to `resource_version` have been received.
    pub(super) fn advance(&self, resource_version: u64) {
        let mut state = self.state.lock();
        state.resource_version = state.resource_version.max(resource_version);
        if state.buffered.is_empty() {
            self.store.advance(resource_version);
        }
    }
}
