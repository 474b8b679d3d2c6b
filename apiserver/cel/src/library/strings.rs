//! Version 2 of cel-go's strings extension, and `jsonpatch.escapeKey`. Indexes count characters.

use crate::meter::{Meter, Outcome, STEP, failure, no_overload};
use crate::value::{List, Val};

/// The most digits that a formatting clause may request.
const MAX_PRECISION: usize = 1000;

pub(super) fn call<'a>(name: &str, args: &[Val<'a>], meter: &mut Meter) -> Outcome<Option<Val<'a>>> {
    let (text, args): (&str, _) = match (name, args) {
        ("join", [Val::List(list)]) => return join(list, "", meter).map(Some),
        ("join", [Val::List(list), Val::String(separator)]) => return join(list, separator, meter).map(Some),
        (_, [Val::String(text), rest @ ..]) => (text, rest),
        _ => return Ok(None),
    };
    Ok(Some(match (name, args) {
        ("contains", [Val::String(part)]) => Val::Bool(text.contains(&**part)),
        ("lowerAscii", []) => Val::string(text.to_ascii_lowercase()),
        ("upperAscii", []) => Val::string(text.to_ascii_uppercase()),
        ("trim", []) => Val::string(text.trim()),
        ("strings.quote", []) => Val::string(quote(text)),
        ("jsonpatch.escapeKey", []) => Val::string(text.replace('~', "~0").replace('/', "~1")),
        ("charAt", [Val::Int(index)]) => {
            Val::string(text[offset(text, *index)?..].chars().take(1).collect::<String>())
        }
        ("substring", [Val::Int(start)]) => Val::string(&text[offset(text, *start)?..]),
        ("substring", [Val::Int(start), Val::Int(end)]) => {
            let part = text.get(offset(text, *start)?..offset(text, *end)?);
            Val::string(
                part.ok_or_else(|| failure(format!("invalid substring range. start: {start}, end: {end}")))?,
            )
        }
        ("indexOf", [Val::String(part)]) => position(text, text.find(&**part)),
        ("lastIndexOf", [Val::String(part)]) => position(text, text.rfind(&**part)),
        ("indexOf" | "lastIndexOf", [Val::String(part), Val::Int(from)]) if part.is_empty() => {
            Val::Int(*from)
        }
        ("indexOf" | "lastIndexOf", [Val::String(_), Val::Int(from @ 0..)])
            if *from as usize >= text.chars().count() =>
        {
            Val::Int(-1)
        }
        ("indexOf", [Val::String(part), Val::Int(from)]) => {
            let from = offset(text, *from)?;
            position(text, text[from..].find(&**part).map(|found| from + found))
        }
        ("lastIndexOf", [Val::String(part), Val::Int(from)]) => {
            let end = text.floor_char_boundary(offset(text, *from)? + part.len());
            position(text, text[..end].rfind(&**part))
        }
        ("replace", [Val::String(old), Val::String(new), rest @ ..]) => {
            let count = text.matches(&**old).take(limit(rest)?).count();
            meter.work(count.saturating_mul(new.len() + STEP))?;
            Val::string(text.replacen(&**old, new, count))
        }
        ("split", [Val::String(separator), rest @ ..]) => {
            let limit = limit(rest)?;
            if separator.is_empty() {
                let pieces = text.char_indices().take(limit).enumerate();
                collect(
                    pieces.map(
                        |(count, (at, c))| {
                            if count + 1 == limit { &text[at..] } else { &text[at..at + c.len_utf8()] }
                        },
                    ),
                    meter,
                )?
            } else {
                collect(text.splitn(limit, &**separator), meter)?
            }
        }
        ("format", [Val::List(values)]) => Val::string(interpolate(text, values, meter)?),
        _ => return Ok(None),
    }))
}

/// Reads an optional last argument that limits the number of results. A negative one means no limit.
pub(super) fn limit(rest: &[Val<'_>]) -> Outcome<usize> {
    match rest {
        [] => Ok(usize::MAX),
        [Val::Int(limit)] => Ok(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => Err(no_overload()),
    }
}

fn collect<'a, 't>(pieces: impl Iterator<Item = &'t str>, meter: &mut Meter) -> Outcome<Val<'a>> {
    Val::list(pieces.map(|piece| meter.work(2 * STEP).map(|()| Val::string(piece))).collect::<Outcome<_>>()?)
}

/// Converts a character index, which may be the length, to a byte offset.
fn offset(text: &str, index: i64) -> Outcome<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    usize::try_from(index)
        .ok()
        .and_then(|index| offsets.nth(index))
        .ok_or_else(|| failure(format!("index out of range: {index}")))
}

fn position<'a>(text: &str, offset: Option<usize>) -> Val<'a> {
    Val::Int(offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

fn join<'a>(list: &List<'a>, separator: &str, meter: &mut Meter) -> Outcome<Val<'a>> {
    let items = list.items(meter)?;
    let mut parts: Vec<&str> = Vec::new();
    for item in &items {
        let Val::String(text) = item else { return Err(no_overload()) };
        meter.work(text.len() + separator.len())?;
        parts.push(text);
    }
    Ok(Val::string(parts.join(separator)))
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '\x07'..='\r' => quoted.extend(['\\', char::from(b"abtnvfr"[c as usize - 7])]),
            '\\' | '"' => quoted.extend(['\\', c]),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

fn interpolate(template: &str, values: &List<'_>, meter: &mut Meter) -> Outcome<String> {
    let (mut out, mut chars, mut next) = (String::new(), template.chars().peekable(), 0);
    while let Some(c) = chars.next() {
        if c != '%' || chars.next_if_eq(&'%').is_some() {
            out.push(c);
            continue;
        }
        let mut precision = Some(6);
        if chars.next_if_eq(&'.').is_some() {
            precision =
                std::iter::from_fn(|| chars.next_if(char::is_ascii_digit)).collect::<String>().parse().ok();
        }
        let precision = precision
            .filter(|digits| *digits <= MAX_PRECISION)
            .ok_or_else(|| failure("could not parse formatting clause: invalid precision"))?;
        let verb = chars.next().ok_or_else(|| failure("unexpected end of string"))?;
        let clause = clause(verb, precision, &values.get(next, meter)?, meter)?;
        // The exact digits of a floating-point number take arithmetic on big integers.
        meter.work(clause.len() * if matches!(verb, 'e' | 'f') { STEP } else { 1 })?;
        out += &clause;
        next += 1;
    }
    Ok(out)
}

fn clause(verb: char, precision: usize, value: &Val<'_>, meter: &mut Meter) -> Outcome<String> {
    let integer = match value {
        Val::Int(value) => Some((if *value < 0 { "-" } else { "" }, value.unsigned_abs())),
        Val::Uint(value) => Some(("", *value)),
        Val::Bool(value) if verb == 'b' => Some(("", u64::from(*value))),
        _ => None,
    };
    Ok(match (verb, value, integer) {
        ('s', ..) => display(value, false, meter)?,
        ('d', _, Some((sign, magnitude))) => format!("{sign}{magnitude}"),
        ('b', _, Some((sign, magnitude))) => format!("{sign}{magnitude:b}"),
        ('o', _, Some((sign, magnitude))) => format!("{sign}{magnitude:o}"),
        ('x', _, Some((sign, magnitude))) => format!("{sign}{magnitude:x}"),
        ('x', Val::String(text), _) => hex::encode(text.as_bytes()),
        ('x', Val::Bytes(bytes), _) => hex::encode(bytes),
        ('X', ..) => clause('x', precision, value, meter)?.to_ascii_uppercase(),
        ('f', Val::Double(value), _) => format!("{value:.precision$}"),
        ('e', Val::Double(value), _) => scientific(*value, precision),
        _ => {
            return Err(failure(format!(
                "error during formatting: clause %{verb} cannot format a value of type {}",
                value.type_name()
            )));
        }
    })
}

/// Formats a number for `%e` as upstream's English locale does, with a superscript exponent.
fn scientific(value: f64, precision: usize) -> String {
    let plain = format!("{value:.precision$e}");
    let Some((mantissa, exponent)) = plain.split_once('e') else { return plain };
    let sign = if exponent.starts_with('-') { "⁻" } else { "" };
    let raise = |digit: char| "⁰¹²³⁴⁵⁶⁷⁸⁹".chars().nth(digit.to_digit(10)? as usize);
    let digits: String =
        format!("{:0>2}", exponent.trim_start_matches('-')).chars().filter_map(raise).collect();
    format!("{mantissa}×10{sign}{digits}")
}

/// Formats a value for `%s`. Values inside a list or a map are written as literals.
fn display(value: &Val<'_>, nested: bool, meter: &mut Meter) -> Outcome<String> {
    let text = match value {
        Val::Null => "null".to_owned(),
        Val::Type(name) => name.to_string(),
        Val::String(text) if nested => quote(text),
        Val::Double(number) if nested && number.is_finite() => format!("{number:.6}"),
        Val::Double(_) if nested => quote(&value.to_text()?),
        Val::Bytes(_) if nested => format!("b{}", quote(&value.to_text()?)),
        Val::Duration(_) if nested => format!("duration({})", quote(&value.to_text()?)),
        Val::Timestamp(_) if nested => format!("timestamp({})", quote(&value.to_text()?)),
        Val::List(list) => {
            let items = list
                .items(meter)?
                .iter()
                .map(|item| display(item, true, meter))
                .collect::<Outcome<Vec<_>>>()?;
            format!("[{}]", items.join(", "))
        }
        Val::Map(map) => {
            let mut entries = Vec::new();
            for key in map.keys() {
                let value = map.get(&key, meter)?.unwrap_or(Val::Null);
                entries.push(format!("{}:{}", display(&key, true, meter)?, display(&value, true, meter)?));
            }
            entries.sort();
            format!("{{{}}}", entries.join(", "))
        }
        other => other.to_text()?,
    };
    meter.work(STEP + text.len())?;
    Ok(text)
}
