//! What comes to a cache. As long as nobody needs the cache it stays text, of each object the last that was said.
//!
//! Every master keeps all caches, and only the one that holds the leader lease looks into them. Reading an object costs
//! several times what noting it does, and one that changes often is read once.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde_json::value::RawValue;

use super::decode::{Named, Names};
use super::follow::{Cache, version};
use super::object::ObjectKey;

/// So much text of one kind may wait; for what comes beyond, some is read. Whoever takes the leader lease reads the rest
/// before it acts: 20 ms of work.
const UNREAD_BYTES_MAX: usize = 1 << 20;
/// So many objects are read before others get their turn.
const READ_AT_ONCE: usize = 32;

/// A cache, and what it was not told yet.
pub(super) struct Feed {
    cache: Arc<dyn Cache>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Nobody needs the cache.
    rests: bool,
    /// What was last said of objects, and whether they are gone. Only a cache that rests has any.
    unread: BTreeMap<ObjectKey, (Box<RawValue>, bool)>,
    unread_bytes: usize,
    /// How far the cache is when all that is read.
    reached: u64,
}

impl Feed {
    pub(super) fn new(cache: Arc<dyn Cache>, rests: bool) -> Feed {
        Feed { cache, state: Mutex::new(State { rests, ..State::default() }) }
    }

    /// Nobody needs the cache any more.
    pub(super) fn rest(&self) {
        self.lock().rests = true;
    }

    /// The cache is needed: it reads what it was not told, and from then on everything as it comes.
    pub(super) async fn wake(&self) {
        while !self.catch_up() {
            tokio::task::yield_now().await;
        }
    }

    /// A part of that. Answers whether it was the last.
    fn catch_up(&self) -> bool {
        let mut state = self.lock();
        for _ in 0..READ_AT_ONCE {
            self.read_one(&mut state);
        }
        let is_all = state.unread.is_empty();
        if is_all {
            state.rests = false;
            self.cache.advance(state.reached);
        }
        is_all
    }

    fn read_one(&self, state: &mut State) {
        let Some((_, (object, is_gone))) = state.unread.pop_first() else { return };
        state.unread_bytes -= object.get().len();
        // One whose name can be read is no error.
        self.cache.change(&object, is_gone).ok();
    }

    /// Puts exactly these objects into the cache, which is complete then up to `resource_version`.
    pub(super) fn replace(&self, listed: &[&RawValue], resource_version: u64) {
        let mut state = self.lock();
        // Whoever wakes the cache meanwhile learns from the list alone how far it is.
        *state = State { rests: state.rests, ..State::default() };
        drop(state);
        self.cache.replace(listed, resource_version);
    }

    /// Takes a change of an object; answers its resourceVersion.
    pub(super) fn change(&self, object: &RawValue, is_gone: bool) -> Result<String, serde_json::Error> {
        let mut state = self.lock();
        if !state.rests {
            drop(state);
            let resource_version = self.cache.change(object, is_gone)?;
            self.cache.advance(version(&resource_version));
            return Ok(resource_version);
        }
        let Named { metadata } = serde_json::from_str(object.get())?;
        let Names { namespace, name, resource_version } = metadata;
        state.reached = state.reached.max(version(&resource_version));
        state.unread_bytes += object.get().len();
        let before = state.unread.insert(ObjectKey::new(namespace, name), (object.to_owned(), is_gone));
        state.unread_bytes -= before.map_or(0, |(before, _)| before.get().len());
        while state.unread_bytes > UNREAD_BYTES_MAX {
            self.read_one(&mut state);
        }
        Ok(resource_version)
    }

    /// Notes that all was said up to `resource_version`.
    pub(super) fn advance(&self, resource_version: u64) {
        let mut state = self.lock();
        state.reached = state.reached.max(resource_version);
        if state.unread.is_empty() {
            self.cache.advance(resource_version);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // What panics over an object does so in the cache, which bears it.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
