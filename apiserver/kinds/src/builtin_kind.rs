//! [`BuiltinKind`], the entry that each API group module exports for each of its kinds.

use schemars::JsonSchema;

use crate::kind::builder::KindBuilder;
use crate::schema::ApiType;

/// The Rust type and the configuration of one built-in kind.
pub(crate) struct BuiltinKind {
    pub(crate) api_type: ApiType,
    /// Adds the kind's strategy and settings to a builder that already has its names, verbs and schema.
    ///
    /// Unlike other kinds, built-in kinds start out with unconditional updates allowed and without a
    /// generation.
    pub(crate) configure: fn(KindBuilder) -> KindBuilder,
}

impl BuiltinKind {
    pub(crate) const fn new<T: JsonSchema + k8s_openapi::Resource>(
        configure: fn(KindBuilder) -> KindBuilder,
    ) -> Self {
        Self { api_type: ApiType::of::<T>(), configure }
    }
}
