//! Sizes, type conversions and optional values.

use super::operators::narrow;
use crate::meter::{Meter, Outcome, failure};
use crate::value::Val;
use crate::value::time;

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let unparsable = || failure(format!("type conversion error from 'string' to '{name}'"));
    let truncate = |value: f64| (value > i64::MIN as f64).then_some(value as i128);
    Ok(Some(match (name, args) {
        ("size", [Val::String(text)]) => Val::Int(text.chars().count() as i64),
        ("size", [Val::Bytes(bytes)]) => Val::Int(bytes.len() as i64),
        ("size", [Val::List(list)]) => Val::Int(list.len() as i64),
        ("size", [Val::Map(map)]) => Val::Int(map.len() as i64),
        ("type", [value]) => Val::Type(value.type_name().into()),
        ("dyn", [value])
        | ("bool", [value @ Val::Bool(_)])
        | ("int", [value @ Val::Int(_)])
        | ("uint", [value @ Val::Uint(_)])
        | ("double", [value @ Val::Double(_)])
        | ("bytes", [value @ Val::Bytes(_)])
        | ("duration", [value @ Val::Duration(_)])
        | ("timestamp", [value @ Val::Timestamp(_)]) => value.clone(),
        ("bool", [Val::String(text)]) => match &**text {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => Val::Bool(true),
            "0" | "f" | "F" | "false" | "FALSE" | "False" => Val::Bool(false),
            _ => return Err(unparsable()),
        },
        ("int", [Val::Uint(value)]) => Val::Int(narrow(Some((*value).into()))?),
        ("int", [Val::Double(value)]) => Val::Int(narrow(truncate(*value))?),
        ("int", [Val::String(text)]) => Val::Int(text.parse().map_err(|_| unparsable())?),
        ("int", [Val::Duration(nanos)]) => Val::Int(*nanos),
        ("int", [Val::Timestamp(time)]) => Val::Int(time::unix_seconds(*time)),
        ("uint", [Val::Int(value)]) => Val::Uint(narrow(Some((*value).into()))?),
        ("uint", [Val::Double(..0.0)]) => return Err(failure("unsigned integer overflow")),
        ("uint", [Val::Double(value)]) => Val::Uint(narrow(truncate(*value))?),
        ("uint", [Val::String(text)]) => Val::Uint(text.parse().map_err(|_| unparsable())?),
        ("double", [Val::Int(value)]) => Val::Double(*value as f64),
        ("double", [Val::Uint(value)]) => Val::Double(*value as f64),
        ("double", [Val::String(text)]) => Val::Double(text.parse().map_err(|_| unparsable())?),
        ("string", [value]) => Val::string(value.to_text()?),
        ("bytes", [Val::String(text)]) => Val::Bytes(text.as_bytes().into()),
        ("optional.none", []) => Val::optional(None)?,
        ("optional.of", [value]) => Val::optional(Some(value.clone()))?,
        ("optional.ofNonZeroValue", [value]) => Val::optional((!is_zero(value)).then(|| value.clone()))?,
        ("hasValue", [Val::Optional(value)]) => Val::Bool(value.len() > 0),
        ("value", [Val::Optional(value)]) => {
            value.first(meter)?.ok_or_else(|| failure("optional.none() dereference"))?
        }
        _ => return Ok(None),
    }))
}

fn is_zero(value: &Val<'_>) -> bool {
    match value {
        Val::Null | Val::Bool(false) | Val::Int(0) | Val::Uint(0) | Val::Duration(0) | Val::Double(0.0) => {
            true
        }
        Val::String(_) | Val::Bytes(_) => value.byte_len() == 0,
        Val::Timestamp(time) => *time == time::ZERO,
        Val::List(list) => list.len() == 0,
        Val::Map(map) => map.len() == 0,
        _ => false,
    }
}
