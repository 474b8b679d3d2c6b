//! Kubernetes' list library, and cel-go's lists and sets extensions.

use std::cmp::Ordering;

use super::operators::arithmetic;
use crate::meter::{Meter, Outcome, STEP, failure, no_overload};
use crate::value::{List, Val};

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let (list, args) = match (name, args) {
        ("lists.range", [Val::Int(end @ ..0)]) => {
            return Err(failure(format!("lists.range: size must be non-negative, got {end}")));
        }
        ("lists.range", [Val::Int(end)]) => {
            meter.cost(end.unsigned_abs())?;
            return Val::list((0..*end).map(Val::Int).collect()).map(Some);
        }
        (_, [Val::List(list), rest @ ..]) => (list, rest),
        ("includes", [value, wanted]) => return Ok(Some(Val::Bool(value.equals(wanted, meter)?))),
        _ => return Ok(None),
    };
    Ok(Some(match (name, args) {
        ("first", []) => Val::optional(list.first(meter)?)?,
        ("last", []) => {
            Val::optional(list.len().checked_sub(1).map(|last| list.get(last, meter)).transpose()?)?
        }
        ("isSorted", []) => {
            let mut sorted = true;
            for pair in list.items(meter)?.windows(2) {
                sorted &= pair[0].compare(&pair[1], meter)?.is_le();
            }
            Val::Bool(sorted)
        }
        ("sum", []) => {
            let mut items = list.items(meter)?.into_iter();
            let first = items.next().unwrap_or(Val::Int(0));
            items.try_fold(first, |sum, item| arithmetic("_+_", &sum, &item, meter))?
        }
        ("min" | "max", []) => {
            let better = if name == "min" { Ordering::Less } else { Ordering::Greater };
            let mut best =
                list.first(meter)?.ok_or_else(|| failure(format!("{name} called on empty list")))?;
            for item in list.items(meter)? {
                if item.compare(&best, meter)? == better {
                    best = item;
                }
            }
            best
        }
        ("indexOf" | "lastIndexOf", [wanted]) => {
            for step in 0..list.len() {
                let index = if name == "indexOf" { step } else { list.len() - 1 - step };
                if list.get(index, meter)?.equals(wanted, meter)? {
                    return Ok(Some(Val::Int(index as i64)));
                }
            }
            Val::Int(-1)
        }
        ("includes", [wanted]) => Val::Bool(list.contains(wanted, meter)?),
        ("reverse", []) => Val::list(list.items(meter)?.into_iter().rev().collect())?,
        ("sort", []) => {
            sort_by_key(list.items(meter)?.into_iter().map(|item| (item.clone(), item)).collect(), meter)?
        }
        ("distinct", []) => {
            let mut distinct: Vec<Val<'a>> = Vec::new();
            'items: for item in list.items(meter)? {
                for seen in &distinct {
                    if seen.equals(&item, meter)? {
                        continue 'items;
                    }
                }
                distinct.push(item);
            }
            Val::list(distinct)?
        }
        ("slice", [Val::Int(start), Val::Int(end)]) => {
            if *start < 0 || start > end || *end > list.len() as i64 {
                return Err(failure(format!("cannot slice({start}, {end}), list is length {}", list.len())));
            }
            Val::list((*start..*end).map(|index| list.get(index as usize, meter)).collect::<Outcome<_>>()?)?
        }
        ("flatten", []) => Val::list(flatten(list, 1, meter)?)?,
        ("flatten", [Val::Int(..0)]) => return Err(failure("level must be non-negative")),
        ("flatten", [Val::Int(depth)]) => Val::list(flatten(list, *depth, meter)?)?,
        ("optional.unwrap" | "unwrapOpt", []) => {
            let mut present = Vec::new();
            for item in list.items(meter)? {
                let Val::Optional(value) = item else { return Err(no_overload()) };
                present.extend(value.first(meter)?);
            }
            Val::list(present)?
        }
        ("sets.contains", [Val::List(other)]) => Val::Bool(shared(list, other, meter)? == other.len()),
        ("sets.intersects", [Val::List(other)]) => Val::Bool(shared(list, other, meter)? > 0),
        ("sets.equivalent", [Val::List(other)]) => {
            Val::Bool(shared(list, other, meter)? == other.len() && shared(other, list, meter)? == list.len())
        }
        _ => return Ok(None),
    }))
}

/// Counts the elements of `other` that are in `list`.
fn shared<'a>(list: &List<'a>, other: &List<'a>, meter: &mut Meter) -> Outcome<usize> {
    other.items(meter)?.iter().map(|item| list.contains(item, meter).map(usize::from)).sum()
}

fn flatten<'a>(list: &List<'a>, depth: i64, meter: &mut Meter) -> Outcome<Vec<Val<'a>>> {
    let mut flat = Vec::new();
    for item in list.items(meter)? {
        match item {
            Val::List(inner) if depth > 0 => flat.extend(flatten(&inner, depth - 1, meter)?),
            other => flat.push(other),
        }
    }
    Ok(flat)
}

/// Sorts pairs of a key and an element, and returns the elements.
pub(crate) fn sort_by_key<'a>(mut pairs: Vec<(Val<'a>, Val<'a>)>, meter: &mut Meter) -> Outcome<Val<'a>> {
    let comparisons = (pairs.len() + 1).ilog2() as usize;
    for (key, _) in &pairs {
        meter.work((STEP + key.byte_len()) * comparisons)?;
        // Sorting needs a total order, which excludes NaN and mixed types.
        if key.type_name() != pairs[0].0.type_name() || key.order(key).is_none() {
            return Err(failure("list elements must be comparable and have the same type"));
        }
    }
    pairs.sort_by(|(a, _), (b, _)| a.order(b).unwrap_or(Ordering::Equal));
    Val::list(pairs.into_iter().map(|(_, item)| item).collect())
}
