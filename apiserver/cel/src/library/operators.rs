//! Arithmetic, comparison and indexing, and the functions whose time does not depend on their whole receiver.

use std::collections::BTreeMap;

use jiff::SignedDuration;

use crate::decl::ListType;
use crate::meter::{Meter, Outcome, failure, no_overload};
use crate::value::time;
use crate::value::{Key, List, Val};

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    Ok(Some(match (name, args) {
        ("_==_", [a, b]) => Val::Bool(a.equals(b, meter)?),
        ("_!=_", [a, b]) => Val::Bool(!a.equals(b, meter)?),
        ("_<_" | "isLessThan", [a, b]) => Val::Bool(a.compare(b, meter)?.is_lt()),
        ("_<=_", [a, b]) => Val::Bool(a.compare(b, meter)?.is_le()),
        ("_>_" | "isGreaterThan", [a, b]) => Val::Bool(a.compare(b, meter)?.is_gt()),
        ("_>=_", [a, b]) => Val::Bool(a.compare(b, meter)?.is_ge()),
        ("compareTo", [a, b]) => Val::Int(a.compare(b, meter)? as i64),
        ("!_", [Val::Bool(value)]) => Val::Bool(!value),
        ("-_", [Val::Double(value)]) => Val::Double(-value),
        ("-_", [value]) => arithmetic("_-_", &Val::Int(0), value, meter)?,
        ("_+_" | "_-_" | "_*_" | "_/_" | "_%_", [a, b]) => arithmetic(name, a, b, meter)?,
        ("@in", [item, Val::List(list)]) => Val::Bool(list.contains(item, meter)?),
        ("@in", [key, Val::Map(map)]) => Val::Bool(map.get(key, meter)?.is_some()),
        ("_[_]" | "_[?_]", [Val::Optional(container), key]) => match container.first(meter)? {
            Some(container) => Val::optional(index(&container, key, meter)?)?,
            None => Val::optional(None)?,
        },
        ("_[?_]", [container, key]) => Val::optional(index(container, key, meter)?)?,
        ("_[_]", [container, key]) => match (index(container, key, meter)?, container) {
            (Some(value), _) => value,
            (None, Val::List(_)) => return Err(failure(format!("index out of bounds: {}", key.to_text()?))),
            (None, _) => return Err(failure(format!("no such key: {}", key.to_text()?))),
        },
        ("startsWith" | "endsWith", [Val::String(text), Val::String(affix)]) => {
            meter.work(affix.len())?;
            Val::Bool(if name == "startsWith" {
                text.starts_with(&**affix)
            } else {
                text.ends_with(&**affix)
            })
        }
        _ => return Ok(None),
    }))
}

fn index<'a>(container: &Val<'a>, key: &Val<'a>, meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    match container {
        Val::Map(map) => map.index(key, meter),
        Val::List(list) => {
            let Key::Number(position) = Key::of(key)? else { return Err(no_overload()) };
            let position = usize::try_from(position).ok().filter(|position| *position < list.len());
            position.map(|position| list.get(position, meter)).transpose()
        }
        _ => Err(no_overload()),
    }
}

pub(super) fn arithmetic<'a>(
    operator: &str,
    a: &Val<'a>,
    b: &Val<'a>,
    meter: &mut Meter,
) -> Outcome<Val<'a>> {
    meter.work(a.byte_len() + b.byte_len())?;
    Ok(match (operator, a, b) {
        ("_%_", Val::Int(i64::MIN), Val::Int(-1)) => return Err(failure("integer overflow")),
        (_, Val::Int(a), Val::Int(b)) => Val::Int(integer(operator, *a, *b)?),
        (_, Val::Uint(a), Val::Uint(b)) => Val::Uint(integer(operator, *a, *b)?),
        ("_+_", Val::Double(a), Val::Double(b)) => Val::Double(a + b),
        ("_-_", Val::Double(a), Val::Double(b)) => Val::Double(a - b),
        ("_*_", Val::Double(a), Val::Double(b)) => Val::Double(a * b),
        ("_/_", Val::Double(a), Val::Double(b)) => Val::Double(a / b),
        ("_+_", Val::String(a), Val::String(b)) => Val::string([&**a, &**b].concat()),
        ("_+_", Val::Bytes(a), Val::Bytes(b)) => Val::Bytes([&**a, &**b].concat().into()),
        ("_+_", Val::List(a), Val::List(b)) => concatenate(a, b, meter)?,
        ("_+_" | "_-_", Val::Duration(a), Val::Duration(b)) => Val::Duration(integer(operator, *a, *b)?),
        ("_+_" | "_-_", Val::Timestamp(time), Val::Duration(nanos))
        | ("_+_", Val::Duration(nanos), Val::Timestamp(time)) => {
            let shift = SignedDuration::from_nanos(integer(operator, 0, *nanos)?);
            Val::Timestamp(time::add(*time, shift)?)
        }
        ("_-_", Val::Timestamp(a), Val::Timestamp(b)) => {
            Val::Duration(narrow(Some(a.duration_since(*b).as_nanos()))?)
        }
        _ => return Err(no_overload()),
    })
}

fn integer<T: Into<i128> + TryFrom<i128>>(operator: &str, a: T, b: T) -> Outcome<T> {
    let (a, b): (i128, i128) = (a.into(), b.into());
    narrow(match operator {
        "_+_" => a.checked_add(b),
        "_-_" => a.checked_sub(b),
        "_*_" => a.checked_mul(b),
        "_/_" => Some(a.checked_div(b).ok_or_else(|| failure("division by zero"))?),
        _ => Some(a.checked_rem(b).ok_or_else(|| failure("modulus by zero"))?),
    })
}

pub(super) fn narrow<T: TryFrom<i128>>(value: Option<i128>) -> Outcome<T> {
    value.and_then(|value| T::try_from(value).ok()).ok_or_else(|| failure("integer overflow"))
}

/// Appends `b` to `a`. If `a` is a set or a map list, an element of `b` replaces the one with the same identity.
fn concatenate<'a>(a: &List<'a>, b: &List<'a>, meter: &mut Meter) -> Outcome<Val<'a>> {
    let mut items = a.items(meter)?;
    items.extend(b.items(meter)?);
    if *a.list_type() == ListType::Atomic {
        return Val::list(items);
    }
    let (mut merged, mut positions) = (Vec::new(), BTreeMap::new());
    for item in items {
        let position = *positions.entry(a.identity(&item, meter)?).or_insert(merged.len());
        match merged.get_mut(position) {
            Some(existing) => *existing = item,
            None => merged.push(item),
        }
    }
    Val::list(merged)
}
