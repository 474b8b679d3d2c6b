//! Protobuf message descriptors, parsed from a compact text table.

use std::collections::HashMap;

/// The message descriptors of a set of kinds. The text format lists the kinds and then the messages:
///
/// ```text
/// apps/v1 Deployment apps/v1.Deployment
/// * DeleteOptions meta/v1.DeleteOptions
/// :apps/v1.Deployment
///   1 metadata meta/v1.ObjectMeta
///   2 spec apps/v1.DeploymentSpec
/// ```
///
/// The version `*` matches any version. A field consists of a number, a name and a type. The name `+` inlines
/// a message's fields into its parent, and a `?` after the name omits the zero value. A type is a scalar or a
/// message name, optionally prefixed with `[]` for a list or `{}` for a map with string keys. A message whose
/// name starts with `=` is a union: its JSON form is the value of its last present field.
#[derive(Debug)]
pub struct MessageTable {
    kinds: HashMap<(String, String), usize>,
    messages: Vec<Message>,
}

#[derive(Debug, Default)]
pub(super) struct Message {
    /// Whether the JSON form is the value of the last present field.
    pub(super) is_union: bool,
    /// Sorted by field number.
    pub(super) fields: Vec<Field>,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) number: u32,
    /// `None` for an inlined message.
    pub(super) name: Option<String>,
    pub(super) omit_empty: bool,
    pub(super) shape: Shape,
    pub(super) of: Type,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    One,
    List,
    Map,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Type {
    String,
    Bytes,
    Bool,
    Int32,
    Int64,
    Double,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    /// A message that wraps raw JSON bytes.
    Json,
    /// A message that wraps a list of strings; its JSON form is the list.
    Strings,
    /// An index into the table.
    Message(usize),
}

/// A table line that is malformed or refers to an unknown message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid message table at line {0}: {1}")]
pub struct TableError(usize, String);

impl MessageTable {
    /// Parses a table.
    pub fn parse(text: &str) -> Result<Self, TableError> {
        let lines =
            || text.lines().enumerate().filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
        let mut names = HashMap::new();
        for (_, line) in lines() {
            if let Some(name) = line.strip_prefix(':') {
                let next = names.len();
                names.insert(name, next);
            }
        }
        let mut table = Self { kinds: HashMap::new(), messages: Vec::with_capacity(names.len()) };
        for (index, line) in lines() {
            let wrong = || TableError(index + 1, line.to_owned());
            if let Some(name) = line.strip_prefix(':') {
                table.messages.push(Message { is_union: name.starts_with('='), fields: Vec::new() });
            } else if line.starts_with(' ') {
                let message = table.messages.last_mut().ok_or_else(wrong)?;
                message.fields.push(Field::parse(line, &names).ok_or_else(wrong)?);
            } else {
                let columns: Vec<&str> = line.split(' ').collect();
                let [version, kind, message] = columns[..] else { return Err(wrong()) };
                let message = names.get(message).ok_or_else(wrong)?;
                table.kinds.insert((version.to_owned(), kind.to_owned()), *message);
            }
        }
        if table.messages.len() != names.len() {
            return Err(TableError(0, "duplicate message name".to_owned()));
        }
        for message in &mut table.messages {
            message.fields.sort_by_key(|field| field.number);
        }
        Ok(table)
    }

    /// Returns the index of a kind's message.
    pub(super) fn of_kind(&self, api_version: &str, kind: &str) -> Option<usize> {
        let find = |version: &str| self.kinds.get(&(version.to_owned(), kind.to_owned())).copied();
        find(api_version).or_else(|| find("*"))
    }

    pub(super) fn message(&self, index: usize) -> &Message {
        &self.messages[index]
    }
}

impl Message {
    pub(super) fn field(&self, number: u32) -> Option<&Field> {
        let index = self.fields.binary_search_by_key(&number, |field| field.number).ok()?;
        self.fields.get(index)
    }
}

impl Field {
    fn parse(line: &str, names: &HashMap<&str, usize>) -> Option<Self> {
        let columns: Vec<&str> = line.split_ascii_whitespace().collect();
        let [number, name, of] = columns[..] else { return None };
        let (name, omit_empty) = match name.strip_suffix('?') {
            Some(name) => (name, true),
            None => (name, false),
        };
        let (shape, of) = match (of.strip_prefix("[]"), of.strip_prefix("{}")) {
            (Some(of), _) => (Shape::List, of),
            (_, Some(of)) => (Shape::Map, of),
            _ => (Shape::One, of),
        };
        let of = Type::parse(of, names)?;
        let inlined = name == "+";
        if inlined && !(shape == Shape::One && matches!(of, Type::Message(_))) {
            return None;
        }
        let name = (!inlined).then(|| name.to_owned());
        Some(Self { number: number.parse().ok()?, name, omit_empty, shape, of })
    }
}

impl Type {
    fn parse(text: &str, names: &HashMap<&str, usize>) -> Option<Self> {
        Some(match text {
            "string" => Self::String,
            "bytes" => Self::Bytes,
            "bool" => Self::Bool,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "double" => Self::Double,
            "time" => Self::Time,
            "microtime" => Self::MicroTime,
            "quantity" => Self::Quantity,
            "intstr" => Self::IntOrString,
            "json" => Self::Json,
            "strings" => Self::Strings,
            name => Self::Message(*names.get(name)?),
        })
    }
}
