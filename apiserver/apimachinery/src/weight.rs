//! The weight of a JSON value: an estimate of the memory that processing it takes. There is no upstream
//! counterpart.
//!
//! The length of a body says little about this, because an object of two bytes occupies hundreds once it is
//! decoded and defaulted. Decoders and patches therefore stop at [`MAX`].

use serde_json::Value;

/// Maximum weight of an object: about 90,000 small nested objects, or 8 MiB of text.
pub const MAX: usize = 64 * 1024 * 1024;
/// The reason given for a value that exceeds [`MAX`].
pub const EXCEEDED: &str = "the object has too many fields and list items; split it into smaller objects";

/// Weight of any value.
const VALUE: usize = 32;
/// Additional weight of an object, which allocates its entries in blocks.
const OBJECT: usize = 640;
/// Additional weight of a field.
const FIELD: usize = 64;
/// Weight of a byte of text, which is copied into paths, messages and encodings.
const BYTE: usize = 8;

/// Returns the weight of a value and everything in it.
pub fn of(value: &Value) -> usize {
    let children = match value {
        Value::Array(items) => items.iter().map(of).sum(),
        Value::Object(fields) => fields.iter().map(|(name, value)| of_name(name) + of(value)).sum(),
        _ => 0,
    };
    shallow(value) + children
}

/// Returns the weight of a value without its fields or items.
pub fn shallow(value: &Value) -> usize {
    match value {
        Value::Object(_) => VALUE + OBJECT,
        Value::String(text) => VALUE + BYTE * text.len(),
        _ => VALUE,
    }
}

/// Returns the weight of a field without its value.
pub fn of_name(name: &str) -> usize {
    FIELD + BYTE * name.len()
}
