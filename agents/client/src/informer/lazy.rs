//! A handle to a cached object that does not keep it decoded.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::object::Kind;
use super::store::{Encoded, downcast};

/// One version of an object, which shares its JSON with the cache. Dereferencing it decodes the whole object and keeps
/// that copy, which the readers of the cache then share.
#[derive(Debug)]
pub struct Lazy<K> {
    encoded: Option<Arc<Encoded>>,
    decoded: OnceLock<Arc<K>>,
}

impl<K: Kind> Lazy<K> {
    pub(super) fn encoded(encoded: Arc<Encoded>) -> Lazy<K> {
        Lazy { encoded: Some(encoded), decoded: OnceLock::new() }
    }

    /// Returns the object without keeping it decoded.
    pub fn load(&self) -> Arc<K> {
        self.decoded.get().cloned().unwrap_or_else(|| downcast(self.json().load()))
    }

    fn json(&self) -> &Encoded {
        self.encoded.as_ref().expect("invariant: one of the two forms exists")
    }
}

impl<K> From<Arc<K>> for Lazy<K> {
    fn from(object: Arc<K>) -> Lazy<K> {
        Lazy { encoded: None, decoded: object.into() }
    }
}

impl<K: Kind> Deref for Lazy<K> {
    type Target = Arc<K>;

    fn deref(&self) -> &Arc<K> {
        self.decoded.get_or_init(|| downcast(self.json().share()))
    }
}
