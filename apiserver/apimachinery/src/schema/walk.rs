//! Schema-driven traversals of a decoded body: type checking, unknown field detection, pruning and
//! canonicalization.

use std::fmt;

use base64::engine::general_purpose::{GeneralPurpose, PAD, STANDARD};
use base64::{Engine, alphabet};
use serde_json::{Map, Value};

use super::{Field, Format, ObjectSchema, ScalarSchema, ScalarType, Schema, SchemaNode};
use crate::field_error::LazyPath;
use crate::quantity::Quantity;
use crate::time;

/// Maximum number of issues collected, which bounds the work on a malicious body.
const ISSUES_MAX: usize = 64;

/// A mismatch between a body and its schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodeIssue {
    /// The field path.
    pub path: String,
    /// The type of mismatch.
    pub kind: IssueKind,
}

/// The type of a [`DecodeIssue`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum IssueKind {
    /// The schema does not declare the field.
    UnknownField,
    /// The field occurs more than once.
    DuplicateField,
    /// The JSON type is wrong.
    WrongType {
        /// The JSON type that was found, such as `string` or `number 1.5`.
        found: String,
        /// The name of the enclosing type; may be empty.
        owner: Box<str>,
        /// The expected type, by its Go name.
        wanted: &'static str,
    },
    /// The JSON type is correct but the content is malformed.
    Malformed(String),
}

impl fmt::Display for DecodeIssue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        match &self.kind {
            IssueKind::UnknownField => write!(f, "unknown field \"{path}\""),
            IssueKind::DuplicateField => write!(f, "duplicate field \"{path}\""),
            IssueKind::WrongType { found, owner, wanted } => {
                let dot = if owner.is_empty() || path.is_empty() { "" } else { "." };
                let location = format!("{owner}{dot}{path}");
                if location.is_empty() {
                    write!(f, "json: cannot unmarshal {found} into Go value of type {wanted}")
                } else {
                    write!(
                        f,
                        "json: cannot unmarshal {found} into Go struct field {location} of type {wanted}"
                    )
                }
            }
            IssueKind::Malformed(reason) => write!(f, "{path}: {reason}"),
        }
    }
}

impl<'a> Schema<'a> {
    /// Returns the type mismatches in a value, in traversal order. As upstream, `null` matches every type.
    /// Any issue results in a 400 response.
    pub fn check_types(self, value: &Value) -> Vec<DecodeIssue> {
        self.check(value, true, false)
    }

    /// Returns the undeclared fields, in traversal order.
    pub fn unknown_fields(self, value: &Value) -> Vec<DecodeIssue> {
        self.check(value, false, true)
    }

    fn check(self, value: &Value, types: bool, unknown: bool) -> Vec<DecodeIssue> {
        let mut check = Check { types, unknown, issues: Vec::new() };
        check.visit(self, value, &LazyPath::Root, "");
        check.issues
    }

    /// Removes undeclared fields, and `null` fields that are not nullable.
    pub fn prune(self, value: &mut Value) {
        self.rewrite(value, true);
    }

    /// Converts quantities, times and bytes to their stored form: `0.5` becomes `"500m"`, timestamps lose
    /// fractional seconds, and base64 loses line breaks. Malformed values are left for validation to reject.
    pub fn canonicalize(self, value: &mut Value) {
        self.rewrite(value, false);
    }

    fn rewrite(self, value: &mut Value, prune: bool) {
        match (self.node(), value) {
            (SchemaNode::Object(object), Value::Object(fields)) => {
                if prune {
                    fields.retain(|name, value| object.keeps(name, value));
                }
                for (name, value) in fields {
                    if let Some(schema) = self.field(name) {
                        schema.rewrite(value, prune);
                    }
                }
            }
            (SchemaNode::Map(map), Value::Object(fields)) => {
                for value in fields.values_mut() {
                    if prune && value.is_null() {
                        *value = zero(self.at(map.value));
                    }
                    self.at(map.value).rewrite(value, prune);
                }
            }
            (SchemaNode::List(list), Value::Array(items)) => {
                for item in items {
                    if prune && item.is_null() {
                        *item = zero(self.at(list.item));
                    }
                    self.at(list.item).rewrite(item, prune);
                }
            }
            (SchemaNode::Quantity, value) if !prune => {
                if let Some(canonical) = Quantity::from_value(value) {
                    *value = Value::String(canonical.to_string());
                }
            }
            (SchemaNode::Scalar(scalar), Value::String(text)) if !prune => {
                let canonical = match scalar.format {
                    Format::DateTime => time::canonical_time(text),
                    Format::MicroTime => time::canonical_micro_time(text),
                    Format::Byte => canonical_base64(text),
                    _ => None,
                };
                if let Some(canonical) = canonical {
                    *text = canonical;
                }
            }
            _ => {}
        }
    }
}

impl ObjectSchema {
    fn is_known_field(&self, name: &str) -> bool {
        self.field(name).is_some() || self.additional.is_some()
    }

    fn keeps(&self, name: &str, value: &Value) -> bool {
        match self.field(name) {
            Some(field) => !value.is_null() || field.nullable,
            None => self.is_known_field(name),
        }
    }
}

/// Returns Go's zero value, which replaces `null` in a map or list.
fn zero(schema: Schema<'_>) -> Value {
    match schema.node() {
        SchemaNode::Object(_) | SchemaNode::Map(_) => Value::Object(Map::new()),
        SchemaNode::List(_) | SchemaNode::Any => Value::Null,
        SchemaNode::Quantity => Value::from("0"),
        SchemaNode::IntOrString => Value::from(0),
        SchemaNode::Scalar(scalar) => match scalar.scalar_type {
            ScalarType::String => Value::from(""),
            ScalarType::Integer | ScalarType::Number => Value::from(0),
            ScalarType::Boolean => Value::from(false),
        },
    }
}

struct Check {
    types: bool,
    unknown: bool,
    issues: Vec<DecodeIssue>,
}

impl Check {
    fn visit(&mut self, schema: Schema<'_>, value: &Value, path: &LazyPath<'_>, owner: &str) {
        if self.issues.len() >= ISSUES_MAX {
            return;
        }
        match (schema.node(), value) {
            (_, Value::Null) | (SchemaNode::Any, _) => {}
            (SchemaNode::Object(object), Value::Object(fields)) => {
                for (name, value) in fields {
                    let path = LazyPath::Field(path, name);
                    match object.field(name) {
                        Some(Field { schema: id, .. }) => {
                            self.visit(schema.at(*id), value, &path, &object.name);
                        }
                        None if object.additional.is_some() => {
                            if let Some(schema) = schema.field(name) {
                                self.visit(schema, value, &path, &object.name);
                            }
                        }
                        None if object.is_known_field(name) => {}
                        None => {
                            if self.unknown {
                                self.push(&path, IssueKind::UnknownField);
                            }
                        }
                    }
                }
            }
            (SchemaNode::Map(map), Value::Object(fields)) => {
                for (name, value) in fields {
                    self.visit(schema.at(map.value), value, &LazyPath::Field(path, name), owner);
                }
            }
            (SchemaNode::List(list), Value::Array(items)) => {
                for (index, item) in items.iter().enumerate() {
                    self.visit(schema.at(list.item), item, &LazyPath::Item(path, index), owner);
                }
            }
            (SchemaNode::Scalar(scalar), value) => self.scalar(scalar, value, path, owner),
            (SchemaNode::Quantity, Value::String(text)) => {
                if let Err(error) = Quantity::parse(text.trim()) {
                    self.malformed(path, error.to_string());
                }
            }
            (SchemaNode::Quantity, Value::Number(number)) => {
                if let Err(error) = Quantity::parse(&number.to_string()) {
                    self.malformed(path, error.to_string());
                }
            }
            (SchemaNode::IntOrString, Value::String(_)) => {}
            (SchemaNode::IntOrString, Value::Number(number)) if fits(number, Format::Int32) => {}
            (node, value) => self.wrong_type(path, value, owner, go_type(node)),
        }
    }

    fn scalar(&mut self, scalar: &ScalarSchema, value: &Value, path: &LazyPath<'_>, owner: &str) {
        let fits = match (scalar.scalar_type, value) {
            (ScalarType::String, Value::String(_))
            | (ScalarType::Boolean, Value::Bool(_))
            | (ScalarType::Number, Value::Number(_)) => true,
            (ScalarType::Integer, Value::Number(number)) => fits(number, scalar.format),
            _ => false,
        };
        if !fits {
            return self.wrong_type(path, value, owner, go_scalar(scalar));
        }
        if let Value::String(text) = value {
            let reason = match scalar.format {
                Format::DateTime | Format::MicroTime => time::parse_error(text),
                Format::Byte => base64_error(text),
                _ => None,
            };
            if let Some(reason) = reason {
                self.malformed(path, reason);
            }
        }
    }

    fn wrong_type(&mut self, path: &LazyPath<'_>, value: &Value, owner: &str, wanted: &'static str) {
        let found = match value {
            Value::Null => "null".to_owned(),
            Value::Bool(_) => "bool".to_owned(),
            Value::String(_) => "string".to_owned(),
            Value::Array(_) => "array".to_owned(),
            Value::Object(_) => "object".to_owned(),
            Value::Number(number) if wanted.starts_with("int") => format!("number {number}"),
            Value::Number(_) => "number".to_owned(),
        };
        if self.types {
            self.push(path, IssueKind::WrongType { found, owner: owner.into(), wanted });
        }
    }

    fn malformed(&mut self, path: &LazyPath<'_>, reason: String) {
        if self.types {
            self.push(path, IssueKind::Malformed(reason));
        }
    }

    fn push(&mut self, path: &LazyPath<'_>, kind: IssueKind) {
        if self.issues.len() < ISSUES_MAX {
            self.issues.push(DecodeIssue { path: path.path().to_string(), kind });
        }
    }
}

fn fits(number: &serde_json::Number, format: Format) -> bool {
    match (number.as_i64(), format) {
        (Some(n), Format::Int32) => i32::try_from(n).is_ok(),
        (Some(_), _) => true,
        (None, _) => false,
    }
}

/// Characters that Go's base64 decoder ignores and the `base64` command emits.
const LINE_BREAKS: [char; 2] = ['\n', '\r'];

/// Go's decoder also ignores the unused bits of the last symbol.
const LENIENT_BASE64: GeneralPurpose =
    GeneralPurpose::new(&alphabet::STANDARD, PAD.with_decode_allow_trailing_bits(true));

/// Returns the canonical form of valid base64 text if the text differs from it.
fn canonical_base64(text: &str) -> Option<String> {
    let is_canonical = !text.contains(LINE_BREAKS)
        && STANDARD.decode(&text.as_bytes()[text.len().saturating_sub(4)..]).is_ok();
    if is_canonical {
        return None;
    }
    LENIENT_BASE64.decode(text.replace(LINE_BREAKS, "")).ok().map(|bytes| STANDARD.encode(bytes))
}

fn base64_error(text: &str) -> Option<String> {
    LENIENT_BASE64.decode(text.replace(LINE_BREAKS, "")).err().map(|error| match error {
        base64::DecodeError::InvalidByte(at, _)
        | base64::DecodeError::InvalidLastSymbol { offset: at, .. } => {
            format!("illegal base64 data at input byte {at}")
        }
        _ => format!("illegal base64 data at input byte {}", text.len()),
    })
}

fn go_type(node: &SchemaNode) -> &'static str {
    match node {
        SchemaNode::Object(_) => "object",
        SchemaNode::Map(_) => "map",
        SchemaNode::List(_) => "list",
        SchemaNode::Scalar(scalar) => go_scalar(scalar),
        SchemaNode::IntOrString => "intstr.IntOrString",
        SchemaNode::Quantity => "resource.Quantity",
        SchemaNode::Any => "interface {}",
    }
}

fn go_scalar(scalar: &ScalarSchema) -> &'static str {
    match (scalar.scalar_type, scalar.format) {
        (ScalarType::String, Format::DateTime) => "v1.Time",
        (ScalarType::String, Format::MicroTime) => "v1.MicroTime",
        (ScalarType::String, Format::Byte) => "[]uint8",
        (ScalarType::String, _) => "string",
        (ScalarType::Integer, Format::Int32) => "int32",
        (ScalarType::Integer, _) => "int64",
        (ScalarType::Number, _) => "float64",
        (ScalarType::Boolean, _) => "bool",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::schema::sample::workload;

    fn types(value: Value) -> Vec<String> {
        workload().schema().check_types(&value).iter().map(ToString::to_string).collect()
    }

    #[test]
    fn type_mismatches_report_their_path() {
        assert_eq!(
            types(json!({"spec": {"replicas": "3"}})),
            ["json: cannot unmarshal string into Go struct field WorkloadSpec.spec.replicas of type int32"]
        );
        assert_eq!(
            types(json!({"spec": {"replicas": 1.5, "paused": 1}})),
            [
                "json: cannot unmarshal number into Go struct field WorkloadSpec.spec.paused of type bool",
                "json: cannot unmarshal number 1.5 into Go struct field WorkloadSpec.spec.replicas of type int32",
            ]
        );
        assert_eq!(types(json!({"spec": {"replicas": 3_000_000_000_u64}})).len(), 1);
        assert_eq!(types(json!({"spec": {"containers": {"a": 1}}})).len(), 1);
        assert_eq!(types(json!({"spec": {"containers": [{"limits": {"cpu": "1x"}}]}})).len(), 1);
        assert_eq!(types(json!({"data": {"a": "%"}})).len(), 1);
        assert_eq!(types(json!([])), ["json: cannot unmarshal array into Go value of type object"]);
    }

    #[test]
    fn conforming_value_has_no_issues() {
        let good = json!({
            "metadata": {"labels": {"a": "b"}},
            "spec": {
                "replicas": null,
                "strategy": {"rollingUpdate": {"maxSurge": "25%"}},
                "containers": [{"name": "a", "limits": {"cpu": 0.5, "memory": "1Gi"}}],
                "tree": {"child": {"child": {"value": [1, "x", {}]}}},
                "since": "2026-01-02T03:04:05Z",
            },
            "data": {"a": "aGk="},
        });
        assert_eq!(types(good.clone()), Vec::<String>::new());
        assert_eq!(workload().schema().unknown_fields(&good), []);
    }

    #[test]
    fn nested_unknown_fields_are_reported() {
        let value = json!({
            "spec": {"foo": 1, "containers": [{"name": "a", "bar": {}}], "tree": {"child": {"baz": 1}}},
            "metadata": {"labels": {"anything": "goes"}},
        });
        let found: Vec<String> =
            workload().schema().unknown_fields(&value).iter().map(ToString::to_string).collect();
        assert_eq!(
            found,
            [
                "unknown field \"spec.containers[0].bar\"",
                "unknown field \"spec.foo\"",
                "unknown field \"spec.tree.child.baz\"",
            ]
        );
    }

    #[test]
    fn prune_and_canonicalize_produce_the_stored_form() {
        let owned = workload();
        let mut value = json!({
            "metadata": {"labels": {"a": null}},
            "spec": {
                "foo": 1,
                "replicas": null,
                "containers": [{"name": "a", "limits": {"cpu": 0.5, "memory": "1024Mi"}}],
                "since": "2026-01-02T04:04:05.5+01:00",
                "tree": {"value": {"kept": null}},
            },
            "data": {"a": "aG\nk=\r\n"},
        });
        owned.schema().prune(&mut value);
        owned.schema().canonicalize(&mut value);
        assert_eq!(
            value,
            json!({
                "metadata": {"labels": {"a": ""}},
                "spec": {
                    "containers": [{"name": "a", "limits": {"cpu": "500m", "memory": "1Gi"}}],
                    "since": "2026-01-02T03:04:05Z",
                    "tree": {"value": {"kept": null}},
                },
                "data": {"a": "aGk="},
            })
        );
    }

    #[test]
    fn a_schema_is_found_by_its_path() {
        let owned = workload();
        assert!(owned.schema().get_path("spec.containers.ports.containerPort").is_some());
        assert!(owned.schema().get_path("spec.tree.child.child.child").is_some());
        assert!(owned.schema().get_path("spec.nothing").is_none());
    }
}
