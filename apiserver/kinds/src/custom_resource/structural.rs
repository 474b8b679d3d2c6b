//! A view of one node of a structural schema. The upstream counterpart is `schema.Structural`.

use std::collections::HashMap;

use serde_json::Value;

use crate::json::{entries, list, text};

/// The fields that every resource has, whether or not its schema declares them.
pub(crate) const STANDARD_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// A node of an OpenAPI v3 schema.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Structural<'a>(pub(crate) &'a Value);

impl<'a> Structural<'a> {
    pub(crate) fn type_name(self) -> &'a str {
        text(self.0, &["type"])
    }

    pub(crate) fn is_nullable(self) -> bool {
        self.0["nullable"] == true
    }

    pub(crate) fn is_embedded_resource(self) -> bool {
        self.0["x-kubernetes-embedded-resource"] == true
    }

    pub(crate) fn is_int_or_string(self) -> bool {
        self.0["x-kubernetes-int-or-string"] == true
    }

    pub(crate) fn preserves_unknown_fields(self) -> bool {
        self.0["x-kubernetes-preserve-unknown-fields"] == true
    }

    pub(crate) fn list_type(self) -> &'a str {
        text(self.0, &["x-kubernetes-list-type"])
    }

    pub(crate) fn list_map_keys(self) -> impl Iterator<Item = &'a str> {
        list(self.0, &["x-kubernetes-list-map-keys"]).iter().filter_map(Value::as_str)
    }

    pub(crate) fn default_value(self) -> Option<&'a Value> {
        self.0.get("default").filter(|default| !default.is_null())
    }

    pub(crate) fn properties(self) -> impl Iterator<Item = (&'a str, Structural<'a>)> {
        entries(self.0, &["properties"]).map(|(name, schema)| (name, Structural(schema)))
    }

    pub(crate) fn property(self, name: &str) -> Option<Self> {
        self.0["properties"].get(name).map(Structural)
    }

    /// Returns the schema of map values.
    pub(crate) fn additional(self) -> Option<Self> {
        self.0.get("additionalProperties").filter(|schema| schema.is_object()).map(Structural)
    }

    /// Returns the schema of a property or map value.
    pub(crate) fn field(self, name: &str) -> Option<Self> {
        self.property(name).or_else(|| self.additional())
    }

    pub(crate) fn items(self) -> Option<Self> {
        self.0.get("items").filter(|schema| schema.is_object()).map(Structural)
    }

    /// Returns the key fields of an item of a map list.
    pub(crate) fn item_key(self, item: &Value) -> Value {
        let fields = self.list_map_keys().filter_map(|key| Some((key.to_owned(), item.get(key)?.clone())));
        Value::Object(fields.collect())
    }

    /// Pairs each item of a list with its previous value. Only the items of a map list can be correlated.
    pub(crate) fn correlate<'v>(
        self,
        items: &'v [Value],
        old: Option<&'v Value>,
    ) -> impl Iterator<Item = (&'v Value, Option<&'v Value>)> {
        let old = old.filter(|_| self.list_type() == "map").and_then(Value::as_array);
        let by_key: Option<HashMap<Value, &Value>> =
            old.map(|old| old.iter().map(|item| (self.item_key(item), item)).collect());
        items
            .iter()
            .map(move |item| (item, by_key.as_ref().and_then(|old| old.get(&self.item_key(item)).copied())))
    }
}
