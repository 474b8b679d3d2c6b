//! Run-time values. Lists and maps of the input are views of its JSON; their elements are converted on access.

pub(crate) mod authz;
pub(crate) mod semver;
pub(crate) mod time;
pub(crate) mod url;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Deref;
use std::rc::Rc;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use ipnet::IpNet;
use jiff::civil::DateTime;
use resources::Quantity;
use serde_json::Value;

use self::authz::{Decision, Query};
use self::semver::Semver;
use self::url::Url;
use crate::decl::{Decl, Form, ListType, unescape};
use crate::meter::{Meter, Outcome, PARSE_WORK, STEP, failure, no_overload};
use crate::types::Type;

/// The limit for the nesting of constructed values, which bounds every recursion over them.
const MAX_DEPTH: usize = 64;

#[derive(Clone)]
pub(crate) enum Val<'a> {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Text<'a>),
    Bytes(Arc<[u8]>),
    /// In nanoseconds.
    Duration(i64),
    /// In UTC.
    Timestamp(DateTime),
    List(List<'a>),
    Map(Map<'a>),
    /// A list of at most one element.
    Optional(List<'a>),
    Type(Arc<str>),
    Quantity(Rc<Quantity>),
    Ip(IpAddr),
    Cidr(IpNet),
    Url(Rc<Url>),
    Semver(Rc<Semver>),
    Format(&'static str),
    Query(Rc<Query>),
    Decision(Rc<Decision>),
    /// The `variables` of a policy, which are evaluated on first access.
    Variables,
}

#[derive(Clone)]
pub(crate) enum Text<'a> {
    Borrowed(&'a str),
    Shared(Arc<str>),
}

impl Deref for Text<'_> {
    type Target = str;

    fn deref(&self) -> &str {
        match self {
            Self::Borrowed(text) => text,
            Self::Shared(text) => text,
        }
    }
}

#[derive(Clone)]
pub(crate) enum List<'a> {
    Json(&'a [Value], Option<Decl>),
    /// The elements and the depth of their nesting.
    Built(Rc<Vec<Val<'a>>>, usize),
}

#[derive(Clone)]
pub(crate) enum Map<'a> {
    Json(&'a serde_json::Map<String, Value>, Option<Decl>),
    Built(Rc<BuiltMap<'a>>),
}

pub(crate) struct BuiltMap<'a> {
    entries: BTreeMap<Key, Val<'a>>,
    /// The type of an object initializer.
    type_name: Option<Arc<str>>,
    depth: usize,
}

/// A map key. Numbers of different types are the same key if they are equal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Key {
    Bool(bool),
    Number(i128),
    String(Arc<str>),
}

impl Key {
    pub(crate) fn of(value: &Val<'_>) -> Outcome<Self> {
        Ok(match value {
            Val::Bool(value) => Self::Bool(*value),
            Val::Int(value) => Self::Number((*value).into()),
            Val::Uint(value) => Self::Number((*value).into()),
            Val::Double(value) if value.fract() == 0.0 => Self::Number(*value as i128),
            Val::String(Text::Shared(text)) => Self::String(text.clone()),
            Val::String(text) => Self::String((**text).into()),
            other => return Err(failure(format!("unsupported key type: {}", other.type_name()))),
        })
    }

    fn value<'a>(&self) -> Val<'a> {
        match self {
            Self::Bool(value) => Val::Bool(*value),
            Self::Number(value) => i64::try_from(*value).map_or(Val::Uint(*value as u64), Val::Int),
            Self::String(text) => Val::String(Text::Shared(text.clone())),
        }
    }
}

fn depth_above<'v, 'a: 'v>(values: impl Iterator<Item = &'v Val<'a>>) -> Outcome<usize> {
    let depths = values.map(|value| match value {
        Val::List(List::Built(_, depth)) | Val::Optional(List::Built(_, depth)) => *depth,
        Val::Map(Map::Built(map)) => map.depth,
        _ => 0,
    });
    let depth = depths.max().unwrap_or(0) + 1;
    if depth > MAX_DEPTH {
        Err(failure(format!("value is nested more than {MAX_DEPTH} levels deep")))
    } else {
        Ok(depth)
    }
}

/// Formats a number as Go's `%g` does.
fn format_double(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    if let Some((mantissa, exponent)) = format!("{value:e}").split_once('e')
        && let Ok(exponent @ (..-4 | 6..)) = exponent.parse::<i32>()
    {
        return format!("{mantissa}e{exponent:+03}");
    }
    value.to_string()
}

impl<'a> List<'a> {
    fn new(items: Vec<Val<'a>>) -> Outcome<Self> {
        let depth = depth_above(items.iter())?;
        Ok(Self::Built(Rc::new(items), depth))
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Json(items, _) => items.len(),
            Self::Built(items, _) => items.len(),
        }
    }

    pub(crate) fn get(&self, index: usize, meter: &mut Meter) -> Outcome<Val<'a>> {
        meter.work(STEP)?;
        match self {
            Self::Json(items, decl) => items
                .get(index)
                .map(|item| Val::from_json(item, decl.as_ref().and_then(Decl::element), meter)),
            Self::Built(items, _) => items.get(index).cloned().map(Ok),
        }
        .unwrap_or_else(|| Err(failure(format!("index out of bounds: {index}"))))
    }

    pub(crate) fn first(&self, meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
        (self.len() > 0).then(|| self.get(0, meter)).transpose()
    }

    pub(crate) fn items(&self, meter: &mut Meter) -> Outcome<Vec<Val<'a>>> {
        (0..self.len()).map(|index| self.get(index, meter)).collect()
    }

    pub(crate) fn list_type(&self) -> &ListType {
        match self {
            Self::Json(_, Some(decl)) => &decl.0.list_type,
            _ => &ListType::Atomic,
        }
    }

    pub(crate) fn contains(&self, wanted: &Val<'a>, meter: &mut Meter) -> Outcome<bool> {
        for index in 0..self.len() {
            if self.get(index, meter)?.equals(wanted, meter)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns what identifies an element within this set or map list.
    pub(crate) fn identity(&self, item: &Val<'a>, meter: &mut Meter) -> Outcome<String> {
        let (ListType::Map(keys), Val::Map(fields)) = (self.list_type(), item) else {
            return Ok(item.to_json(meter)?.to_string());
        };
        let key = |name: &String| fields.get(&Val::string(name), meter)?.unwrap_or(Val::Null).to_json(meter);
        Ok(Value::Array(keys.iter().map(key).collect::<Outcome<_>>()?).to_string())
    }

    /// Compares two lists. The order is irrelevant if this one is a set or a map list.
    fn equals(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        if self.len() != other.len() {
            return Ok(false);
        }
        let mut positions = BTreeMap::new();
        let ordered = *self.list_type() == ListType::Atomic;
        for index in (0..self.len()).take_while(|_| !ordered) {
            positions.insert(self.identity(&self.get(index, meter)?, meter)?, index);
        }
        for index in 0..other.len() {
            let item = other.get(index, meter)?;
            let position =
                if ordered { Some(index) } else { positions.get(&self.identity(&item, meter)?).copied() };
            match position {
                Some(position) if self.get(position, meter)?.equals(&item, meter)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

impl<'a> Map<'a> {
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Json(entries, _) => entries.len(),
            Self::Built(map) => map.entries.len(),
        }
    }

    pub(crate) fn keys(&self) -> Box<dyn Iterator<Item = Val<'a>> + '_> {
        match self {
            Self::Json(entries, _) => {
                let entries: &'a serde_json::Map<String, Value> = entries;
                Box::new(entries.keys().map(|key| Val::String(Text::Borrowed(key))))
            }
            Self::Built(map) => Box::new(map.entries.keys().map(Key::value)),
        }
    }

    pub(crate) fn get(&self, key: &Val<'_>, meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
        meter.work(STEP + key.byte_len())?;
        match (self, key) {
            (Self::Json(entries, decl), Val::String(name)) => {
                let decl = decl.as_ref().and_then(|decl| decl.element().or_else(|| decl.property(name)));
                entries.get(&**name).map(|value| Val::from_json(value, decl, meter)).transpose()
            }
            (Self::Json(..), _) => Ok(None),
            (Self::Built(map), _) => Ok(map.entries.get(&Key::of(key)?).cloned()),
        }
    }

    /// Like [`Map::get`], but with the default of a map that has one.
    pub(crate) fn index(&self, key: &Val<'_>, meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
        match (self.get(key, meter)?, self) {
            (None, Self::Json(_, Some(decl))) if decl.0.form == Form::Domains => {
                Val::map(BTreeMap::new(), None).map(Some)
            }
            (found, _) => Ok(found),
        }
    }

    /// Selects a field. In a declared object, its name is escaped and a null counts as absent.
    pub(crate) fn field(&self, name: &str, meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
        if !matches!(self, Self::Json(_, Some(decl)) if matches!(decl.0.ty, Type::Object(_))) {
            return self.index(&Val::String(Text::Borrowed(name)), meter);
        }
        let value = self.get(&Val::String(Text::Borrowed(&unescape(name))), meter)?;
        Ok(value.filter(|value| !matches!(value, Val::Null)))
    }

    fn equals(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        if self.len() != other.len() {
            return Ok(false);
        }
        for key in self.keys() {
            match (self.get(&key, meter)?, other.get(&key, meter)?) {
                (Some(left), Some(right)) if left.equals(&right, meter)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }
}

impl<'a> Val<'a> {
    pub(crate) fn string(text: impl AsRef<str>) -> Self {
        Self::String(Text::Shared(text.as_ref().into()))
    }

    pub(crate) fn list(items: Vec<Self>) -> Outcome<Self> {
        List::new(items).map(Self::List)
    }

    pub(crate) fn optional(value: Option<Self>) -> Outcome<Self> {
        List::new(value.into_iter().collect()).map(Self::Optional)
    }

    pub(crate) fn map(entries: BTreeMap<Key, Self>, type_name: Option<Arc<str>>) -> Outcome<Self> {
        let depth = depth_above(entries.values())?;
        Ok(Self::Map(Map::Built(Rc::new(BuiltMap { entries, type_name, depth }))))
    }

    /// Reads JSON as a value of the declared type, or of the type that its syntax suggests.
    pub(crate) fn from_json(json: &'a Value, decl: Option<&Decl>, meter: &mut Meter) -> Outcome<Self> {
        let ty = decl.map_or(&Type::Dyn, |decl| &decl.0.ty);
        let form = decl.map_or(Form::Plain, |decl| decl.0.form);
        Ok(match json {
            Value::String(text) if form == Form::Quantity => {
                meter.work(text.len())?;
                Self::Quantity(Rc::new(Quantity::parse(text).map_err(failure)?))
            }
            Value::Object(attribute) if form == Form::Attribute => match attribute.iter().next() {
                Some((name, Value::String(text))) if name == "version" => {
                    let version =
                        Semver::parse(text, false).ok_or_else(|| failure("invalid semantic version"))?;
                    Self::Semver(Rc::new(version))
                }
                Some((_, value)) => Self::from_json(value, None, meter)?,
                None => Self::Null,
            },
            Value::Null => Self::Null,
            Value::Bool(value) => Self::Bool(*value),
            Value::Number(number) => match (number.as_i64(), number.as_f64().unwrap_or(f64::NAN), ty) {
                (_, value, Type::Double) => Self::Double(value),
                (Some(value), ..) => Self::Int(value),
                (_, value, Type::Int) if value.fract() == 0.0 => Self::Int(value as i64),
                (_, value, _) => Self::Double(value),
            },
            Value::String(text) if matches!(ty, Type::Bytes | Type::Duration | Type::Timestamp) => {
                meter.work(text.len() * if matches!(ty, Type::Duration) { PARSE_WORK } else { 1 })?;
                match ty {
                    Type::Bytes => BASE64_STANDARD.decode(text).ok().map(|bytes| Self::Bytes(bytes.into())),
                    Type::Duration => time::parse_schema_duration(text).map(Self::Duration),
                    _ => time::parse_timestamp(text).or_else(|| time::parse_date(text)).map(Self::Timestamp),
                }
                .ok_or_else(|| failure(format!("Invalid {ty} formatted string {text}")))?
            }
            Value::String(text) => Self::String(Text::Borrowed(text)),
            Value::Array(items) => Self::List(List::Json(items, decl.cloned())),
            Value::Object(entries) => Self::Map(Map::Json(entries, decl.cloned())),
        })
    }

    pub(crate) fn to_json(&self, meter: &mut Meter) -> Outcome<Value> {
        meter.work(3 * STEP + self.byte_len())?;
        Ok(match self {
            Self::Null => Value::Null,
            Self::Bool(value) => (*value).into(),
            Self::Int(value) => (*value).into(),
            Self::Uint(value) => (*value).into(),
            Self::Double(value) => (*value).into(),
            Self::Bytes(bytes) => BASE64_STANDARD.encode(bytes).into(),
            Self::List(list) => {
                list.items(meter)?.iter().map(|item| item.to_json(meter)).collect::<Outcome<_>>()?
            }
            Self::Optional(value) => value.first(meter)?.unwrap_or(Self::Null).to_json(meter)?,
            Self::Map(map) => {
                // The smallest node of a JSON object has room for eleven entries.
                meter.work(24 * STEP)?;
                let mut object = serde_json::Map::new();
                for key in map.keys() {
                    object
                        .insert(key.to_text()?, map.get(&key, meter)?.unwrap_or(Self::Null).to_json(meter)?);
                }
                Value::Object(object)
            }
            other => {
                Value::String(other.to_text().map_err(|_| {
                    failure(format!("a value of type {} has no JSON form", other.type_name()))
                })?)
            }
        })
    }

    /// Implements the `string()` conversion.
    pub(crate) fn to_text(&self) -> Outcome<String> {
        Ok(match self {
            Self::Bool(value) => value.to_string(),
            Self::Int(value) => value.to_string(),
            Self::Uint(value) => value.to_string(),
            Self::Double(value) => format_double(*value),
            Self::String(text) => text.to_string(),
            Self::Bytes(bytes) => String::from_utf8(bytes.to_vec())
                .map_err(|_| failure("invalid UTF-8 in bytes, cannot convert to string"))?,
            Self::Duration(nanos) => format!("{}s", time::seconds(*nanos)),
            Self::Timestamp(time) => format!("{time}Z"),
            Self::Ip(address) => address.to_string(),
            Self::Cidr(network) => network.to_string(),
            _ => return Err(no_overload()),
        })
    }

    /// Returns the number of bytes of text that the value holds itself.
    pub(crate) fn byte_len(&self) -> usize {
        match self {
            Self::String(text) => text.len(),
            Self::Bytes(bytes) => bytes.len(),
            Self::Url(url) => url.len,
            Self::Semver(version) => version.pre_release.len(),
            Self::Query(query) => query.len,
            _ => 0,
        }
    }

    pub(crate) fn type_name(&self) -> &str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Timestamp(_) => "google.protobuf.Timestamp",
            Self::List(_) => "list",
            Self::Map(Map::Built(map)) => map.type_name.as_deref().unwrap_or("map"),
            Self::Map(_) | Self::Variables => "map",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(_) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Semver(_) => "kubernetes.Semver",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Query(_) => "kubernetes.authorization.Authorizer",
            Self::Decision(_) => "kubernetes.authorization.Decision",
        }
    }

    pub(crate) fn equals(&self, other: &Self, meter: &mut Meter) -> Outcome<bool> {
        Ok(match (self, other) {
            (Self::Null, Self::Null) => true,
            (Self::List(a), Self::List(b)) | (Self::Optional(a), Self::Optional(b)) => a.equals(b, meter)?,
            (Self::Map(a), Self::Map(b)) => a.equals(b, meter)?,
            (Self::Type(a), Self::Type(b)) => a == b,
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a), Self::Cidr(b)) => a == b,
            (Self::Format(a), Self::Format(b)) => a == b,
            _ => {
                meter.work(self.byte_len().min(other.byte_len()))?;
                matches!((self, other), (Self::Url(a), Self::Url(b)) if a == b)
                    || self.order(other) == Some(Ordering::Equal)
            }
        })
    }

    pub(crate) fn compare(&self, other: &Self, meter: &mut Meter) -> Outcome<Ordering> {
        meter.work(STEP + self.byte_len().min(other.byte_len()))?;
        self.order(other).ok_or_else(no_overload)
    }

    pub(crate) fn order(&self, other: &Self) -> Option<Ordering> {
        Some(match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => a.cmp(b),
            (Self::Int(a), Self::Int(b)) | (Self::Duration(a), Self::Duration(b)) => a.cmp(b),
            (Self::Uint(a), Self::Uint(b)) => a.cmp(b),
            (Self::Int(a), Self::Uint(b)) => i128::from(*a).cmp(&i128::from(*b)),
            (Self::Double(a), Self::Double(b)) => a.partial_cmp(b)?,
            (Self::Double(a), Self::Int(b)) => a.partial_cmp(&(*b as f64))?,
            (Self::Double(a), Self::Uint(b)) => a.partial_cmp(&(*b as f64))?,
            (Self::Uint(_), Self::Int(_)) | (Self::Int(_) | Self::Uint(_), Self::Double(_)) => {
                other.order(self)?.reverse()
            }
            (Self::String(a), Self::String(b)) => (**a).cmp(b),
            (Self::Bytes(a), Self::Bytes(b)) => a.cmp(b),
            (Self::Timestamp(a), Self::Timestamp(b)) => a.cmp(b),
            (Self::Quantity(a), Self::Quantity(b)) => a.cmp(b),
            (Self::Semver(a), Self::Semver(b)) => a.precedence(b),
            _ => return None,
        })
    }
}
