//! The protobuf field numbers of the built-in kinds, read from `facts/protobuf.txt`.
//!
//! The upstream counterparts are the `generated.proto` files in `k8s.io/api`.

use std::sync::LazyLock;

use apimachinery::protobuf::MessageTable;

static MESSAGES: LazyLock<MessageTable> = LazyLock::new(|| {
    MessageTable::parse(include_str!("../facts/protobuf.txt"))
        .expect("invariant: facts/protobuf.txt is well-formed")
});

/// Returns the protobuf messages of the built-in kinds and of other request bodies, such as DeleteOptions.
/// The first call parses them, which takes a few milliseconds.
pub fn messages() -> &'static MessageTable {
    &MESSAGES
}
