//! The table-driven protobuf decoder.

use std::cell::Cell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::error::ProtobufError;
use super::table::{Field, MessageTable, Shape, Type};
use super::wire::{BYTES, FIXED64, PREFIX, Reader, VARINT};
use crate::gvk::GroupVersionKind;
use crate::{object, time, weight};

/// Maximum message nesting depth. CRD schemas are the most deeply nested messages.
const DEPTH_MAX: usize = 100;

/// The `runtime.Unknown` envelope.
#[derive(Default)]
struct Envelope<'a> {
    api_version: String,
    kind: String,
    raw: &'a [u8],
}

impl MessageTable {
    /// Returns whether a kind has a protobuf encoding. Custom resources do not.
    pub fn has(&self, kind: &GroupVersionKind) -> bool {
        self.of_kind(&kind.group_version().to_string(), &kind.kind).is_some()
    }

    /// Decodes a body. The kind comes from the envelope and defaults to `expected`. The caller must check the
    /// `apiVersion` and `kind` of the result.
    pub fn decode(&self, body: &[u8], expected: &GroupVersionKind) -> Result<Value, ProtobufError> {
        if body.is_empty() {
            return Err(ProtobufError::Empty);
        }
        let rest = body.strip_prefix(PREFIX).ok_or(ProtobufError::NoPrefix)?;
        if rest.is_empty() {
            return Err(ProtobufError::EmptyBody);
        }
        let mut envelope = Envelope::read(rest)?;
        if envelope.api_version.is_empty() {
            envelope.api_version = expected.group_version().to_string();
        }
        if envelope.kind.is_empty() {
            envelope.kind.clone_from(&expected.kind);
        }
        let Envelope { api_version, kind, raw } = envelope;
        let Some(message) = self.of_kind(&api_version, &kind) else {
            return Err(ProtobufError::NotRegistered { kind, api_version });
        };
        let mut fields = Map::new();
        self.message_into(message, raw, 0, &Cell::new(weight::MAX), &mut fields)?;
        let mut value = Value::Object(fields);
        object::set_type_meta(&mut value, &api_version, &kind);
        Ok(value)
    }

    /// Decodes the fields of a message into a map.
    fn message_into(
        &self,
        message: usize,
        bytes: &[u8],
        depth: usize,
        budget: &Cell<usize>,
        fields: &mut Map<String, Value>,
    ) -> Result<(), ProtobufError> {
        if depth > DEPTH_MAX {
            return Err(ProtobufError::TooDeep);
        }
        let message = self.message(message);
        let mut reader = Reader::new(bytes);
        while let Some((number, wire)) = reader.key()? {
            let Some(field) = message.field(number) else {
                reader.skip(number, wire)?;
                continue;
            };
            let mut input = Input { table: self, reader: &mut reader, wire, depth, budget, field };
            match (&field.name, field.shape) {
                (None, _) => input.inlined(fields)?,
                (Some(name), Shape::One) => input.one(name, fields)?,
                (Some(name), Shape::List) => input.item(name, fields)?,
                (Some(name), Shape::Map) => input.entry(name, fields)?,
            }
        }
        Ok(())
    }
}

impl<'a> Envelope<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, ProtobufError> {
        let mut envelope = Self::default();
        let mut reader = Reader::new(bytes);
        while let Some((number, wire)) = reader.key()? {
            match (number, wire) {
                (1, BYTES) => envelope.read_type(reader.bytes()?)?,
                (2, BYTES) => envelope.raw = reader.bytes()?,
                (1 | 2, wire) => {
                    let field = if number == 1 { "TypeMeta" } else { "Raw" };
                    return Err(ProtobufError::WrongWireType { wire, field: field.to_owned() });
                }
                // Content encoding and content type, which upstream ignores too.
                _ => reader.skip(number, wire)?,
            }
        }
        Ok(envelope)
    }

    fn read_type(&mut self, bytes: &[u8]) -> Result<(), ProtobufError> {
        let mut reader = Reader::new(bytes);
        while let Some((number, wire)) = reader.key()? {
            match (number, wire) {
                (1, BYTES) => self.api_version = text(reader.bytes()?),
                (2, BYTES) => self.kind = text(reader.bytes()?),
                _ => reader.skip(number, wire)?,
            }
        }
        Ok(())
    }
}

/// A reader positioned at the value of one field.
struct Input<'r, 'a> {
    table: &'r MessageTable,
    reader: &'r mut Reader<'a>,
    wire: u8,
    depth: usize,
    /// The weight that the rest of the body may have.
    budget: &'r Cell<usize>,
    field: &'r Field,
}

impl<'a> Input<'_, 'a> {
    /// Decodes a message whose fields are inlined into its parent.
    fn inlined(&mut self, fields: &mut Map<String, Value>) -> Result<(), ProtobufError> {
        let bytes = self.bytes()?;
        match self.field.of {
            Type::Message(message) => {
                self.table.message_into(message, bytes, self.depth + 1, self.budget, fields)
            }
            _ => Ok(()),
        }
    }

    /// Decodes a singular field. If it is repeated, the last scalar wins and messages are merged.
    fn one(&mut self, name: &str, fields: &mut Map<String, Value>) -> Result<(), ProtobufError> {
        let before = match self.field.of {
            Type::Message(_) => fields.remove(name),
            _ => None,
        };
        let value = self.value(before)?;
        if value.is_null() || (self.field.omit_empty && is_zero(&value)) {
            fields.remove(name);
        } else {
            fields.insert(name.to_owned(), value);
        }
        Ok(())
    }

    /// Decodes one list item, or a packed run of numbers.
    fn item(&mut self, name: &str, fields: &mut Map<String, Value>) -> Result<(), ProtobufError> {
        let packed = match self.field.of {
            Type::Bool | Type::Int32 | Type::Int64 => Some(VARINT),
            Type::Double => Some(FIXED64),
            _ => None,
        };
        let mut items = Vec::new();
        match packed {
            Some(wire) if self.wire == BYTES => {
                let mut reader = Reader::new(self.reader.bytes()?);
                while !reader.is_empty() {
                    items.push(Input { reader: &mut reader, wire, ..*self }.value(None)?);
                }
            }
            _ => items.push(self.value(None)?),
        }
        match fields.get_mut(name) {
            Some(Value::Array(list)) => list.append(&mut items),
            _ => {
                fields.insert(name.to_owned(), Value::Array(items));
            }
        }
        Ok(())
    }

    /// Decodes one map entry.
    fn entry(&mut self, name: &str, fields: &mut Map<String, Value>) -> Result<(), ProtobufError> {
        let mut reader = Reader::new(self.bytes()?);
        let (mut key, mut value) = (String::new(), None);
        while let Some((number, wire)) = reader.key()? {
            match number {
                1 if wire == BYTES => key = text(reader.bytes()?),
                1 => return Err(self.wrong_wire_type(wire)),
                2 => value = Some(Input { reader: &mut reader, wire, ..*self }.value(None)?),
                _ => reader.skip(number, wire)?,
            }
        }
        self.charge(weight::of_name(&key))?;
        let value = value.unwrap_or_else(|| zero(self.field.of));
        match fields.get_mut(name) {
            Some(Value::Object(map)) => {
                map.insert(key, value);
            }
            _ => {
                fields.insert(name.to_owned(), Value::Object(Map::from_iter([(key, value)])));
            }
        }
        Ok(())
    }

    /// Decodes a value of the field's type. Returns null for an empty time or raw JSON value.
    fn value(&mut self, before: Option<Value>) -> Result<Value, ProtobufError> {
        let value = self.uncharged_value(before)?;
        // The fields of a message have been charged already.
        let taken = if matches!(self.field.of, Type::Message(_)) {
            weight::shallow(&value)
        } else {
            weight::of(&value)
        };
        self.charge(taken)?;
        Ok(value)
    }

    fn charge(&self, taken: usize) -> Result<(), ProtobufError> {
        self.budget.set(self.budget.get().checked_sub(taken).ok_or(ProtobufError::TooLarge)?);
        Ok(())
    }

    fn uncharged_value(&mut self, before: Option<Value>) -> Result<Value, ProtobufError> {
        Ok(match self.field.of {
            Type::String => Value::from(text(self.bytes()?)),
            Type::Bytes => Value::from(STANDARD.encode(self.bytes()?)),
            Type::Bool => Value::from(self.varint()? != 0),
            // Negative 32-bit numbers are sign-extended to 64 bits on the wire.
            Type::Int32 => Value::from(self.varint()? as i32),
            Type::Int64 => Value::from(self.varint()? as i64),
            Type::Double => {
                self.expect(FIXED64)?;
                double(f64::from_bits(self.reader.fixed64()?))
            }
            Type::Time => self.time()?.map_or(Value::Null, |(seconds, _)| time::format_time(seconds).into()),
            Type::MicroTime => self.time()?.map_or(Value::Null, |(seconds, nanos)| {
                let micros = seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000);
                time::format_micro_time(micros).into()
            }),
            Type::Quantity => match self.members()?.text(1) {
                Some(quantity) if !quantity.is_empty() => Value::from(quantity),
                _ => Value::from("0"),
            },
            Type::IntOrString => {
                let members = self.members()?;
                match members.number(1) {
                    1 => Value::from(members.text(3).unwrap_or_default()),
                    _ => Value::from(members.number(2) as i32),
                }
            }
            Type::Json => match self.members()?.bytes(1) {
                None | Some([]) => Value::Null,
                Some(raw) => {
                    let read = crate::decode::from_slice(raw);
                    read.map_err(|error| ProtobufError::Json(error.to_string()))?.0
                }
            },
            Type::Strings => self.members()?.texts(1).map(Value::from).collect(),
            Type::Message(message) => {
                let bytes = self.bytes()?;
                let is_union = self.table.message(message).is_union;
                let mut fields = match before {
                    Some(Value::Object(fields)) if !is_union => fields,
                    _ => Map::new(),
                };
                self.table.message_into(message, bytes, self.depth + 1, self.budget, &mut fields)?;
                if is_union {
                    // The fields of a union are named by their numbers.
                    fields.into_iter().next_back().map_or(Value::Null, |(_, value)| value)
                } else {
                    Value::Object(fields)
                }
            }
        })
    }

    /// Decodes Unix seconds and nanoseconds. Returns `None` for the zero time.
    fn time(&mut self) -> Result<Option<(i64, i64)>, ProtobufError> {
        let members = self.members()?;
        if members.0.is_empty() {
            return Ok(None);
        }
        let (seconds, nanos) = (members.number(1) as i64, i64::from(members.number(2) as i32));
        let seconds = time::storable_seconds(seconds).ok_or(ProtobufError::Time(seconds))?;
        Ok(Some((seconds, nanos)))
    }

    /// Reads the raw fields of a message whose JSON form is not an object.
    fn members(&mut self) -> Result<Members<'a>, ProtobufError> {
        let mut reader = Reader::new(self.bytes()?);
        let mut members = Vec::new();
        while let Some((number, wire)) = reader.key()? {
            match wire {
                VARINT => members.push((number, Member::Number(reader.varint()?))),
                BYTES => members.push((number, Member::Bytes(reader.bytes()?))),
                wire => reader.skip(number, wire)?,
            }
        }
        Ok(Members(members))
    }

    fn bytes(&mut self) -> Result<&'a [u8], ProtobufError> {
        self.expect(BYTES)?;
        self.reader.bytes()
    }

    fn varint(&mut self) -> Result<u64, ProtobufError> {
        self.expect(VARINT)?;
        self.reader.varint()
    }

    fn expect(&self, wire: u8) -> Result<(), ProtobufError> {
        if self.wire == wire { Ok(()) } else { Err(self.wrong_wire_type(self.wire)) }
    }

    fn wrong_wire_type(&self, wire: u8) -> ProtobufError {
        ProtobufError::WrongWireType { wire, field: self.field.name.clone().unwrap_or_default() }
    }
}

/// The raw fields of a small message, in wire order. The last occurrence of a field wins.
struct Members<'a>(Vec<(u32, Member<'a>)>);

#[derive(Clone, Copy)]
enum Member<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

impl<'a> Members<'a> {
    fn of(&self, wanted: u32) -> impl DoubleEndedIterator<Item = Member<'a>> {
        self.0.iter().filter(move |(number, _)| *number == wanted).map(|(_, member)| *member)
    }

    fn number(&self, wanted: u32) -> u64 {
        let number = |member| if let Member::Number(number) = member { Some(number) } else { None };
        self.of(wanted).rev().find_map(number).unwrap_or_default()
    }

    fn bytes(&self, wanted: u32) -> Option<&'a [u8]> {
        self.of(wanted).rev().find_map(Member::bytes)
    }

    fn text(&self, wanted: u32) -> Option<String> {
        self.bytes(wanted).map(text)
    }

    fn texts(&self, wanted: u32) -> impl Iterator<Item = String> {
        self.of(wanted).filter_map(Member::bytes).map(text)
    }
}

impl<'a> Member<'a> {
    fn bytes(self) -> Option<&'a [u8]> {
        if let Self::Bytes(bytes) = self { Some(bytes) } else { None }
    }
}

/// Decodes a string, replacing invalid UTF-8 as upstream's JSON encoder does.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Converts a double, formatting whole numbers without a decimal point as upstream does.
fn double(value: f64) -> Value {
    const EXACT: f64 = 9_007_199_254_740_992.0;
    if value.fract() == 0.0 && value.abs() <= EXACT { Value::from(value as i64) } else { Value::from(value) }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        _ => false,
    }
}

/// Returns the default for a map entry without a value.
fn zero(of: Type) -> Value {
    match of {
        Type::String | Type::Bytes => Value::from(""),
        Type::Bool => Value::from(false),
        Type::Int32 | Type::Int64 | Type::Double | Type::IntOrString => Value::from(0),
        Type::Quantity => Value::from("0"),
        Type::Strings => Value::Array(Vec::new()),
        Type::Message(_) => Value::Object(Map::new()),
        Type::Time | Type::MicroTime | Type::Json => Value::Null,
    }
}
