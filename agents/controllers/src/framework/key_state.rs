//! Per-key in-memory state of a controller.

use std::collections::BTreeMap;

use client::ObjectKey;
use parking_lot::Mutex;

/// State that a controller keeps for each key during one term. Controllers remove an entry when its object is
/// deleted, so the size is bounded by the number of objects.
#[derive(Debug)]
pub struct KeyState<T>(Mutex<BTreeMap<ObjectKey, T>>);

impl<T> Default for KeyState<T> {
    fn default() -> Self {
        KeyState(Mutex::default())
    }
}

impl<T: Clone> KeyState<T> {
    /// Returns a copy of the state for `key`.
    pub fn get(&self, key: &ObjectKey) -> Option<T> {
        self.0.lock().get(key).cloned()
    }

    /// Stores the state for `key`, or removes it if `state` is `None`.
    pub fn set(&self, key: &ObjectKey, state: Option<T>) {
        match state {
            Some(state) => self.0.lock().insert(key.clone(), state),
            None => self.0.lock().remove(key),
        };
    }

    /// Removes the state for `key`.
    pub fn forget(&self, key: &ObjectKey) {
        self.0.lock().remove(key);
    }

    /// Removes all state.
    pub fn clear(&self) {
        self.0.lock().clear();
    }
}
