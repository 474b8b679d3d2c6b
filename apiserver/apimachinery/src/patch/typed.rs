//! Schema-aware operations for server-side apply: extracting a field set, comparing, merging and removing
//! fields. The upstream counterpart is `sigs.k8s.io/structured-merge-diff/typed`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::error::TypedError;
use super::fieldset::{FieldSet, Node, field_element, is_named_field};
use crate::field_error::LazyPath;
use crate::schema::{ListSchema, ListType, ScalarType, Schema, SchemaNode};

/// The way that apply traverses a value. A schemaless value is traversed only if it is an object.
#[derive(Clone, Copy)]
enum Shape<'a> {
    Leaf,
    Fields,
    Items(&'a ListSchema),
}

fn shape<'a>(value: &Value, schema: Option<Schema<'a>>) -> Shape<'a> {
    let fields = if value.is_object() { Shape::Fields } else { Shape::Leaf };
    match schema.map(Schema::node) {
        None | Some(SchemaNode::Any) => fields,
        Some(SchemaNode::Object(object)) if !object.atomic => fields,
        Some(SchemaNode::Map(map)) if !map.atomic => fields,
        Some(SchemaNode::List(list)) if list.list_type != ListType::Atomic && value.is_array() => {
            Shape::Items(list)
        }
        Some(_) => Shape::Leaf,
    }
}

/// Returns the shape shared by two values. Values of different shapes are treated as leaves.
fn common_shape<'a>(left: &Value, right: &Value, schema: Option<Schema<'a>>) -> Shape<'a> {
    match (shape(left, schema), shape(right, schema)) {
        (Shape::Fields, Shape::Fields) => Shape::Fields,
        (Shape::Items(list), Shape::Items(_)) => Shape::Items(list),
        _ => Shape::Leaf,
    }
}

fn field<'a>(schema: Option<Schema<'a>>, name: &str) -> Option<Schema<'a>> {
    schema.and_then(|schema| schema.field(name))
}

fn item<'a>(schema: Option<Schema<'a>>) -> Option<Schema<'a>> {
    schema.and_then(Schema::item)
}

fn fields_of(value: Option<&Value>) -> impl Iterator<Item = (&String, &Value)> {
    value.and_then(Value::as_object).into_iter().flatten()
}

fn items_of(value: Option<&Value>) -> &[Value] {
    value.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

/// Returns the path element of a list item, or the name of the key field that it lacks.
fn element<'a>(item: &Value, list: &'a ListSchema, schema: Option<Schema<'_>>) -> Result<String, &'a str> {
    let ListType::Map(keys) = &list.list_type else { return Ok(format!("v:{item}")) };
    let mut found = Map::new();
    for key in keys {
        let value = match item.get(key.as_ref()) {
            Some(value) => value.clone(),
            None => key_default(schema, key).ok_or(key.as_ref())?,
        };
        found.insert(key.to_string(), value);
    }
    Ok(format!("k:{}", Value::Object(found)))
}

fn key_default(item: Option<Schema<'_>>, key: &str) -> Option<Value> {
    let Some(SchemaNode::Object(object)) = item.map(Schema::node) else { return None };
    let field = object.field(key)?;
    // A key of a built-in type defaults to Go's zero value. The scalars of custom resources are untyped here.
    let zero = || match item?.at(field.schema).node() {
        SchemaNode::Scalar(scalar) if scalar.scalar_type == ScalarType::String => Some(Value::from("")),
        SchemaNode::Scalar(scalar) if scalar.scalar_type == ScalarType::Integer => Some(Value::from(0)),
        _ => None,
    };
    field.default.as_deref().cloned().or_else(zero)
}

/// Returns the path elements of all items. An item that lacks a key is identified by its index, so this
/// cannot fail on a stored object.
fn elements(items: &[Value], list: &ListSchema, schema: Option<Schema<'_>>) -> Vec<String> {
    let each = items.iter().enumerate();
    each.map(|(at, item)| element(item, list, schema).unwrap_or_else(|_| format!("i:{at}"))).collect()
}

/// Returns the fields that an applied configuration owns. Rejects list items with missing or duplicate keys.
pub(super) fn field_set(value: &Value, schema: Schema<'_>) -> Result<FieldSet, TypedError> {
    Ok(fields_node(value, Some(schema), &LazyPath::Root)?.children)
}

fn fields_node(value: &Value, schema: Option<Schema<'_>>, path: &LazyPath<'_>) -> Result<Node, TypedError> {
    let mut node = Node::default();
    match shape(value, schema) {
        Shape::Leaf => node.member = true,
        Shape::Fields => {
            for (name, value) in fields_of(Some(value)) {
                let mut children = fields_node(value, field(schema, name), &LazyPath::Field(path, name))?;
                let empty = value.as_object().is_some_and(Map::is_empty);
                children.member |= empty || !schema.is_some_and(|schema| is_named_field(schema, name));
                node.children.put(&field_element(name), children);
            }
        }
        Shape::Items(list) => {
            let schema = item(schema);
            for (at, value) in items_of(Some(value)).iter().enumerate() {
                let element = element(value, list, schema).map_err(|key| TypedError::MissingKey {
                    path: path.path(),
                    index: at,
                    key: key.to_owned(),
                })?;
                if node.children.node(&element).is_some() {
                    let mut twice = FieldSet::new();
                    twice.put(&element, Node { member: true, children: FieldSet::new() });
                    return Err(TypedError::DuplicateKey { path: path.path(), key: twice.paths().concat() });
                }
                let mut children = fields_node(value, schema, &LazyPath::Item(path, at))?;
                children.member = true;
                node.children.put(&element, children);
            }
        }
    }
    Ok(node)
}

/// The difference between two values.
#[derive(Clone, Debug, Default)]
pub(super) struct Comparison {
    pub(super) removed: FieldSet,
    pub(super) modified: FieldSet,
    pub(super) added: FieldSet,
}

impl Comparison {
    /// Returns the modified and added fields.
    pub(super) fn changed(&self) -> FieldSet {
        self.modified.union(&self.added)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.modified.is_empty() && self.added.is_empty()
    }

    /// Applies `change` to all three sets.
    pub(super) fn each(&mut self, change: impl Fn(&mut FieldSet)) {
        change(&mut self.removed);
        change(&mut self.modified);
        change(&mut self.added);
    }
}

#[derive(Default)]
struct Delta {
    removed: Node,
    modified: Node,
    added: Node,
}

impl Delta {
    fn put(&mut self, element: &str, children: Delta) {
        self.removed.children.put(element, children.removed);
        self.modified.children.put(element, children.modified);
        self.added.children.put(element, children.added);
    }
}

/// Compares two values field by field.
pub(super) fn compare(old: &Value, new: &Value, schema: Schema<'_>) -> Comparison {
    let delta = delta(Some(old), Some(new), Some(schema));
    Comparison {
        removed: delta.removed.children,
        modified: delta.modified.children,
        added: delta.added.children,
    }
}

fn delta(old: Option<&Value>, new: Option<&Value>, schema: Option<Schema<'_>>) -> Delta {
    let mut result = Delta::default();
    let shape = match (old, new) {
        (None, None) => return result,
        (Some(old), Some(new)) if old == new => return result,
        // A nil list or pointer is an empty container.
        (Some(Value::Null), Some(one)) | (Some(one), Some(Value::Null)) => shape(one, schema),
        (Some(old), Some(new)) => common_shape(old, new, schema),
        (Some(one), None) | (None, Some(one)) => shape(one, schema),
    };
    match shape {
        Shape::Leaf => {}
        Shape::Fields => {
            let names: BTreeSet<&String> =
                fields_of(old).chain(fields_of(new)).map(|(name, _)| name).collect();
            for name in names {
                let before = old.and_then(|value| value.get(name.as_str()));
                let after = new.and_then(|value| value.get(name.as_str()));
                result.put(&field_element(name), delta(before, after, field(schema, name)));
            }
        }
        Shape::Items(list) => {
            let schema = item(schema);
            let (before, after) = (by_element(old, list, schema), by_element(new, list, schema));
            let all: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
            for element in all {
                let (before, after) = (before.get(element), after.get(element));
                let children = match (before.map(Vec::as_slice), after.map(Vec::as_slice)) {
                    (Some([before]), Some([after])) => delta(Some(before), Some(after), schema),
                    (Some([before, ..]), None) => delta(Some(before), None, schema),
                    (None, Some([after])) => delta(None, Some(after), schema),
                    (None, Some(_)) => Delta { added: leaf(), ..Delta::default() },
                    (before, after) if before == after => Delta::default(),
                    // Items with duplicate keys are compared as a unit.
                    _ => Delta { modified: leaf(), ..Delta::default() },
                };
                result.put(element, children);
            }
        }
    }
    match (old, new) {
        (None, _) => result.added.member = true,
        (_, None) => result.removed.member = true,
        _ => result.modified.member = matches!(shape, Shape::Leaf),
    }
    result
}

fn leaf() -> Node {
    Node { member: true, children: FieldSet::new() }
}

fn by_element<'v>(
    value: Option<&'v Value>,
    list: &ListSchema,
    schema: Option<Schema<'_>>,
) -> BTreeMap<String, Vec<&'v Value>> {
    let items = items_of(value);
    let mut found: BTreeMap<String, Vec<&Value>> = BTreeMap::new();
    for (element, item) in elements(items, list, schema).into_iter().zip(items) {
        found.entry(element).or_default().push(item);
    }
    found
}

/// Returns the paths of the lists, maps and structs in `value` that its schema declares atomic.
pub(super) fn atomic_paths(value: &Value, schema: Option<Schema<'_>>, path: &str) -> Vec<String> {
    match (shape(value, schema), schema.map(Schema::node)) {
        (_, None | Some(SchemaNode::Any)) => Vec::new(),
        (Shape::Fields, _) => fields_of(Some(value))
            .flat_map(|(name, value)| atomic_paths(value, field(schema, name), &format!("{path}.{name}")))
            .collect(),
        (Shape::Items(_), _) => items_of(Some(value))
            .iter()
            .enumerate()
            .flat_map(|(index, value)| atomic_paths(value, item(schema), &format!("{path}[{index}]")))
            .collect(),
        (Shape::Leaf, _) if value.is_object() || value.is_array() => vec![path.to_owned()],
        (Shape::Leaf, _) => Vec::new(),
    }
}

/// Merges `new` into `old`.
pub(super) fn merge(old: &Value, new: &Value, schema: Schema<'_>) -> Value {
    merge_values(old, new, Some(schema))
}

fn merge_values(old: &Value, new: &Value, schema: Option<Schema<'_>>) -> Value {
    match common_shape(old, new, schema) {
        Shape::Leaf => new.clone(),
        Shape::Fields => {
            let kept = fields_of(Some(old)).filter(|(name, _)| new.get(name.as_str()).is_none());
            let mut merged: Map<String, Value> =
                kept.map(|(name, value)| (name.clone(), value.clone())).collect();
            for (name, value) in fields_of(Some(new)) {
                let value = match old.get(name.as_str()) {
                    Some(old) => merge_values(old, value, field(schema, name)),
                    None => value.clone(),
                };
                merged.insert(name.clone(), value);
            }
            Value::Object(merged)
        }
        Shape::Items(list) => {
            Value::Array(merge_items(items_of(Some(old)), items_of(Some(new)), list, item(schema)))
        }
    }
}

/// Merges two associative lists. Items of the new list keep their order, and items that are only in the old
/// list keep their positions relative to the shared items.
fn merge_items(old: &[Value], new: &[Value], list: &ListSchema, schema: Option<Schema<'_>>) -> Vec<Value> {
    let (old_elements, new_elements) = (elements(old, list, schema), elements(new, list, schema));
    let in_old: BTreeMap<&String, usize> =
        old_elements.iter().enumerate().rev().map(|(at, e)| (e, at)).collect();
    let in_new: BTreeSet<&String> = new_elements.iter().collect();
    let mut merged = Vec::with_capacity(old.len() + new.len());
    let mut done: BTreeSet<&String> = BTreeSet::new();
    let (mut o, mut n, mut shared) = (0, 0, 0);
    loop {
        // Find the next item of the new list that is also in the old list.
        shared = shared.max(n);
        while shared < new.len() && !in_old.contains_key(&new_elements[shared]) {
            shared += 1;
        }
        if o < old.len() {
            let element = &old_elements[o];
            if !in_new.contains(element) {
                merged.push(old[o].clone());
                o += 1;
                continue;
            }
            if done.contains(element) || (shared < new.len() && *element != new_elements[shared]) {
                // The item is emitted at its position in the new list.
                o += 1;
                continue;
            }
        }
        if n == new.len() {
            if o < old.len() {
                o += 1;
                continue;
            }
            return merged;
        }
        let element = &new_elements[n];
        merged.push(match in_old.get(element) {
            Some(at) => merge_values(&old[*at], &new[n], schema),
            None => new[n].clone(),
        });
        done.insert(element);
        n += 1;
    }
}

/// Removes the paths of a set from a value, along with any maps and lists that become empty.
pub(super) fn remove(value: &mut Value, paths: &FieldSet, schema: Schema<'_>) {
    remove_below(value, paths, Some(schema));
}

/// Returns whether the value is still nonempty.
fn remove_below(value: &mut Value, paths: &FieldSet, schema: Option<Schema<'_>>) -> bool {
    match shape(value, schema) {
        Shape::Leaf => true,
        Shape::Fields => {
            let Value::Object(fields) = value else { return true };
            fields.retain(|name, value| match paths.node(&field_element(name)) {
                None => true,
                Some(node) if node.member => false,
                Some(node) => remove_below(value, &node.children, field(schema, name)),
            });
            !fields.is_empty()
        }
        Shape::Items(list) => {
            let schema = item(schema);
            let Value::Array(items) = value else { return true };
            let mut elements = elements(items, list, schema).into_iter();
            items.retain_mut(|item| match elements.next().and_then(|element| paths.node(&element)) {
                None => true,
                Some(node) if node.member => false,
                Some(node) => remove_below(item, &node.children, schema),
            });
            !items.is_empty()
        }
    }
}
