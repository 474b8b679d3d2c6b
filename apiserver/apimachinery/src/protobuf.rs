//! Conversion between Kubernetes protobuf bodies and JSON values. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/runtime/serializer/protobuf`.
//!
//! Go clients send and request built-in kinds as protobuf by default. Field numbers come from a [`MessageTable`]; this
//! module implements the envelope, the wire format and the types with a custom JSON form. Decoding yields the
//! JSON that upstream would produce from the same bytes.

mod decode;
mod encode;
mod error;
mod table;
mod wire;

pub use encode::{ListEncoder, write_watch_event};
pub use error::ProtobufError;
pub use table::{MessageTable, TableError};
pub use wire::Writer;

/// The media type of Kubernetes protobuf bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// The media type of a watch stream in protobuf.
pub const STREAM_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";

#[cfg(test)]
mod tests;
