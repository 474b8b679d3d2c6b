//! Escaping of object names in URL paths, as client-go does in `rest.Request`. kube's `Api` escapes names itself.

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b':');

/// Escapes `name` as one path segment. The API does not validate most references to other objects, so a name such
/// as `?watch=true` or `pod/proxy` would otherwise let its author choose the request that an agent sends.
pub fn path_segment(name: &str) -> Cow<'_, str> {
    utf8_percent_encode(name, ESCAPED).into()
}
