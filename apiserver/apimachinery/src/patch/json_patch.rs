//! JSON patch (RFC 6902). The `json-patch` crate applies the operations; this module adds upstream's limits,
//! error messages and extensions (negative array indices, `replace` of a missing field, and `null` for a
//! missing value or path).
//!
//! The number of operations and the bytes added by `copy` are limited, because a short patch could otherwise
//! double an object repeatedly. So is the number of list items that insertions and removals shift.

use json_patch::jsonptr::PointerBuf;
use json_patch::{
    AddOperation, MoveOperation, PatchErrorKind, PatchOperation, RemoveOperation, ReplaceOperation,
    TestOperation,
};
use serde_json::Value;

use super::error::PatchError;
use crate::decode::{OBJECT_DEPTH_MAX, round_trip_problem};
use crate::status::quote;
use crate::weight;

/// Maximum number of operations in one patch.
pub const OPERATIONS_MAX: usize = 10_000;
/// Maximum number of bytes that the `copy` operations of one patch may add.
pub const COPY_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum number of list items that one patch may shift. It allows every operation to insert at the front of
/// a list that starts out short.
const SHIFTED_ITEMS_MAX: usize = OPERATIONS_MAX * OPERATIONS_MAX * 2 / 3;

/// The work that a patch has caused beyond its own size.
#[derive(Default)]
struct Cost {
    copied_bytes: usize,
    copied_weight: usize,
    shifted_items: usize,
}

/// Returns `target` with the operations applied in order.
pub fn apply(target: &Value, patch: &Value) -> Result<Value, PatchError> {
    let operations = patch.as_array().ok_or_else(|| {
        PatchError::Malformed("json: cannot unmarshal object into Go value of type jsonpatch.Patch".into())
    })?;
    if operations.len() > OPERATIONS_MAX {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
            operations.len()
        )));
    }
    let mut document = target.clone();
    let mut cost = Cost::default();
    for operation in operations {
        apply_one(&mut document, operation, &mut cost)?;
    }
    Ok(document)
}

/// Applies one operation. Limits and negative indices depend on the result of the preceding operations.
fn apply_one(document: &mut Value, operation: &Value, cost: &mut Cost) -> Result<(), PatchError> {
    let op = operation.get("op").and_then(Value::as_str).unwrap_or_default();
    let path = string_member(operation, op, "path")?;
    let resolve = |path, is_insertion| pointer(document, path, is_insertion).ok_or_else(|| missing(op, path));
    let source = || {
        let from = string_member(operation, op, "from")?;
        let pointer = resolve(from, false)?;
        let value = document.pointer(pointer.as_str()).ok_or_else(|| missing(op, from))?;
        Ok::<_, PatchError>((from, pointer, value))
    };
    let checked = |value: &Value| check_depth(op, path, value).map(|()| value.clone());
    let operation = match op {
        "add" => {
            let value = checked(&operation["value"])?;
            PatchOperation::Add(AddOperation { path: resolve(path, true)?, value })
        }
        "remove" if path.is_empty() => PatchOperation::Replace(ReplaceOperation::default()),
        "remove" => PatchOperation::Remove(RemoveOperation { path: resolve(path, false)? }),
        "replace" => {
            let (value, path) = (checked(&operation["value"])?, resolve(path, false)?);
            // Upstream replaces a missing field too, such as one that is omitted because it is `false`.
            if document.pointer(parent(path.as_str())).is_some_and(Value::is_object) {
                PatchOperation::Add(AddOperation { path, value })
            } else {
                PatchOperation::Replace(ReplaceOperation { path, value })
            }
        }
        "move" => {
            let (from, pointer, value) = source()?;
            if path.strip_prefix(from).is_some_and(|rest| rest.starts_with('/')) {
                return Err(PatchError::Unprocessable(format!(
                    "move operation does not apply: {} is inside {}",
                    quote(path),
                    quote(from)
                )));
            }
            // A move to a deeper path traverses the value, so it is charged like a copy.
            if depth(path) > depth(from) {
                charge_copy(value, cost)?;
                check_depth(op, path, value)?;
            }
            // A move within an array does not change its length.
            PatchOperation::Move(MoveOperation {
                from: pointer,
                path: resolve(path, parent(path) != parent(from))?,
            })
        }
        "copy" => {
            let (_, _, value) = source()?;
            charge_copy(value, cost)?;
            PatchOperation::Add(AddOperation { value: checked(value)?, path: resolve(path, true)? })
        }
        "test" => {
            let value = operation.get("value").cloned().unwrap_or_default();
            match pointer(document, path, false).filter(|path| document.pointer(path.as_str()).is_some()) {
                Some(path) => PatchOperation::Test(TestOperation { path, value }),
                None if value.is_null() => return Ok(()),
                None => return Err(test_failed(path)),
            }
        }
        other => return Err(PatchError::Unprocessable(format!("Unexpected kind: {other}"))),
    };
    match &operation {
        PatchOperation::Add(AddOperation { path, .. }) | PatchOperation::Remove(RemoveOperation { path }) => {
            charge_shift(document, path, cost)?
        }
        PatchOperation::Move(MoveOperation { from, path }) => {
            charge_shift(document, from, cost)?;
            charge_shift(document, path, cost)?;
        }
        _ => {}
    }
    // No undo log is needed: the document is a copy that is dropped on error.
    json_patch::patch_unsafe(document, &[operation]).map_err(|error| {
        let in_array = document.pointer(parent(error.path.as_str())).is_some_and(Value::is_array);
        match error.kind {
            PatchErrorKind::TestFailed => test_failed(path),
            _ if in_array && op != "replace" => PatchError::Unprocessable(format!(
                "{op} operation does not apply: {}: invalid array index",
                quote(path)
            )),
            _ => missing(op, path),
        }
    })
}

/// Parses a JSON pointer and resolves negative array indices, which count from the end. For an insertion, a final
/// `-1` refers to the position after the last item. Returns `None` if the pointer is malformed.
fn pointer(document: &Value, path: &str, is_insertion: bool) -> Option<PointerBuf> {
    let mut pointer = PointerBuf::new();
    if path.is_empty() {
        return Some(pointer);
    }
    let mut current = Some(document);
    let mut tokens = path.strip_prefix('/')?.split('/').peekable();
    while let Some(token) = tokens.next() {
        let mut token = token.replace("~1", "/").replace("~0", "~");
        current = match (current, token.parse::<isize>()) {
            (Some(Value::Array(items)), Ok(index)) => {
                let len = items.len() + usize::from(is_insertion && tokens.peek().is_none());
                let index = usize::try_from(index).ok().or_else(|| len.checked_add_signed(index));
                token = index.map_or(token, |index| index.to_string());
                index.and_then(|index| items.get(index))
            }
            _ => current.and_then(|value| value.get(&token)),
        };
        pointer.push_back(token);
    }
    Some(pointer)
}

/// Charges the items that follow `path` in its list, if it is in one.
fn charge_shift(document: &Value, path: &PointerBuf, cost: &mut Cost) -> Result<(), PatchError> {
    let Some((list, index)) = path.as_str().rsplit_once('/') else { return Ok(()) };
    if let (Ok(index), Some(Value::Array(items))) = (index.parse::<usize>(), document.pointer(list)) {
        cost.shifted_items += items.len().saturating_sub(index);
    }
    if cost.shifted_items > SHIFTED_ITEMS_MAX {
        return Err(PatchError::TooLarge(format!(
            "the operations shift more than {SHIFTED_ITEMS_MAX} list items; replace the list at {} instead",
            quote(list)
        )));
    }
    Ok(())
}

fn charge_copy(value: &Value, cost: &mut Cost) -> Result<(), PatchError> {
    cost.copied_weight += weight::of(value);
    cost.copied_bytes += value.to_string().len();
    let copied_bytes = cost.copied_bytes;
    if copied_bytes > COPY_BYTES_MAX {
        return Err(PatchError::TooLarge(format!(
            "Unable to complete the copy, the accumulated size increase of copy is {copied_bytes}, \
             exceeding the limit {COPY_BYTES_MAX}"
        )));
    }
    if cost.copied_weight > weight::MAX {
        return Err(PatchError::TooLarge(weight::EXCEEDED.to_owned()));
    }
    Ok(())
}

/// Rejects a value that would nest the document too deeply. A sequence of operations could otherwise build a
/// document that overflows the stack when it is traversed.
fn check_depth(op: &str, path: &str, value: &Value) -> Result<(), PatchError> {
    match round_trip_problem(value, OBJECT_DEPTH_MAX.saturating_sub(depth(path))) {
        Some(reason) => Err(PatchError::TooLarge(format!("Unable to {op} at {}: {reason}", quote(path)))),
        None => Ok(()),
    }
}

fn depth(path: &str) -> usize {
    path.matches('/').count()
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

fn member<'a>(operation: &'a Value, op: &str, name: &str) -> Result<&'a Value, PatchError> {
    operation.get(name).ok_or_else(|| {
        PatchError::Malformed(format!("invalid JSON patch: operation {} has no {name}", quote(op)))
    })
}

fn string_member<'a>(operation: &'a Value, op: &str, name: &str) -> Result<&'a str, PatchError> {
    member(operation, op, name)?.as_str().ok_or_else(|| {
        PatchError::Malformed(format!(
            "invalid JSON patch: {name} of operation {} must be a string",
            quote(op)
        ))
    })
}

fn missing(op: &str, path: &str) -> PatchError {
    PatchError::Unprocessable(format!(
        "{op} operation does not apply: doc is missing path: {}: missing value",
        quote(path)
    ))
}

fn test_failed(path: &str) -> PatchError {
    PatchError::Unprocessable(format!("testing value {path}{TEST_FAILED}"))
}

/// The end of the message for a `test` operation that does not hold.
const TEST_FAILED: &str = " failed: test failed";

/// Returns whether a patch failed because a `test` operation does not hold.
pub fn is_failed_test(error: &PatchError) -> bool {
    matches!(error, PatchError::Unprocessable(reason) if reason.ends_with(TEST_FAILED))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(target: Value, patch: Value, result: Value) {
        assert_eq!(apply(&target, &patch).as_ref(), Ok(&result), "{patch}");
    }

    fn check_rejected(target: Value, patch: Value, expected: &str) {
        let error = apply(&target, &patch).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn operations_follow_rfc_6902() {
        check(json!({"a": 1}), json!([{"op": "add", "path": "/b", "value": 2}]), json!({"a": 1, "b": 2}));
        check(
            json!({"a": [1, 3]}),
            json!([{"op": "add", "path": "/a/1", "value": 2}]),
            json!({"a": [1, 2, 3]}),
        );
        check(json!({"a": [1]}), json!([{"op": "add", "path": "/a/-", "value": 2}]), json!({"a": [1, 2]}));
        check(json!({"a": [1, 2]}), json!([{"op": "remove", "path": "/a/0"}]), json!({"a": [2]}));
        check(
            json!({"a/b": 1, "m~n": 2}),
            json!([{"op": "remove", "path": "/a~1b"}, {"op": "replace", "path": "/m~0n", "value": 3}]),
            json!({"m~n": 3}),
        );
        check(
            json!({"a": {"b": 1}}),
            json!([{"op": "move", "from": "/a/b", "path": "/c"}]),
            json!({"a": {}, "c": 1}),
        );
        check(
            json!({"a": 1}),
            json!([{"op": "copy", "from": "/a", "path": "/b"}, {"op": "test", "path": "/b", "value": 1}]),
            json!({"a": 1, "b": 1}),
        );
        check(json!({}), json!([{"op": "test", "path": "/x", "value": null}]), json!({}));
    }

    #[test]
    fn negative_indices_count_from_the_end() {
        let list = |operation: Value, result: Value| check(json!([[1], 2, 3]), json!([operation]), result);
        list(json!({"op": "remove", "path": "/-1"}), json!([[1], 2]));
        list(json!({"op": "add", "path": "/-1", "value": 4}), json!([[1], 2, 3, 4]));
        list(json!({"op": "replace", "path": "/-3/-1", "value": 0}), json!([[0], 2, 3]));
        list(json!({"op": "move", "from": "/0", "path": "/-1"}), json!([2, 3, [1]]));
        check(json!({"-1": 1}), json!([{"op": "remove", "path": "/-1"}]), json!({}));
        check_rejected(json!([1]), json!([{"op": "remove", "path": "/-2"}]), "invalid array index");
    }

    #[test]
    fn inapplicable_operations_are_rejected() {
        check_rejected(json!({}), json!({"op": "add"}), "cannot unmarshal");
        check_rejected(
            json!({}),
            json!([{"op": "replace", "path": "/a/b", "value": 1}]),
            "missing path: \"/a/b\"",
        );
        check_rejected(json!({}), json!([{"op": "remove", "path": "/a"}]), "missing path");
        check_rejected(json!({}), json!([{"op": "add", "path": "/a/b", "value": 1}]), "missing path");
        check_rejected(
            json!({"a": []}),
            json!([{"op": "add", "path": "/a/2", "value": 1}]),
            "invalid array index",
        );
        check_rejected(
            json!({"a": 1}),
            json!([{"op": "test", "path": "/a", "value": 2}]),
            "testing value /a failed",
        );
        check_rejected(json!({}), json!([{"op": "spam", "path": "/a"}]), "Unexpected kind: spam");
        check_rejected(json!({"a": {}}), json!([{"op": "move", "from": "/a", "path": "/a/b"}]), "is inside");
    }

    #[test]
    fn no_operation_nests_a_document_too_deeply() {
        let check_too_deep = |target: Value, patch: Vec<Value>| {
            check_rejected(target, Value::Array(patch), "exceeded max depth")
        };
        let place = |levels: usize| format!("/a{}", "/0".repeat(levels));
        let adds = (0..200).map(|levels| json!({"op": "add", "path": place(levels), "value": []}));
        check_too_deep(json!({}), adds.collect());
        let lists = |levels: usize| (0..levels).fold(json!([]), |inner, _| json!([inner]));
        let target = json!({"a": lists(60), "b": lists(60)});
        for op in ["copy", "move"] {
            check_too_deep(target.clone(), vec![json!({"op": op, "from": "/b", "path": place(60)})]);
            check(target.clone(), json!([{"op": op, "from": "/b", "path": "/b"}]), target.clone());
        }
        check_too_deep(target, vec![json!({"op": "replace", "path": place(60), "value": lists(60)})]);
    }

    #[test]
    fn growth_is_bounded() {
        let many: Vec<Value> = vec![json!({"op": "add", "path": "/a", "value": 1}); OPERATIONS_MAX + 1];
        assert!(matches!(apply(&json!({}), &Value::Array(many)), Err(PatchError::TooLarge(_))));
        let doubling = vec![json!({"op": "copy", "from": "/a", "path": "/a/-"}); 40];
        let target = json!({"a": ["x".repeat(100)]});
        assert!(matches!(apply(&target, &Value::Array(doubling)), Err(PatchError::TooLarge(_))));
    }
}
