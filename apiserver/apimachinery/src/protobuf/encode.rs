//! The table-driven protobuf encoder. Its input has been checked against its schema, so a value of the wrong
//! type, which only a direct write to the store can produce, is left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::table::{Field, MessageTable, Shape, Type};
use super::wire::{PREFIX, Writer};
use crate::{object, time};

/// Field numbers of the envelope and of every list kind.
const TYPE_META: u32 = 1;
const RAW: u32 = 2;
const LIST_METADATA: u32 = 1;
const LIST_ITEMS: u32 = 2;

/// The encoder for the lists of one kind. A list is its head followed by its items.
#[derive(Clone, Copy)]
pub struct ListEncoder<'a> {
    table: &'a MessageTable,
    item: usize,
    list_meta: usize,
}

impl MessageTable {
    /// Encodes an object in its envelope. Returns `None` if its kind has no protobuf encoding.
    pub fn encode(&self, value: &Value) -> Option<Vec<u8>> {
        let (api_version, kind) = (object::api_version(value), object::kind(value));
        let mut body = Writer::default();
        self.write_fields(self.of_kind(api_version, kind)?, value, &mut body);
        let mut bytes = body.0;
        bytes.splice(..0, envelope(api_version, kind, bytes.len()).0);
        Some(bytes)
    }

    /// Returns the encoder for lists of a kind, or `None` if the kind has no protobuf encoding.
    pub fn list_encoder(&self, api_version: &str, kind: &str) -> Option<ListEncoder<'_>> {
        let (item, list_meta) = (self.of_kind(api_version, kind)?, self.of_kind("*", "ListMeta")?);
        Some(ListEncoder { table: self, item, list_meta })
    }

    fn write_fields(&self, message: usize, value: &Value, out: &mut Writer) {
        let message = self.message(message);
        for field in &message.fields {
            match &field.name {
                // The members of a union differ in their JSON type, so only the matching one is written. A
                // schema in place of a boolean implies `true`.
                Some(_) if message.is_union && field.of == Type::Bool => {
                    out.varint_field(field.number, u64::from(value != false));
                }
                Some(_) if message.is_union && (field.shape == Shape::List) != value.is_array() => {}
                Some(name) if !message.is_union => self.write_field(field, &value[name], out),
                _ => self.write_field(field, value, out),
            }
        }
    }

    fn write_field(&self, field: &Field, value: &Value, out: &mut Writer) {
        match (field.shape, value) {
            (Shape::One, value) => self.write_value(field.number, field.of, value, out),
            (Shape::List, Value::Array(items)) => {
                items.iter().for_each(|item| self.write_value(field.number, field.of, item, out));
            }
            (Shape::Map, Value::Object(entries)) => {
                for (key, value) in entries {
                    out.message(field.number, |out| {
                        out.bytes_field(1, key.as_bytes());
                        self.write_value(2, field.of, value, out);
                    });
                }
            }
            _ => {}
        }
    }

    fn write_value(&self, number: u32, of: Type, value: &Value, out: &mut Writer) {
        // Negative numbers are sign-extended to 64 bits on the wire.
        let integer = || value.as_i64().unwrap_or_default() as u64;
        match (of, value) {
            (_, Value::Null) => {}
            (Type::String, Value::String(text)) => out.bytes_field(number, text.as_bytes()),
            (Type::Bytes, Value::String(text)) => {
                out.bytes_field(number, &STANDARD.decode(text).unwrap_or_default());
            }
            (Type::Bool, Value::Bool(flag)) => out.varint_field(number, u64::from(*flag)),
            (Type::Int32 | Type::Int64, Value::Number(_)) => out.varint_field(number, integer()),
            (Type::Double, Value::Number(double)) => {
                out.fixed64_field(number, double.as_f64().unwrap_or_default().to_bits());
            }
            (Type::Time | Type::MicroTime, Value::String(text)) => out.message(number, |out| {
                let micros = time::parse_micro_time(text).unwrap_or_default();
                out.varint_field(1, micros.div_euclid(1_000_000) as u64);
                out.varint_field(2, micros.rem_euclid(1_000_000) as u64 * 1000);
            }),
            (Type::Quantity, Value::String(text)) => {
                out.message(number, |out| out.bytes_field(1, text.as_bytes()));
            }
            (Type::IntOrString, Value::String(text)) => out.message(number, |out| {
                out.varint_field(1, 1);
                out.bytes_field(3, text.as_bytes());
            }),
            (Type::IntOrString, Value::Number(_)) => {
                out.message(number, |out| out.varint_field(2, integer()));
            }
            (Type::Json, value) => {
                out.message(number, |out| out.bytes_field(1, &object::canonical_bytes(value)));
            }
            (Type::Strings, Value::Array(items)) => out.message(number, |out| {
                items.iter().for_each(|item| self.write_value(1, Type::String, item, out));
            }),
            (Type::Message(message), value) if value.is_object() || self.message(message).is_union => {
                out.message(number, |out| self.write_fields(message, value, out));
            }
            _ => {}
        }
    }
}

impl ListEncoder<'_> {
    /// Appends an item to `out`.
    pub fn push(&self, item: &Value, out: &mut Vec<u8>) {
        let mut items = Writer(std::mem::take(out));
        items.message(LIST_ITEMS, |out| self.table.write_fields(self.item, item, out));
        *out = items.0;
    }

    /// Returns what precedes `item_bytes` of encoded items: the envelope and the list's metadata.
    pub fn head(&self, api_version: &str, list_kind: &str, metadata: &Value, item_bytes: usize) -> Vec<u8> {
        let mut body = Writer::default();
        body.message(LIST_METADATA, |out| self.table.write_fields(self.list_meta, metadata, out));
        [envelope(api_version, list_kind, body.0.len() + item_bytes).0, body.0].concat()
    }
}

/// Appends one event of a watch stream: its length, then a `WatchEvent` around an encoded object.
pub fn write_watch_event(event_type: &str, object: &[u8], out: &mut Vec<u8>) {
    let mut event = Writer::default();
    event.bytes_field(1, event_type.as_bytes());
    event.message(2, |out| out.bytes_field(1, object));
    let length = u32::try_from(event.0.len()).expect("invariant: an object is smaller than 4 GiB");
    out.extend_from_slice(&length.to_be_bytes());
    out.extend_from_slice(&event.0);
}

/// Returns the start of a `runtime.Unknown` around a message of `length` bytes.
fn envelope(api_version: &str, kind: &str, length: usize) -> Writer {
    let mut head = Writer(PREFIX.to_vec());
    head.message(TYPE_META, |out| {
        out.bytes_field(1, api_version.as_bytes());
        out.bytes_field(2, kind.as_bytes());
    });
    head.bytes_header(RAW, length);
    head
}
