//! The vocabulary of the Kubernetes API, over plain JSON values.
//!
//! Purpose: everything that API objects have in common whatever their kind: how groups and kinds are
//! named, where metadata lives, which names are legal, what an error looks like on the wire, how a
//! selector matches, how a patch is applied and what a schema says about a value.
//!
//! Invariants:
//! - An object is a [`serde_json::Value`] whose maps are sorted, so that serialising it yields canonical
//!   bytes ([`object::canonical_bytes`]).
//! - Every function is deterministic: the same arguments give the same answer on every member.
//! - Messages that users see are those of Kubernetes 1.36.
//! - Work is bounded by the size of the input; patches that could grow it without bound are refused.
//!
//! Deliberately absent: I/O, async, clocks, randomness, HTTP types, and any knowledge of a particular
//! kind. Times come in as arguments; kinds describe themselves with a [`schema::SchemaTable`].

pub mod gvk;

pub mod object;

pub mod status;

pub mod field_error;

pub mod names;

pub mod selector;

pub use resources::quantity;

pub mod int_or_string;

pub mod time;

pub mod schema;

pub mod decode;

pub mod protobuf;

pub mod patch;

pub use field_error::{FieldError, FieldErrors, Path};
pub use gvk::{GroupKind, GroupResource, GroupVersion, GroupVersionKind, GroupVersionResource};
pub use schema::{Schema, SchemaId, SchemaNode, SchemaTable};
pub use status::{ApiError, StatusReason};
