//! Decoding of Kubernetes protobuf bodies into JSON values. The upstream counterpart is
//! `k8s.io/apimachinery/pkg/runtime/serializer/protobuf`.
//!
//! Go clients send built-in kinds as protobuf by default. Field numbers come from a [`MessageTable`]; this
//! module implements the envelope, the wire format and the types with a custom JSON form. The result is the
//! JSON that upstream would produce from the same bytes.

mod decode;
mod error;
mod table;
mod wire;

pub use error::ProtobufError;
pub use table::{MessageTable, TableError};

/// The media type of Kubernetes protobuf bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

#[cfg(test)]
mod tests;
