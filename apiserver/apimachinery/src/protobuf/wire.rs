//! The protobuf wire format: tags, varints and length-delimited fields.

use super::error::ProtobufError;

/// The magic prefix of every body.
pub(super) const PREFIX: &[u8] = b"k8s\0";

/// Wire types.
pub(super) const VARINT: u8 = 0;
pub(super) const FIXED64: u8 = 1;
pub(super) const BYTES: u8 = 2;
const GROUP: u8 = 3;
const GROUP_END: u8 = 4;
const FIXED32: u8 = 5;

/// A cursor over protobuf bytes.
pub(super) struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    pub(super) fn new(rest: &'a [u8]) -> Self {
        Self { rest }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Reads the next field number and wire type. Returns `None` at the end of the input.
    pub(super) fn key(&mut self) -> Result<Option<(u32, u8)>, ProtobufError> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let key = self.varint()?;
        let wire = (key & 7) as u8;
        match u32::try_from(key >> 3) {
            Ok(number) if number > 0 && number <= i32::MAX as u32 => Ok(Some((number, wire))),
            _ => Err(ProtobufError::IllegalTag(key >> 3, wire)),
        }
    }

    pub(super) fn varint(&mut self) -> Result<u64, ProtobufError> {
        let mut value = 0_u64;
        for shift in (0..64).step_by(7) {
            let (byte, rest) = self.rest.split_first().ok_or(ProtobufError::UnexpectedEof)?;
            self.rest = rest;
            value |= u64::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                return Ok(value);
            }
        }
        Err(ProtobufError::Overflow)
    }

    pub(super) fn fixed64(&mut self) -> Result<u64, ProtobufError> {
        let (bytes, rest) = self.rest.split_first_chunk().ok_or(ProtobufError::UnexpectedEof)?;
        self.rest = rest;
        Ok(u64::from_le_bytes(*bytes))
    }

    /// Reads a length-delimited field.
    pub(super) fn bytes(&mut self) -> Result<&'a [u8], ProtobufError> {
        let length = self.varint()?;
        self.take(usize::try_from(length).map_err(|_| ProtobufError::UnexpectedEof)?)
    }

    /// Skips an unknown field.
    pub(super) fn skip(&mut self, number: u32, wire: u8) -> Result<(), ProtobufError> {
        // Groups are deprecated but can nest, so track their depth.
        let mut depth = 0_u32;
        let mut next = (number, wire);
        loop {
            match next.1 {
                VARINT => self.varint().map(drop)?,
                FIXED64 => self.take(8).map(drop)?,
                BYTES => self.bytes().map(drop)?,
                GROUP => depth += 1,
                GROUP_END if depth > 0 => depth -= 1,
                FIXED32 => self.take(4).map(drop)?,
                wire => return Err(ProtobufError::IllegalTag(u64::from(next.0), wire)),
            }
            if depth == 0 {
                return Ok(());
            }
            next = self.key()?.ok_or(ProtobufError::UnexpectedEof)?;
        }
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], ProtobufError> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(ProtobufError::UnexpectedEof)?;
        self.rest = rest;
        Ok(taken)
    }
}

/// A buffer of protobuf fields.
#[derive(Default)]
pub struct Writer(pub(super) Vec<u8>);

impl Writer {
    /// Returns the encoded fields.
    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }

    /// Writes an integer or a boolean.
    pub fn varint_field(&mut self, number: u32, value: u64) {
        self.key(number, VARINT);
        self.varint(value);
    }

    /// Writes the bits of a double.
    pub fn fixed64_field(&mut self, number: u32, value: u64) {
        self.key(number, FIXED64);
        self.0.extend_from_slice(&value.to_le_bytes());
    }

    /// Writes a string or bytes.
    pub fn bytes_field(&mut self, number: u32, bytes: &[u8]) {
        self.bytes_header(number, bytes.len());
        self.0.extend_from_slice(bytes);
    }

    /// Writes the tag and length of a length-delimited field.
    pub(super) fn bytes_header(&mut self, number: u32, length: usize) {
        self.key(number, BYTES);
        self.varint(length as u64);
    }

    /// Writes a nested message. Its length is known only afterwards, so the header is moved in front of it.
    pub fn message(&mut self, number: u32, write_fields: impl FnOnce(&mut Self)) {
        let start = self.0.len();
        write_fields(self);
        let end = self.0.len();
        self.bytes_header(number, end - start);
        let header = self.0.len() - end;
        self.0[start..].rotate_right(header);
    }

    fn key(&mut self, number: u32, wire: u8) {
        self.varint(u64::from(number) << 3 | u64::from(wire));
    }

    fn varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.0.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.0.push(value as u8);
    }
}
