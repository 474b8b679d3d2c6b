//! The JSONPath of printer columns and of `-o jsonpath`. The upstream counterpart is `k8s.io/client-go/util/jsonpath`.
//!
//! Fields, indexes, slices without a step, wildcards and filters are supported. Recursive descent and unions can
//! take more than linear time, so only [`JsonPath::parse_trusted`] accepts them.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use serde_json::Value;

/// A parsed path.
#[derive(Debug)]
pub struct JsonPath(Vec<Step>);

#[derive(Debug)]
enum Step {
    Field(String),
    Index(i64),
    Slice(Option<i64>, Option<i64>),
    Wildcard,
    /// The value and all its descendants.
    Descend,
    Union(Vec<JsonPath>),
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
    /// Parses a path such as `.status.conditions[?(@.type=="Ready")].status`.
    pub fn parse(text: &str) -> Option<JsonPath> {
        JsonPath::parse_steps(text, false)
    }

    /// Like [`JsonPath::parse`], but also accepts recursive descent and unions.
    pub fn parse_trusted(text: &str) -> Option<JsonPath> {
        JsonPath::parse_steps(text, true)
    }

    fn parse_steps(mut rest: &str, is_trusted: bool) -> Option<JsonPath> {
        let mut steps = Vec::new();
        while !rest.is_empty() {
            let step;
            (step, rest) = if let Some(filter) = rest.strip_prefix("[?(") {
                // A filter ends at the first `)]`, so filters cannot nest.
                let (filter, after) = filter.split_once(")]")?;
                (parse_filter(filter)?, after)
            } else if let Some(subscript) = rest.strip_prefix('[') {
                let (subscript, after) = subscript.split_once(']')?;
                let is_union = is_trusted && subscript.contains([',', '.']);
                (if is_union { parse_union(subscript)? } else { parse_subscript(subscript.trim())? }, after)
            } else if is_trusted && rest.starts_with("..") {
                (Step::Descend, &rest[1..])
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
    pub fn fields(&self) -> Option<Vec<&str>> {
        self.0
            .iter()
            .map(|step| if let Step::Field(name) = step { Some(name.as_str()) } else { None })
            .collect()
    }

    /// Returns the first match.
    pub fn first<'a>(&self, value: &'a Value) -> Option<&'a Value> {
        visit(&self.0, value, &mut |found| found.map_or(ControlFlow::Continue(()), ControlFlow::Break))
            .break_value()
    }

    /// Returns all matches. A missing field has none, but an index beyond the end of a list is an error.
    pub fn all<'a>(&self, value: &'a Value) -> Result<Vec<&'a Value>, OutOfBounds> {
        let mut matches = Vec::new();
        let stopped = visit(&self.0, value, &mut |found| match found {
            Ok(found) => {
                matches.push(found);
                ControlFlow::Continue(())
            }
            Err(error) => ControlFlow::Break(error),
        });
        stopped.break_value().map_or(Ok(matches), Err)
    }
}

/// An index beyond the end of a list.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("array index out of bounds: index {index}, length {length}")]
pub struct OutOfBounds {
    index: i64,
    length: usize,
}

type Visitor<'v, 'a, B> = &'v mut dyn FnMut(Result<&'a Value, OutOfBounds>) -> ControlFlow<B>;

fn children(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten().chain(value.as_object().into_iter().flat_map(|map| map.values()))
}

/// Passes the matches to `found` in document order until it breaks.
fn visit<'a, B>(steps: &[Step], value: &'a Value, found: Visitor<'_, 'a, B>) -> ControlFlow<B> {
    let none = ControlFlow::Continue(());
    let Some((step, rest)) = steps.split_first() else { return found(Ok(value)) };
    let offset = |index: i64, len: usize| match usize::try_from(index) {
        Ok(index) => Some(index),
        Err(_) => len.checked_sub(usize::try_from(index.unsigned_abs()).ok()?),
    };
    match (step, value) {
        (Step::Field(name), _) => value.get(name).map_or(none, |child| visit(rest, child, found)),
        (Step::Index(index), Value::Array(items)) => {
            match offset(*index, items.len()).and_then(|at| items.get(at)) {
                Some(item) => visit(rest, item, found),
                None => found(Err(OutOfBounds { index: *index, length: items.len() })),
            }
        }
        (Step::Slice(start, end), Value::Array(items)) => {
            let start = offset(start.unwrap_or(0), items.len());
            let end = end.map_or(Some(items.len()), |end| offset(end, items.len()));
            let slice = start.zip(end).and_then(|(start, end)| items.get(start..end));
            slice.into_iter().flatten().try_for_each(|item| visit(rest, item, found))
        }
        (Step::Wildcard, _) => children(value).try_for_each(|child| visit(rest, child, found)),
        (Step::Descend, _) => {
            visit(rest, value, found)?;
            children(value).try_for_each(|child| visit(steps, child, found))
        }
        (Step::Union(paths), _) => paths
            .iter()
            .flat_map(|path| path.all(value).unwrap_or_default())
            .try_for_each(|child| visit(rest, child, found)),
        (Step::Filter(path, test), Value::Array(items)) => {
            let passes = |found: &Value| {
                test.as_ref().is_none_or(|(accepted, literal)| {
                    compare(found, literal).is_some_and(|ordering| accepted.contains(&ordering))
                })
            };
            let mut items = items.iter().filter(|item| path.first(item).is_some_and(passes));
            items.try_for_each(|item| visit(rest, item, found))
        }
        _ => none,
    }
}

/// Parses subscripts that are separated by commas. As upstream, a quoted one is itself a path.
fn parse_union(text: &str) -> Option<Step> {
    let member = |text: &str| match unquote(text.trim()) {
        Some(path) => JsonPath::parse(&format!(".{path}")),
        None => Some(JsonPath(vec![parse_subscript(text.trim())?])),
    };
    text.split(',').map(member).collect::<Option<_>>().map(Step::Union)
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
