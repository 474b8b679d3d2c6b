//! Pruning and defaulting of custom resources. The upstream counterparts are the packages `pruning`,
//! `defaulting` and `objectmeta` in `k8s.io/apiextensions-apiserver/pkg/apiserver/schema`.
//!
//! Values of the wrong type are left alone, for validation to reject.

use std::collections::HashMap;

use apimachinery::field_error::LazyPath;
use apimachinery::schema::{DecodeIssue, IssueKind};
use apimachinery::weight;
use serde_json::Value;

use super::structural::{STANDARD_FIELDS, Structural};
use crate::json::Fields;
use crate::schema::object_meta_schema;

/// Maximum number of unknown fields that are reported.
const ISSUES_MAX: usize = 64;

/// Removes and returns the unknown fields of a resource, other than those of its own metadata.
pub(crate) fn prune_resource(schema: Structural<'_>, fields: &mut Fields) -> Vec<DecodeIssue> {
    let mut pruner = Pruner(Vec::new());
    pruner.fields(schema, fields, schema.preserves_unknown_fields(), &LazyPath::Root, true);
    pruner.0
}

/// Removes and returns the unknown fields of any value.
pub(crate) fn prune_value(schema: Structural<'_>, value: &mut Value) -> Vec<DecodeIssue> {
    let mut pruner = Pruner(Vec::new());
    pruner.value(schema, value, false, &LazyPath::Root);
    pruner.0
}

/// Prunes a resource and applies its defaults, until they weigh more than `added_max`.
pub(crate) fn coerce_resource(schema: Structural<'_>, fields: &mut Fields, added_max: usize) {
    prune_resource(schema, fields);
    Defaulter { added: 0, added_max, defaults: HashMap::new() }.fields(schema, fields);
}

struct Pruner(Vec<DecodeIssue>);

impl Pruner {
    fn report(&mut self, path: &LazyPath<'_>) {
        if self.0.len() < ISSUES_MAX {
            self.0.push(DecodeIssue { path: path.path().to_string(), kind: IssueKind::UnknownField });
        }
    }

    /// `inherited` is set for the items of a list that preserves unknown fields.
    fn value(&mut self, schema: Structural<'_>, value: &mut Value, inherited: bool, path: &LazyPath<'_>) {
        let preserves = || inherited || schema.preserves_unknown_fields();
        match value {
            Value::Object(fields) => self.fields(schema, fields, preserves(), path, false),
            Value::Array(items) => {
                let Some(item_schema) = schema.items() else { return };
                for (index, item) in items.iter_mut().enumerate() {
                    self.value(item_schema, item, preserves(), &LazyPath::Item(path, index));
                }
            }
            _ => {}
        }
    }

    fn fields(
        &mut self,
        schema: Structural<'_>,
        fields: &mut Fields,
        preserves: bool,
        path: &LazyPath<'_>,
        is_root: bool,
    ) {
        let is_resource = is_root || schema.is_embedded_resource();
        fields.retain(|name, value| {
            let path = LazyPath::Field(path, name);
            if is_resource && STANDARD_FIELDS.contains(&name.as_str()) {
                if !is_root && name == "metadata" {
                    self.embedded_metadata(value, &path);
                }
                return true;
            }
            match schema.field(name) {
                Some(field) if value.is_null() => field.is_nullable() || field.default_value().is_some(),
                Some(field) => {
                    self.value(field, value, false, &path);
                    true
                }
                None if preserves || schema.0["additionalProperties"].is_boolean() => true,
                None => {
                    self.report(&path);
                    false
                }
            }
        });
    }

    fn embedded_metadata(&mut self, metadata: &mut Value, path: &LazyPath<'_>) {
        for issue in object_meta_schema().unknown_fields(metadata) {
            self.report(&LazyPath::Field(path, &issue.path));
        }
        object_meta_schema().prune(metadata);
    }
}

struct Defaulter<'s> {
    /// The weight of the defaults copied so far.
    added: usize,
    added_max: usize,
    /// The properties that have a default, by the address of their object's schema. Searching all properties for
    /// each item of a list would take quadratic time.
    defaults: HashMap<*const Value, Vec<(&'s str, &'s Value)>>,
}

impl<'s> Defaulter<'s> {
    fn value(&mut self, schema: Structural<'s>, value: &mut Value) {
        if self.added > self.added_max {
            return;
        }
        if let Some(default) = schema.default_value().filter(|_| value.is_null() && !schema.is_nullable()) {
            self.added += weight::of(default);
            *value = default.clone();
        }
        match (value, schema.items()) {
            (Value::Object(fields), _) => self.fields(schema, fields),
            (Value::Array(items), Some(schema)) => items.iter_mut().for_each(|item| self.value(schema, item)),
            _ => {}
        }
    }

    fn fields(&mut self, schema: Structural<'s>, fields: &mut Fields) {
        let defaults = self.defaults.entry(std::ptr::from_ref(schema.0)).or_insert_with(|| {
            schema
                .properties()
                .filter_map(|(name, property)| Some((name, property.default_value()?)))
                .collect()
        });
        for &(name, default) in defaults.iter() {
            if self.added <= self.added_max && !fields.contains_key(name) {
                self.added += weight::of_name(name) + weight::of(default);
                fields.insert(name.to_owned(), default.clone());
            }
        }
        for (name, value) in fields {
            if let Some(field) = schema.field(name) {
                self.value(field, value);
            }
        }
    }
}
