//! The protobuf encoding of OpenAPI v2, the only one that client-go requests. Field numbers are those of
//! `OpenAPIv2.proto` in `github.com/google/gnostic-models`.

use apimachinery::protobuf::Writer;
use serde_json::Value;

/// How a JSON value becomes a field.
#[derive(Clone, Copy)]
enum Shape {
    /// A string, boolean or integer.
    Scalar,
    Double,
    /// An `Any`, which holds the value as YAML text. JSON is valid YAML.
    Any,
    Message(fn() -> Message),
    /// One field for each item of an array.
    Repeated(&'static Shape),
    /// A message that has the value as its only field.
    Wrapped(u32, &'static Shape),
    /// A message with one name and value for each entry of an object.
    Entries(u32, &'static Shape),
    /// A schema or a boolean.
    AdditionalProperties,
    /// A parameter in the body, the path or the query.
    Parameter,
}

use Shape::{Any, Double, Entries, Repeated, Scalar, Wrapped};

/// The number of the field for `x-*` keys, and the other fields by their JSON keys.
type Message = (u32, &'static [(&'static str, u32, Shape)]);

const SCHEMA: Shape = Shape::Message(|| (31, SCHEMA_FIELDS));
static SCHEMA_FIELDS: &[(&str, u32, Shape)] = &[
    ("$ref", 1, Scalar),
    ("format", 2, Scalar),
    ("title", 3, Scalar),
    ("description", 4, Scalar),
    ("default", 5, Any),
    ("multipleOf", 6, Double),
    ("maximum", 7, Double),
    ("exclusiveMaximum", 8, Scalar),
    ("minimum", 9, Double),
    ("exclusiveMinimum", 10, Scalar),
    ("maxLength", 11, Scalar),
    ("minLength", 12, Scalar),
    ("pattern", 13, Scalar),
    ("maxItems", 14, Scalar),
    ("minItems", 15, Scalar),
    ("uniqueItems", 16, Scalar),
    ("maxProperties", 17, Scalar),
    ("minProperties", 18, Scalar),
    ("required", 19, Repeated(&Scalar)),
    ("enum", 20, Repeated(&Any)),
    ("additionalProperties", 21, Shape::AdditionalProperties),
    ("type", 22, Wrapped(1, &Scalar)),
    ("items", 23, Wrapped(1, &SCHEMA)),
    ("properties", 25, Entries(1, &SCHEMA)),
    ("externalDocs", 29, Shape::Message(|| (3, &[("description", 1, Scalar), ("url", 2, Scalar)]))),
    ("example", 30, Any),
];

const QUERY_PARAMETER: Shape = Shape::Message(|| {
    (23, &[("in", 2, Scalar), ("name", 4, Scalar), ("type", 6, Scalar), ("uniqueItems", 20, Scalar)])
});
const PATH_PARAMETER: Shape = Shape::Message(|| (22, PATH_PARAMETER_FIELDS));
const PATH_PARAMETER_FIELDS: &[(&str, u32, Shape)] = &[
    ("required", 1, Scalar),
    ("in", 2, Scalar),
    ("name", 4, Scalar),
    ("type", 5, Scalar),
    ("uniqueItems", 19, Scalar),
];
const BODY_PARAMETER: Shape = Shape::Message(|| (6, BODY_PARAMETER_FIELDS));
const BODY_PARAMETER_FIELDS: &[(&str, u32, Shape)] =
    &[("name", 2, Scalar), ("in", 3, Scalar), ("required", 4, Scalar), ("schema", 5, SCHEMA)];
const PARAMETERS: Shape = Repeated(&Shape::Parameter);

const RESPONSE: Shape = Shape::Message(|| (5, RESPONSE_FIELDS));
const RESPONSE_FIELDS: &[(&str, u32, Shape)] =
    &[("description", 1, Scalar), ("schema", 2, Wrapped(1, &SCHEMA))];
const OPERATION: Shape = Shape::Message(|| (13, OPERATION_FIELDS));
const OPERATION_FIELDS: &[(&str, u32, Shape)] = &[
    ("tags", 1, Repeated(&Scalar)),
    ("description", 3, Scalar),
    ("consumes", 7, Repeated(&Scalar)),
    ("parameters", 8, PARAMETERS),
    ("responses", 9, Entries(1, &Wrapped(1, &RESPONSE))),
];
const PATH_ITEM_FIELDS: &[(&str, u32, Shape)] = &[
    ("get", 2, OPERATION),
    ("put", 3, OPERATION),
    ("post", 4, OPERATION),
    ("delete", 5, OPERATION),
    ("options", 6, OPERATION),
    ("head", 7, OPERATION),
    ("patch", 8, OPERATION),
    ("parameters", 9, PARAMETERS),
];

const API_KEY: Shape = Shape::Message(|| {
    (5, &[("type", 1, Scalar), ("name", 2, Scalar), ("in", 3, Scalar), ("description", 4, Scalar)])
});
const DOCUMENT_FIELDS: &[(&str, u32, Shape)] = &[
    ("swagger", 1, Scalar),
    ("info", 2, Shape::Message(|| (7, &[("title", 1, Scalar), ("version", 2, Scalar)]))),
    ("paths", 8, Entries(2, &Shape::Message(|| (10, PATH_ITEM_FIELDS)))),
    ("definitions", 9, Entries(1, &SCHEMA)),
    ("security", 12, Repeated(&Entries(1, &Wrapped(1, &Repeated(&Scalar))))),
    ("securityDefinitions", 13, Entries(1, &Wrapped(2, &API_KEY))),
];

/// Encodes a document of [`super::v2`]. The recursion is as deep as a CRD's schema, which decoding has bounded.
pub fn v2_protobuf(document: &Value) -> Vec<u8> {
    let mut out = Writer::default();
    write_fields(&mut out, (16, DOCUMENT_FIELDS), document);
    out.into_bytes()
}

fn write_fields(out: &mut Writer, (extensions, fields): Message, value: &Value) {
    for (key, value) in value.as_object().into_iter().flatten() {
        match fields.iter().find(|(name, ..)| name == key) {
            Some(&(_, number, shape)) => write(out, number, shape, value),
            None if key.starts_with("x-") => write_entry(out, extensions, key, Any, value),
            None => {}
        }
    }
}

fn write_entry(out: &mut Writer, number: u32, name: &str, shape: Shape, value: &Value) {
    out.message(number, |out| {
        out.bytes_field(1, name.as_bytes());
        write(out, 2, shape, value);
    });
}

fn write(out: &mut Writer, number: u32, shape: Shape, value: &Value) {
    match shape {
        Scalar => match value {
            Value::String(text) => out.bytes_field(number, text.as_bytes()),
            Value::Bool(flag) => out.varint_field(number, u64::from(*flag)),
            Value::Number(integer) => out.varint_field(number, integer.as_i64().unwrap_or(0).cast_unsigned()),
            _ => {}
        },
        Double => out.fixed64_field(number, value.as_f64().unwrap_or(0.0).to_bits()),
        Any => out.message(number, |out| out.bytes_field(2, value.to_string().as_bytes())),
        Shape::Message(message) => out.message(number, |out| write_fields(out, message(), value)),
        Repeated(item) => {
            value.as_array().into_iter().flatten().for_each(|value| write(out, number, *item, value))
        }
        Wrapped(inner, shape) => out.message(number, |out| write(out, inner, *shape, value)),
        Entries(inner, shape) => out.message(number, |out| {
            for (name, value) in value.as_object().into_iter().flatten() {
                write_entry(out, inner, name, *shape, value);
            }
        }),
        Shape::AdditionalProperties if value.is_boolean() => write(out, number, Wrapped(2, &Scalar), value),
        Shape::AdditionalProperties => write(out, number, Wrapped(1, &SCHEMA), value),
        Shape::Parameter if value["in"] == "body" => {
            write(out, number, Wrapped(1, &Wrapped(1, &BODY_PARAMETER)), value)
        }
        Shape::Parameter if value["in"] == "path" => {
            write(out, number, Wrapped(1, &Wrapped(2, &Wrapped(4, &PATH_PARAMETER))), value)
        }
        Shape::Parameter => write(out, number, Wrapped(1, &Wrapped(2, &Wrapped(3, &QUERY_PARAMETER))), value),
    }
}
