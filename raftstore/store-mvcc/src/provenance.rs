//! The timestamp and author of each revision, stored compactly: authors are interned, and request IDs are
//! stored in binary when they are UUIDs.
//!
//! This data is informational. No hash covers it and no decision depends on it, but it is replicated, so
//! every member reports the same.

use std::cmp::Ordering;
use std::sync::Arc;

use store_api::{Author, WrittenAt};

use crate::codec::{self, Decoder};

/// Maximum number of interned authors. The table is cleared when it is full.
const INTERNED_MAX: usize = 1024;

/// The timestamp and author of a command.
#[derive(Clone, Copy, Debug, Default)]
pub struct Written<'a> {
    /// The time at which the entry was appended to the log.
    pub at: WrittenAt,
    /// The author, if it should be recorded.
    pub author: Option<&'a Author>,
}

/// The stored timestamp and author of a revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Provenance {
    pub(crate) at: WrittenAt,
    pub(crate) origin: Option<Arc<Origin>>,
}

impl Provenance {
    pub(crate) fn is_known(&self) -> bool {
        self.at != WrittenAt::UNKNOWN || self.origin.is_some()
    }

    /// Returns the author's user name, which is empty if it is unknown.
    pub(crate) fn user(&self) -> &str {
        self.origin.as_ref().map_or("", |origin| &origin.author_ref.user)
    }

    pub(crate) fn author(&self) -> Author {
        let Some(origin) = &self.origin else { return Author::default() };
        Author { request_id: origin.request.to_text(), ..Author::clone(&origin.author_ref) }
    }
}

/// An interned author and a request ID.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// The author, with an empty request ID.
    author_ref: Arc<Author>,
    request: RequestId,
}

/// A request ID. Most are UUIDs.
#[derive(Clone, Debug, PartialEq, Eq)]
enum RequestId {
    None,
    Uuid([u8; 16]),
    Text(Box<str>),
}

impl RequestId {
    fn of(text: &str) -> RequestId {
        if text.is_empty() {
            return RequestId::None;
        }
        parse_uuid(text).map_or_else(|| RequestId::Text(text.into()), RequestId::Uuid)
    }

    fn to_text(&self) -> String {
        match self {
            RequestId::None => String::new(),
            RequestId::Uuid(bytes) => uuid_text(bytes),
            RequestId::Text(text) => text.to_string(),
        }
    }
}

/// Parses a UUID, but only if [`uuid_text`] reproduces the text exactly.
fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let digits: String = text.split('-').collect();
    let number = u128::from_str_radix(&digits, 16).ok()?;
    let bytes = number.to_be_bytes();
    (uuid_text(&bytes) == text).then_some(bytes)
}

fn uuid_text(bytes: &[u8; 16]) -> String {
    let digits = format!("{:032x}", u128::from_be_bytes(*bytes));
    [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]].join("-")
}

/// The table of interned authors. Its contents affect only memory usage.
#[derive(Debug, Default)]
pub(crate) struct AuthorInterner {
    /// Sorted, and without request IDs.
    known: Vec<Arc<Origin>>,
}

impl AuthorInterner {
    /// Converts a timestamp and author to their compact form.
    pub(crate) fn intern(&mut self, written: Written<'_>) -> Provenance {
        let origin = written.author.filter(|author| **author != Author::default());
        Provenance { at: written.at, origin: origin.map(|author| self.origin(author)) }
    }

    fn origin(&mut self, author: &Author) -> Arc<Origin> {
        let place = self.known.binary_search_by(|known| compare(&known.author_ref, author));
        let at = place.unwrap_or_else(|at| {
            let at = if self.known.len() < INTERNED_MAX { at } else { 0 };
            if at == 0 && self.known.len() >= INTERNED_MAX {
                self.known.clear();
            }
            let author_ref = Author { request_id: String::new(), ..author.clone() };
            self.known
                .insert(at, Arc::new(Origin { author_ref: Arc::new(author_ref), request: RequestId::None }));
            at
        });
        let known = &self.known[at];
        match RequestId::of(&author.request_id) {
            RequestId::None => Arc::clone(known),
            request => Arc::new(Origin { author_ref: Arc::clone(&known.author_ref), request }),
        }
    }
}

fn compare(a: &Author, b: &Author) -> Ordering {
    let parts = |author: &Author| [author.user.len(), author.verb.len(), author.field_manager.len()];
    parts(a)
        .cmp(&parts(b))
        .then_with(|| (&a.user, &a.verb, &a.field_manager).cmp(&(&b.user, &b.verb, &b.field_manager)))
}

const NO_REQUEST: u8 = 0;
const UUID_REQUEST: u8 = 1;
const TEXT_REQUEST: u8 = 2;

/// Encodes provenance for a snapshot: a table of authors, followed by one record per revision.
pub(crate) fn encode<'a>(provenance: &[(u64, &'a Provenance)]) -> Vec<u8> {
    let mut authors: Vec<&'a Author> = provenance
        .iter()
        .filter_map(|(_, provenance)| provenance.origin.as_ref())
        .map(|origin| origin.author_ref.as_ref())
        .collect();
    authors.sort_by(|a, b| compare(a, b));
    authors.dedup();
    let mut out = Vec::new();
    codec::put_u64(&mut out, authors.len() as u64);
    for author in &authors {
        for part in [&author.user, &author.verb, &author.field_manager] {
            codec::put_bytes(&mut out, part.as_bytes());
        }
    }
    for (revision, provenance) in provenance {
        codec::put_u64(&mut out, *revision);
        codec::put_u64(&mut out, provenance.at.0);
        let Some(origin) = &provenance.origin else {
            codec::put_u64(&mut out, 0);
            continue;
        };
        let at = authors.binary_search_by(|author| compare(author, &origin.author_ref));
        codec::put_u64(&mut out, at.expect("invariant: every author is in the list") as u64 + 1);
        match &origin.request {
            RequestId::None => out.push(NO_REQUEST),
            RequestId::Uuid(bytes) => {
                out.push(UUID_REQUEST);
                out.extend_from_slice(bytes);
            }
            RequestId::Text(text) => {
                out.push(TEXT_REQUEST);
                codec::put_bytes(&mut out, text.as_bytes());
            }
        }
    }
    out
}

/// Decodes the output of [`encode`]. Returns `None` if it is malformed.
pub(crate) fn decode(mut decoder: Decoder<'_>) -> Option<Vec<(u64, Provenance)>> {
    let mut authors = Vec::new();
    for _ in 0..decoder.u64()? {
        let mut text = || Some(std::str::from_utf8(decoder.bytes()?).ok()?.to_owned());
        let (user, verb, field_manager) = (text()?, text()?, text()?);
        authors.push(Arc::new(Author { user, verb, field_manager, request_id: String::new() }));
    }
    let plain = |author_ref: &Arc<Author>| {
        Arc::new(Origin { author_ref: Arc::clone(author_ref), request: RequestId::None })
    };
    let shared: Vec<Arc<Origin>> = authors.iter().map(plain).collect();
    let mut provenance = Vec::new();
    while !decoder.is_empty() {
        let (revision, at, author_ref) = (decoder.u64()?, WrittenAt(decoder.u64()?), decoder.u64()?);
        let origin = match usize::try_from(author_ref).ok()?.checked_sub(1) {
            None => None,
            Some(author_ref) => Some(match decoder.byte()? {
                NO_REQUEST => Arc::clone(shared.get(author_ref)?),
                UUID_REQUEST => {
                    let request = RequestId::Uuid(decoder.array()?);
                    Arc::new(Origin { author_ref: Arc::clone(authors.get(author_ref)?), request })
                }
                TEXT_REQUEST => {
                    let request = RequestId::Text(std::str::from_utf8(decoder.bytes()?).ok()?.into());
                    Arc::new(Origin { author_ref: Arc::clone(authors.get(author_ref)?), request })
                }
                _ => return None,
            }),
        };
        provenance.push((revision, Provenance { at, origin }));
    }
    Some(provenance)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn author(user: &str, request_id: &str) -> Author {
        let (user, request_id) = (user.to_owned(), request_id.to_owned());
        Author { user, verb: "update".into(), field_manager: "kubectl".into(), request_id }
    }

    #[test]
    fn authors_round_trip_and_are_interned() {
        let mut interner = AuthorInterner::default();
        let ids = ["", "0d9e8a30-8f4e-4d3c-9a53-5bb0a1c2d3e4", "0D9E8A30-8f4e-4d3c-9a53-5bb0a1c2d3e4", "a b"];
        let mut all = Vec::new();
        for (revision, id) in ids.into_iter().enumerate() {
            for user in ["alice", "bob"] {
                let author = author(user, id);
                let provenance = interner.intern(Written { at: WrittenAt(5), author: Some(&author) });
                assert_eq!(provenance.author(), author);
                all.push((revision as u64, provenance));
            }
        }
        assert_eq!(interner.known.len(), 2);
        all.push((9, Provenance { at: WrittenAt(7), origin: None }));
        let borrowed: Vec<(u64, &Provenance)> =
            all.iter().map(|(revision, provenance)| (*revision, provenance)).collect();
        assert_eq!(decode(Decoder(&encode(&borrowed))), Some(all));
    }

    #[test]
    fn interner_size_is_bounded() {
        let mut interner = AuthorInterner::default();
        for user in 0..3 * INTERNED_MAX {
            let author = author(&user.to_string(), "");
            let provenance = interner.intern(Written { at: WrittenAt(5), author: Some(&author) });
            assert_eq!(provenance.author(), author);
        }
        assert!(interner.known.len() <= INTERNED_MAX);
    }
}
