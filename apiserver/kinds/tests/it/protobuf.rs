//! Tests that `facts/protobuf.txt` covers every built-in kind.

use apimachinery::GroupVersionKind;
use kinds::protobuf::messages;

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
