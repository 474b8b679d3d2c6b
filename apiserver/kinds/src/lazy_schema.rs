//! An OpenAPI schema that is decoded on demand. A decoded schema is several times as large as its JSON, and most
//! CustomResourceDefinitions of a cluster have no objects. There is no upstream counterpart.

use std::fmt;
use std::sync::OnceLock;

use serde_json::Value;

/// A schema and the means to decode it.
pub(crate) struct LazySchema {
    decode: Box<dyn Fn() -> Value + Send + Sync>,
    retained: OnceLock<Value>,
}

impl LazySchema {
    pub(crate) fn new(decode: impl Fn() -> Value + Send + Sync + 'static) -> LazySchema {
        LazySchema { decode: Box::new(decode), retained: OnceLock::new() }
    }

    /// Returns the schema, which is retained from now on.
    pub(crate) fn get(&self) -> &Value {
        self.retained.get_or_init(&self.decode)
    }

    /// Returns a copy of the schema and retains nothing.
    pub(crate) fn to_value(&self) -> Value {
        self.retained.get().cloned().unwrap_or_else(&self.decode)
    }
}

impl fmt::Debug for LazySchema {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("LazySchema").finish_non_exhaustive()
    }
}
