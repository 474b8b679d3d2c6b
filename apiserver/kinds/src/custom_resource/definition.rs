//! The link from a kind to the CustomResourceDefinition (CRD) that defines it.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use apimachinery::schema::{DecodeIssue, Schema};
use apimachinery::{object, weight};
use serde_json::Value;

use crate::custom_resource::coercion;
use crate::custom_resource::structural::Structural;
use crate::lazy_schema::LazySchema;

/// The weight that defaults may add to an object that is read: a fixed part, and a multiple of its own weight.
const READ_DEFAULTS_WEIGHT: (usize, usize) = (512 * 1024, 8);

/// What all versions of a custom resource share.
#[derive(Debug)]
pub struct Definition {
    /// The name of the CRD.
    pub name: String,
    /// The store revision at which the CRD was created, which tells it from others of the same name.
    pub created_at: u64,
    /// The latest revision of the CRD that was found not to be terminating, so that it need not be decoded for
    /// every create.
    pub active_at: AtomicU64,
    /// The schema of each version, served or not, by `apiVersion`.
    pub(super) schemas: HashMap<String, Arc<LazySchema>>,
}

impl Definition {
    fn schema_of(&self, object: &Value) -> Option<Structural<'_>> {
        self.schemas.get(object::api_version(object)).map(|schema| Structural(schema.get()))
    }

    /// Returns the schema for decoding a request body. It covers only the standard fields, since a mismatch
    /// elsewhere is an error of validation.
    pub fn decoding_schema(&self) -> Schema<'static> {
        crate::schema::schemaless().schema()
    }

    /// Removes the fields that the schema of the object's version does not declare, and returns them.
    pub fn prune(&self, object: &mut Value) -> Vec<DecodeIssue> {
        match (self.schema_of(object), object.as_object_mut()) {
            (Some(schema), Some(fields)) => coercion::prune_resource(schema, fields),
            _ => Vec::new(),
        }
    }

    /// Prunes and defaults an object by the schema of its version.
    pub(crate) fn coerce(&self, object: &mut Value) {
        // Lists decode many objects at a time and are charged by stored size, so defaults that were added to the
        // schema later must not expand an object without limit. A write applies all of them.
        let added_max = READ_DEFAULTS_WEIGHT.0 + READ_DEFAULTS_WEIGHT.1 * weight::of(object);
        if let (Some(schema), Some(fields)) = (self.schema_of(object), object.as_object_mut()) {
            coercion::coerce_resource(schema, fields, added_max.min(weight::MAX));
        }
    }
}
