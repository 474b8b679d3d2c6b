//! The JSONPath of printer columns. The upstream counterpart is `k8s.io/client-go/util/jsonpath`.
//!
//! Fields, indexes, slices without a step, wildcards and filters are supported. Recursive descent and unions are
//! not.

use std::cmp::Ordering;

use serde_json::Value;

/// A parsed path.
#[derive(Debug)]
pub(crate) struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    Index(i64),
    Slice(Option<i64>, Option<i64>),
    Wildcard,
    /// The items in which the path exists and, if given, compares to the literal with one of the orderings.
    Filter(JsonPath, Option<(&'static [Ordering], Value)>),
}

const OPERATORS: [(&str, &[Ordering]); 6] = [
    ("==", &[Ordering::Equal]),
    ("!=", &[Ordering::Less, Ordering::Greater]),
    ("<=", &[Ordering::Less, Ordering::Equal]),
    (">=", &[Ordering::Greater, Ordering::Equal]),
    ("<", &[Ordering::Less]),
    (">", &[Ordering::Greater]),
];

impl JsonPath {
    pub(crate) fn parse(mut rest: &str) -> Option<JsonPath> {
        let mut steps = Vec::new();
        while !rest.is_empty() {
            let step;
            (step, rest) = if let Some(filter) = rest.strip_prefix("[?(") {
                // A filter ends at the first `)]`, so filters cannot nest.
                let (filter, after) = filter.split_once(")]")?;
                (parse_filter(filter)?, after)
            } else if let Some(subscript) = rest.strip_prefix('[') {
                let (subscript, after) = subscript.split_once(']')?;
                (parse_subscript(subscript.trim())?, after)
            } else if rest.starts_with(".[") {
                rest = &rest[1..];
                continue;
            } else {
                parse_field(rest.strip_prefix('.')?)?
            };
            steps.push(step);
        }
        Some(JsonPath(steps))
    }

    /// Returns the field names of a path that consists of nothing else.
    pub(crate) fn fields(&self) -> Option<Vec<&str>> {
        self.0
            .iter()
            .map(|step| if let Step::Field(name) = step { Some(name.as_str()) } else { None })
            .collect()
    }

    /// Returns the first match.
    pub(crate) fn first<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        first(&self.0, value)
    }
}

fn first<'a>(steps: &[Step], value: &'a Value) -> Option<&'a Value> {
    let Some((step, rest)) = steps.split_first() else { return Some(value) };
    let descend = |child: &'a Value| first(rest, child);
    let offset = |index: i64, len: usize| match usize::try_from(index) {
        Ok(index) => Some(index),
        Err(_) => len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?),
    };
    match (step, value) {
        (Step::Field(name), _) => descend(value.get(name)?),
        (Step::Index(index), Value::Array(items)) => descend(items.get(offset(*index, items.len())?)?),
        (Step::Slice(start, end), Value::Array(items)) => {
            let start = offset(start.unwrap_or(0), items.len())?;
            let end = end.map_or(Some(items.len()), |end| offset(end, items.len()))?;
            items.get(start..end)?.iter().find_map(descend)
        }
        (Step::Wildcard, Value::Array(items)) => items.iter().find_map(descend),
        (Step::Wildcard, Value::Object(fields)) => fields.values().find_map(descend),
        (Step::Filter(path, test), Value::Array(items)) => {
            let passes = |found: &Value| {
                test.as_ref().is_none_or(|(accepted, literal)| {
                    compare(found, literal).is_some_and(|ordering| accepted.contains(&ordering))
                })
            };
            items.iter().filter(|item| path.first(item).is_some_and(passes)).find_map(descend)
        }
        _ => None,
    }
}

fn compare(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
        _ => a.as_f64()?.partial_cmp(&b.as_f64()?),
    }
}

fn parse_field(text: &str) -> Option<(Step, &str)> {
    let (mut name, mut end) = (String::new(), text.len());
    let mut chars = text.char_indices();
    while let Some((at, next)) = chars.next() {
        match next {
            '\\' => name.push(chars.next()?.1),
            '.' | '[' => {
                end = at;
                break;
            }
            _ => name.push(next),
        }
    }
    match name.as_str() {
        "" => None,
        "*" => Some((Step::Wildcard, &text[end..])),
        _ => Some((Step::Field(name), &text[end..])),
    }
}

fn unquote(text: &str) -> Option<&str> {
    ['\'', '"'].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn parse_subscript(text: &str) -> Option<Step> {
    if let Some(name) = unquote(text) {
        return Some(Step::Field(name.replace("\\.", ".")));
    }
    let bound = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
    match text.split_once(':') {
        Some((start, end)) => Some(Step::Slice(bound(start)?, bound(end)?)),
        None if text == "*" => Some(Step::Wildcard),
        None => text.parse().ok().map(Step::Index),
    }
}

fn parse_filter(text: &str) -> Option<Step> {
    let (left, comparison) = text.split_at(text.find(['=', '!', '<', '>']).unwrap_or(text.len()));
    let path = JsonPath::parse(left.trim().strip_prefix('@')?)?;
    if comparison.is_empty() {
        return Some(Step::Filter(path, None));
    }
    let (accepted, literal) = OPERATORS
        .into_iter()
        .find_map(|(operator, accepted)| Some((accepted, comparison.strip_prefix(operator)?.trim())))?;
    let literal = unquote(literal).map(Value::from).or_else(|| serde_json::from_str(literal).ok())?;
    Some(Step::Filter(path, Some((accepted, literal))))
}
