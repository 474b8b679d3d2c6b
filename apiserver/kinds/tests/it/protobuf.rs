//! Tests that `facts/protobuf.txt` covers every built-in kind.

use apimachinery::GroupVersionKind;
use kinds::Kind;
use kinds::protobuf::messages;
use serde_json::Value;

use crate::support::CATALOG;

#[test]
fn every_kind_has_a_protobuf_encoding() {
    for kind in CATALOG.kinds() {
        assert!(messages().has(&kind.gvk), "{}", kind.gvk);
        for body in kind.subresources.iter().filter_map(|subresource| subresource.kind.as_ref()) {
            assert!(messages().has(body), "{body}");
        }
    }
    assert!(messages().has(&GroupVersionKind::new("apps", "v1", "DeleteOptions")));
}

#[test]
fn every_sample_survives_a_protobuf_round_trip() {
    let samples: Vec<Value> = yaml_serde::from_str(include_str!("../objects.yaml")).expect("objects");
    for mut sample in samples {
        let is_kind =
            |kind: &Kind| sample["apiVersion"] == kind.api_version() && sample["kind"] == kind.gvk.kind;
        let kind = CATALOG.kinds().iter().find(|kind| is_kind(kind)).expect("a built-in kind");
        kind.schema().canonicalize(&mut sample);
        kind.apply_defaults(&mut sample);
        let encoded = messages().encode(&sample).expect("an encoding");
        let mut decoded = messages().decode(&encoded, &kind.gvk).expect("a valid encoding");
        kind.apply_defaults(&mut decoded);
        kind.normalize(&mut sample);
        assert_eq!(decoded, sample);
    }
}
