//! Decoder tests over hand-encoded protobuf.

use serde_json::{Value, json};

use super::wire::PREFIX;
use super::*;
use crate::gvk::GroupVersionKind;

const TABLE: &str = "\
# a comment
example.com/v1 Thing example/v1.Thing
* Options example/v1.Options
:=example/v1.ThingOrBool
  1 1 bool
  2 2 example/v1.Thing
:example/v1.Inner
  1 path string
  2 count? int32
:example/v1.Options
  1 dryRun []string
:example/v1.Thing
  1 name? string
  2 replicas int32
  3 numbers []int64
  4 data {}bytes
  5 + example/v1.Inner
  6 at time
  7 exactly microtime
  8 limits {}quantity
  9 port intstr
  10 raw json
  11 extra {}strings
  12 ratio double
  13 child example/v1.Thing
  14 more =example/v1.ThingOrBool
  15 list []example/v1.Inner
  16 ready? bool
";

fn number(field: u32, value: i64) -> Vec<u8> {
    [varint(u64::from(field) << 3), varint(value as u64)].concat()
}

fn delimited(field: u32, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let bytes = bytes.as_ref();
    [varint(u64::from(field) << 3 | 2), varint(bytes.len() as u64), bytes.to_vec()].concat()
}

fn varint(mut value: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

fn body(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
    let type_meta = [delimited(1, api_version), delimited(2, kind)].concat();
    [PREFIX.to_vec(), delimited(1, type_meta), delimited(2, raw), delimited(3, ""), delimited(4, "")].concat()
}

fn decode(body: &[u8]) -> Result<Value, ProtobufError> {
    let table = MessageTable::parse(TABLE).expect("a table");
    table.decode(body, &GroupVersionKind::new("example.com", "v1", "Thing"))
}

#[track_caller]
fn check(fields: &[Vec<u8>], expect: Value) {
    let mut value = decode(&body("example.com/v1", "Thing", &fields.concat())).expect("a body");
    let fields = value.as_object_mut().expect("an object");
    assert_eq!(fields.remove("kind"), Some(json!("Thing")));
    assert_eq!(fields.remove("apiVersion"), Some(json!("example.com/v1")));
    assert_eq!(value, expect);
}

#[track_caller]
fn check_error(body: &[u8], expect: &str) {
    assert_eq!(decode(body).expect_err("decoding fails").to_string(), expect);
}

#[test]
fn fields_decode_to_their_json_form() {
    check(&[delimited(1, "a"), number(2, -1)], json!({"name": "a", "replicas": -1}));
    check(&[delimited(1, ""), number(2, 0), number(16, 0)], json!({"replicas": 0}));
    check(&[number(3, 1), number(3, -2), delimited(3, [3, 4])], json!({"numbers": [1, -2, 3, 4]}));
    let entry = |key: &str, value: &str| delimited(4, [delimited(1, key), delimited(2, value)].concat());
    check(
        &[entry("a", "xyz"), entry("b", ""), delimited(4, [])],
        json!({"data": {"a": "eHl6", "b": "", "": ""}}),
    );
    check(&[delimited(5, [delimited(1, "/"), number(2, 0)].concat())], json!({"path": "/"}));
    check(&[[varint(12 << 3 | 1), 0.5_f64.to_le_bytes().to_vec()].concat()], json!({"ratio": 0.5}));
    check(&[[varint(12 << 3 | 1), 10_f64.to_le_bytes().to_vec()].concat()], json!({"ratio": 10}));
    check(&[delimited(15, []), delimited(15, delimited(1, "x"))], json!({"list": [{}, {"path": "x"}]}));
    check(
        &[delimited(13, delimited(1, "x")), delimited(13, number(2, 1))],
        json!({"child": {"name": "x", "replicas": 1}}),
    );
}

#[test]
fn special_types_use_their_custom_json_form() {
    check(&[delimited(6, number(1, 1_700_000_000)), delimited(7, [])], json!({"at": "2023-11-14T22:13:20Z"}));
    let exactly = [number(1, 1), number(2, 2_500)].concat();
    check(&[delimited(7, exactly)], json!({"exactly": "1970-01-01T00:00:01.000002Z"}));
    let limit = [delimited(1, "cpu"), delimited(2, delimited(1, "500m"))].concat();
    check(&[delimited(8, limit)], json!({"limits": {"cpu": "500m"}}));
    check(&[delimited(9, [number(1, 0), number(2, 80), delimited(3, "")].concat())], json!({"port": 80}));
    check(
        &[delimited(9, [number(1, 1), number(2, 0), delimited(3, "http")].concat())],
        json!({"port": "http"}),
    );
    check(&[delimited(10, delimited(1, "{\"a\":[1]}"))], json!({"raw": {"a": [1]}}));
    let extra = [delimited(1, "k"), delimited(2, [delimited(1, "x"), delimited(1, "y")].concat())].concat();
    check(&[delimited(11, extra)], json!({"extra": {"k": ["x", "y"]}}));
    check(&[delimited(14, number(1, 0))], json!({"more": false}));
    check(
        &[delimited(14, [number(1, 1), delimited(2, delimited(1, "n"))].concat())],
        json!({"more": {"name": "n"}}),
    );
}

#[test]
fn unknown_fields_are_skipped() {
    let group = [varint(99 << 3 | 3), number(1, 1), varint(99 << 3 | 4)].concat();
    let fixed = [varint(98 << 3 | 5), vec![0; 4]].concat();
    check(&[number(97, 1), group, fixed, delimited(1, "a"), delimited(96, "b")], json!({"name": "a"}));
}

#[test]
fn kind_comes_from_the_envelope_or_the_request() {
    let options = decode(&body("any/v7", "Options", &delimited(1, "All"))).expect("options");
    assert_eq!(options, json!({"apiVersion": "any/v7", "kind": "Options", "dryRun": ["All"]}));
    let bare = [PREFIX.to_vec(), delimited(2, delimited(1, "a"))].concat();
    let thing = decode(&bare).expect("a thing");
    assert_eq!(thing, json!({"apiVersion": "example.com/v1", "kind": "Thing", "name": "a"}));
    let table = MessageTable::parse(TABLE).expect("a table");
    assert!(table.has(&GroupVersionKind::new("example.com", "v1", "Thing")));
    assert!(!table.has(&GroupVersionKind::new("example.com", "v2", "Thing")));
}

#[test]
fn malformed_bodies_are_rejected() {
    check_error(b"", "empty data");
    check_error(b"k8s\0", "empty body");
    let prefix = "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]";
    check_error(b"{\"kind\":\"Thing\"}", prefix);
    check_error(&body("v1", "Pod", b""), "no kind \"Pod\" is registered for version \"v1\"");
    let thing = |raw: &[u8]| body("example.com/v1", "Thing", raw);
    check_error(&thing(&number(1, 5)), "proto: wrong wireType = 0 for field name");
    check_error(&thing(&[0]), "proto: illegal tag 0 (wire type 0)");
    check_error(&thing(&[0x0c]), "proto: wrong wireType = 4 for field name");
    check_error(&thing(&[0x0a, 5, b'a']), "unexpected EOF");
    check_error(&thing(&[0xff; 12]), "proto: integer overflow");
    check_error(
        &thing(&delimited(6, number(1, i64::MAX))),
        "time is out of range: 9223372036854775807 seconds",
    );
    let deep = (0..200).fold(Vec::new(), |inner, _| delimited(13, inner));
    check_error(&thing(&deep), "proto: messages are nested too deeply");
    let whole =
        body("example.com/v1", "Thing", &[delimited(1, "a"), delimited(4, delimited(2, "b"))].concat());
    for length in 0..whole.len() {
        // Truncated input must not cause a panic.
        let _ = decode(&whole[..length]);
    }
}

#[test]
fn errors_convert_to_upstream_bad_requests() {
    let kind = GroupVersionKind::new("", "v1", "Pod");
    let error = ProtobufError::NoPrefix.into_api_error(&kind, b"k8s");
    assert_eq!(error.code, 400);
    assert_eq!(
        error.message,
        "the object provided is unrecognized (must be of type Pod): provided data does not appear to be a \
         protobuf message, expected prefix [107 56 115 0] (6b3873)"
    );
    let error = ProtobufError::UnexpectedEof.into_api_error(&kind, b"k8s\0");
    assert_eq!(error.message, "Pod in version \"v1\" cannot be handled as a Pod: unexpected EOF");
}
