//! A minimal protobuf encoder for writing seeds.

fn varint(mut value: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while value >= 0x80 {
        bytes.push(value as u8 | 0x80);
        value >>= 7;
    }
    bytes.push(value as u8);
    bytes
}

/// Encodes an integer field.
pub(crate) fn number(tag: usize, value: usize) -> Vec<u8> {
    [varint(tag << 3), varint(value)].concat()
}

/// Encodes a string or bytes field.
pub(crate) fn bytes(tag: usize, value: impl AsRef<[u8]>) -> Vec<u8> {
    let value = value.as_ref();
    [&varint(tag << 3 | 2), &varint(value.len()), value].concat()
}

/// Encodes a message field from its encoded fields.
pub(crate) fn message(tag: usize, fields: &[Vec<u8>]) -> Vec<u8> {
    bytes(tag, fields.concat())
}
