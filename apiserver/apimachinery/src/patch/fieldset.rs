//! Sets of field paths, as stored in `managedFields`. The upstream counterpart is
//! `sigs.k8s.io/structured-merge-diff/fieldpath`.
//!
//! Path elements use the `FieldsV1` notation: `f:name` is a field, `k:{"name":"a"}` a list item identified by
//! its keys, `v:"a"` a set item, and `i:0` a list item identified by its index. Embedded JSON is canonical,
//! so equal elements are equal strings.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use serde_json::{Map, Value};

use crate::schema::{Schema, SchemaNode};
use crate::status::quote;

/// Total length after which no further path is listed. Every path repeats the names of its ancestors.
const PATHS_BYTES_MAX: usize = 64 * 1024;

/// A set of field paths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    nodes: BTreeMap<Box<str>, Node>,
}

/// A node of the path trie: whether the path itself is in the set, and which of its descendants are.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) member: bool,
    pub(super) children: FieldSet,
}

/// Returns the path element for a field.
pub(super) fn field_element(name: &str) -> String {
    format!("f:{name}")
}

impl Node {
    pub(super) fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }
}

impl FieldSet {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Parses `FieldsV1`. Returns `None` if it is malformed.
    pub fn from_fields_v1(fields: &Value) -> Option<Self> {
        let mut set = Self::new();
        for (element, children) in fields.as_object()? {
            if element == "." {
                continue;
            }
            if !matches!(element.as_bytes(), [b'f' | b'k' | b'v' | b'i', b':', ..]) {
                return None;
            }
            let fields = children.as_object()?;
            let member = fields.is_empty() || fields.contains_key(".");
            set.put(&canonical_element(element), Node { member, children: Self::from_fields_v1(children)? });
        }
        Some(set)
    }

    /// Serializes the set as `FieldsV1`.
    pub fn to_fields_v1(&self) -> Value {
        let mut fields = Map::new();
        for (element, node) in &self.nodes {
            let mut children = node.children.to_fields_v1();
            if node.member && !node.children.is_empty() {
                children["."] = Value::Object(Map::new());
            }
            fields.insert(element.to_string(), children);
        }
        Value::Object(fields)
    }

    /// Returns whether the set contains a path.
    pub fn has(&self, path: &[&str]) -> bool {
        match path {
            [] => false,
            [element] => self.nodes.get(*element).is_some_and(|node| node.member),
            [element, rest @ ..] => self.nodes.get(*element).is_some_and(|node| node.children.has(rest)),
        }
    }

    pub(super) fn put(&mut self, element: &str, node: Node) {
        if !node.is_empty() {
            self.nodes.insert(element.into(), node);
        }
    }

    pub(super) fn node(&self, element: &str) -> Option<&Node> {
        self.nodes.get(element)
    }

    /// Returns the paths that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut result = self.clone();
        result.add(other);
        result
    }

    /// Adds the paths of another set.
    pub fn add(&mut self, other: &Self) {
        for (element, node) in &other.nodes {
            match self.nodes.entry(element.clone()) {
                Entry::Vacant(slot) => {
                    slot.insert(node.clone());
                }
                Entry::Occupied(mut slot) => {
                    let own = slot.get_mut();
                    own.member |= node.member;
                    own.children.add(&node.children);
                }
            }
        }
    }

    /// Returns the paths that are in this set but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        self.combine(other, |own, theirs| own && !theirs, true)
    }

    /// Removes the paths of `other` in place, in time proportional to the size of the smaller set.
    pub(super) fn subtract(&mut self, other: &Self) {
        if self.nodes.len() < other.nodes.len() {
            return self.nodes.retain(|element, own| {
                if let Some(theirs) = other.nodes.get(element) {
                    own.member &= !theirs.member;
                    own.children.subtract(&theirs.children);
                }
                !own.is_empty()
            });
        }
        for (element, theirs) in &other.nodes {
            let Some(own) = self.nodes.get_mut(element) else { continue };
            own.member &= !theirs.member;
            own.children.subtract(&theirs.children);
            if own.is_empty() {
                self.nodes.remove(element);
            }
        }
    }

    /// Returns the paths that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.combine(other, |own, theirs| own && theirs, false)
    }

    fn combine(&self, other: &Self, keep: fn(bool, bool) -> bool, keep_unmatched: bool) -> Self {
        let mut result = Self::new();
        for (element, node) in &self.nodes {
            match other.nodes.get(element) {
                Some(theirs) => {
                    let member = keep(node.member, theirs.member);
                    let children = node.children.combine(&theirs.children, keep, keep_unmatched);
                    result.put(element, Node { member, children });
                }
                None if keep_unmatched => result.put(element, node.clone()),
                None => {}
            }
        }
        result
    }

    /// Removes one path and, if `whole` is set, its descendants.
    pub(super) fn remove(&mut self, path: &[&str], whole: bool) {
        let Some((name, rest)) = path.split_first() else { return };
        let element = field_element(name);
        let Some(node) = self.nodes.get_mut(element.as_str()) else { return };
        if !rest.is_empty() {
            node.children.remove(rest, whole);
        } else {
            node.member = false;
            if whole {
                node.children = Self::new();
            }
        }
        if node.is_empty() {
            self.nodes.remove(element.as_str());
        }
    }

    /// Returns the set extended with every named field that is an ancestor of a member, so that removing the
    /// last field of an object removes the object. Map keys and list items are not added.
    #[must_use]
    pub(super) fn with_named_fields(&self, schema: Option<Schema<'_>>) -> Self {
        let mut result = Self::new();
        for (element, node) in &self.nodes {
            let mut member = node.member;
            let children = match element.strip_prefix("f:") {
                Some(name) => {
                    member |= schema.is_some_and(|schema| is_named_field(schema, name));
                    schema.and_then(|schema| schema.field(name))
                }
                None => schema.and_then(Schema::item),
            };
            result.put(element, Node { member, children: node.children.with_named_fields(children) });
        }
        result
    }

    /// Returns the paths in upstream's notation, such as `.spec.containers[name="a"].image`, up to a total
    /// length that suits an error message.
    pub fn paths(&self) -> Vec<String> {
        let (mut paths, mut bytes_left) = (Vec::new(), PATHS_BYTES_MAX);
        self.collect_paths(&mut String::new(), &mut paths, &mut bytes_left);
        paths
    }

    fn collect_paths(&self, path: &mut String, paths: &mut Vec<String>, bytes_left: &mut usize) {
        let prefix = path.len();
        for (element, node) in &self.nodes {
            if *bytes_left == 0 {
                return;
            }
            path.push_str(&element_text(element));
            if node.member {
                *bytes_left = bytes_left.saturating_sub(path.len());
                paths.push(path.clone());
            }
            node.children.collect_paths(path, paths, bytes_left);
            path.truncate(prefix);
        }
    }
}

/// Returns whether the schema is an object that declares the field.
pub(super) fn is_named_field(schema: Schema<'_>, name: &str) -> bool {
    matches!(schema.node(), SchemaNode::Object(object) if object.field(name).is_some())
}

fn canonical_element(element: &str) -> String {
    let (prefix, text) = element.split_at(2);
    match prefix {
        "k:" | "v:" => match serde_json::from_str::<Value>(text) {
            Ok(value) => format!("{prefix}{value}"),
            Err(_) => element.to_owned(),
        },
        _ => element.to_owned(),
    }
}

fn element_text(element: &str) -> String {
    let (prefix, text) = element.split_at(2);
    match prefix {
        "f:" => format!(".{text}"),
        "k:" => match serde_json::from_str::<Value>(text) {
            Ok(Value::Object(keys)) => {
                let keys: Vec<String> =
                    keys.iter().map(|(key, value)| format!("{key}={}", value_text(value))).collect();
                format!("[{}]", keys.join(","))
            }
            _ => format!("[{text}]"),
        },
        "v:" => match serde_json::from_str::<Value>(text) {
            Ok(value) => format!("[={}]", value_text(&value)),
            Err(_) => format!("[={text}]"),
        },
        _ => format!("[{text}]"),
    }
}

fn value_text(value: &Value) -> String {
    match value {
        Value::String(text) => quote(text),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn set(fields: Value) -> FieldSet {
        FieldSet::from_fields_v1(&fields).expect("FieldsV1")
    }

    #[test]
    fn wire_format_round_trips() {
        let fields = json!({
            "f:metadata": {"f:labels": {".": {}, "f:app": {}}},
            "f:spec": {"f:ports": {"k:{\"port\":80,\"protocol\":\"TCP\"}": {".": {}, "f:port": {}}}},
            "f:finalizers": {"v:\"a\"": {}},
        });
        assert_eq!(set(fields.clone()).to_fields_v1(), fields);
        assert_eq!(
            set(fields).paths(),
            [
                ".finalizers[=\"a\"]",
                ".metadata.labels",
                ".metadata.labels.app",
                ".spec.ports[port=80,protocol=\"TCP\"]",
                ".spec.ports[port=80,protocol=\"TCP\"].port",
            ]
        );
        assert_eq!(FieldSet::from_fields_v1(&json!({"x": {}})), None);
        assert_eq!(FieldSet::from_fields_v1(&json!([])), None);
    }

    #[test]
    fn sets_combine_path_by_path() {
        let one = set(json!({"f:a": {".": {}, "f:b": {}, "f:c": {}}}));
        let two = set(json!({"f:a": {"f:b": {}, "f:d": {}}}));
        assert_eq!(one.difference(&two), set(json!({"f:a": {".": {}, "f:c": {}}})));
        for (from, taken) in [(&one, &two), (&two, &one), (&one, &one), (&one, &FieldSet::new())] {
            let mut left = from.clone();
            left.subtract(taken);
            assert_eq!(left, from.difference(taken));
        }
        assert_eq!(one.intersection(&two), set(json!({"f:a": {"f:b": {}}})));
        assert_eq!(one.union(&two), set(json!({"f:a": {".": {}, "f:b": {}, "f:c": {}, "f:d": {}}})));
        assert!(two.difference(&one.union(&two)).is_empty());
        assert!(one.has(&["f:a"]) && !two.has(&["f:a"]) && two.has(&["f:a", "f:d"]));
    }
}
