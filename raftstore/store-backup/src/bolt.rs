//! A minimal reader and writer for bbolt, etcd's database format. The reader works on a file in memory, and
//! the writer makes a single sequential pass.
//!
//! A file consists of fixed-size pages. A page is `id u64, flags u16, count u16, overflow u32`, followed by
//! the elements and then the data that they point to. A page with a nonzero overflow continues into the
//! following pages. Pages 0 and 1 are meta pages, and the one with a valid checksum and the higher
//! transaction ID is current. It points to the root bucket, whose values are buckets: `root page u64,
//! sequence u64`, followed by an inline page if the root page is 0. All integers are little-endian. See
//! `page.go` and `db.go` in bbolt 1.3.

use std::io::{self, Seek, SeekFrom, Write};

const PAGE_BYTES: usize = 4096;
const PAGE_HEAD: usize = 16;
const ELEMENT: usize = 16;
const BRANCH: u16 = 0x01;
const LEAF: u16 = 0x02;
const META: u16 = 0x04;
const FREELIST: u16 = 0x10;
const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
/// Number of bytes of a meta page that its checksum covers.
const META_BYTES: usize = 56;
/// Flag of a leaf element that is a bucket.
const IS_BUCKET: u32 = 1;
/// Maximum tree depth. It bounds the recursion on corrupt files.
const DEPTH_MAX: usize = 32;

/// Computes the FNV-1a checksum of a meta page.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<usize> {
    usize::try_from(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?)).ok()
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// A reader for a database in memory.
pub(crate) struct Reader<'a> {
    bytes: &'a [u8],
    page_bytes: usize,
    root: u64,
}

/// A key and its value, which may be a bucket header.
pub(crate) type Pair<'a> = (&'a [u8], &'a [u8]);

impl<'a> Reader<'a> {
    /// Locates the current meta page. Returns `None` if the bytes are not a bbolt database.
    pub(crate) fn open(bytes: &'a [u8]) -> Option<Reader<'a>> {
        // The offset of the second meta page is the page size, which is stored in the first. That one may be
        // torn, so try every page size that bbolt uses.
        let metas = [0, 1024, 2048, 4096, 8192, 16384, 32768, 65536].map(|at| meta(bytes, at));
        let (_, page_bytes, root) = metas.into_iter().flatten().max_by_key(|(txid, ..)| *txid)?;
        Some(Reader { bytes, page_bytes, root })
    }

    fn page(&self, id: u64) -> Option<&'a [u8]> {
        let start = usize::try_from(id).ok()?.checked_mul(self.page_bytes)?;
        let overflow = u32_at(self.bytes, start.checked_add(12)?)?;
        if u64_at(self.bytes, start)? != id {
            return None;
        }
        let len = overflow.checked_add(1)?.checked_mul(self.page_bytes)?;
        self.bytes.get(start..start.checked_add(len)?)
    }

    /// Returns the entries of a bucket in key order: empty if the bucket does not exist, `None` if it is
    /// corrupt.
    pub(crate) fn bucket(&self, name: &[u8]) -> Option<Vec<Pair<'a>>> {
        let mut found = Vec::new();
        self.walk(self.page(self.root)?, 0, &mut found)?;
        let Some((_, (_, bucket))) =
            found.into_iter().find(|(flags, (key, _))| *flags == IS_BUCKET && *key == name)
        else {
            return Some(Vec::new());
        };
        let root = u64_at(bucket, 0)?;
        let page = if root == 0 { bucket.get(16..)? } else { self.page(root)? };
        let mut pairs = Vec::new();
        self.walk(page, 0, &mut pairs)?;
        Some(pairs.into_iter().map(|(_, pair)| pair).collect())
    }

    fn walk(&self, page: &'a [u8], depth: usize, out: &mut Vec<(u32, Pair<'a>)>) -> Option<()> {
        if depth > DEPTH_MAX || out.len() > self.bytes.len() {
            return None;
        }
        let (flags, count) = (u16_at(page, 8)?, usize::from(u16_at(page, 10)?));
        for i in 0..count {
            let at = PAGE_HEAD + i * ELEMENT;
            let element = page.get(at..)?;
            if flags & LEAF != 0 {
                let (kind, pos) = (u32_at(element, 0)? as u32, u32_at(element, 4)?);
                let (key_bytes, value_bytes) = (u32_at(element, 8)?, u32_at(element, 12)?);
                let key = element.get(pos..pos.checked_add(key_bytes)?)?;
                let value = element.get(pos + key_bytes..(pos + key_bytes).checked_add(value_bytes)?)?;
                out.push((kind, (key, value)));
            } else if flags & BRANCH != 0 {
                self.walk(self.page(u64_at(element, 8)?)?, depth + 1, out)?;
            } else {
                return None;
            }
        }
        Some(())
    }
}

/// Parses the meta page at offset `at` into its transaction ID, page size and root page.
fn meta(bytes: &[u8], at: usize) -> Option<(u64, usize, u64)> {
    let body = bytes.get(at + PAGE_HEAD..)?;
    if u32_at(body, 0)? as u32 != MAGIC || u32_at(body, 4)? as u32 != VERSION {
        return None;
    }
    if checksum(body.get(..META_BYTES)?) != u64_at(body, META_BYTES)? {
        return None;
    }
    let page_bytes = u32_at(body, 8)?;
    (page_bytes >= 512).then_some((u64_at(body, 48)?, page_bytes, u64_at(body, 16)?))
}

/// A writer that builds a database one bucket at a time, with keys in ascending order.
pub(crate) struct Writer<W> {
    out: W,
    /// The next free page. Pages 0 and 1 are the meta pages, and page 2 is the freelist.
    next: u64,
    buckets: Vec<(Vec<u8>, u64)>,
    leaf: Vec<Element>,
    leaf_bytes: usize,
    /// The first key and the page ID of each leaf of the current bucket.
    leaves: Vec<(Vec<u8>, u64)>,
}

struct Element {
    flags: u32,
    key: Vec<u8>,
    value: Vec<u8>,
}

impl<W: Write + Seek> Writer<W> {
    pub(crate) fn new(mut out: W) -> io::Result<Writer<W>> {
        out.seek(SeekFrom::Start(3 * PAGE_BYTES as u64))?;
        Ok(Writer { out, next: 3, buckets: Vec::new(), leaf: Vec::new(), leaf_bytes: 0, leaves: Vec::new() })
    }

    /// Adds a key to the current bucket.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.add(Element { flags: 0, key: key.to_vec(), value: value.to_vec() })
    }

    /// Finishes the current bucket under `name`. Buckets are written in name order.
    pub(crate) fn end_bucket(&mut self, name: &str) -> io::Result<()> {
        let root = self.end_tree()?;
        self.buckets.push((name.as_bytes().to_vec(), root));
        Ok(())
    }

    /// Writes the root bucket and the meta pages, and returns the output.
    pub(crate) fn finish(mut self) -> io::Result<W> {
        let mut buckets = std::mem::take(&mut self.buckets);
        buckets.sort();
        for (key, root) in buckets {
            let value = [root.to_le_bytes(), [0; 8]].concat();
            self.add(Element { flags: IS_BUCKET, key, value })?;
        }
        let root = self.end_tree()?;
        let mut head = Vec::with_capacity(3 * PAGE_BYTES);
        for id in 0..2u64 {
            let mut page = page_head(id, META, 0, 0);
            let mut body = Vec::new();
            body.extend_from_slice(&MAGIC.to_le_bytes());
            body.extend_from_slice(&VERSION.to_le_bytes());
            body.extend_from_slice(&(PAGE_BYTES as u32).to_le_bytes());
            body.extend_from_slice(&0u32.to_le_bytes());
            // Root page, bucket sequence, freelist page, high-water mark and transaction ID.
            for number in [root, 0, 2, self.next, id] {
                body.extend_from_slice(&number.to_le_bytes());
            }
            page.extend_from_slice(&body);
            page.extend_from_slice(&checksum(&body).to_le_bytes());
            page.resize(PAGE_BYTES, 0);
            head.extend(page);
        }
        let mut free = page_head(2, FREELIST, 0, 0);
        free.resize(PAGE_BYTES, 0);
        head.extend(free);
        self.out.seek(SeekFrom::Start(0))?;
        self.out.write_all(&head)?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn add(&mut self, element: Element) -> io::Result<()> {
        let bytes = ELEMENT + element.key.len() + element.value.len();
        if !self.leaf.is_empty() && PAGE_HEAD + self.leaf_bytes + bytes > PAGE_BYTES {
            self.end_leaf()?;
        }
        self.leaf_bytes += bytes;
        self.leaf.push(element);
        Ok(())
    }

    fn end_leaf(&mut self) -> io::Result<()> {
        let elements = std::mem::take(&mut self.leaf);
        self.leaf_bytes = 0;
        let first = elements.first().map(|element| element.key.clone()).unwrap_or_default();
        let mut heads = Vec::new();
        let mut data = Vec::new();
        for (i, element) in elements.iter().enumerate() {
            let pos = (elements.len() - i) * ELEMENT + data.len();
            for number in [element.flags as usize, pos, element.key.len(), element.value.len()] {
                heads.extend_from_slice(&size(number)?.to_le_bytes());
            }
            data.extend_from_slice(&element.key);
            data.extend_from_slice(&element.value);
        }
        let id = self.write_page(LEAF, elements.len(), &[heads, data].concat())?;
        self.leaves.push((first, id));
        Ok(())
    }

    /// Writes the last leaf and the branch pages of a tree, and returns its root page.
    fn end_tree(&mut self) -> io::Result<u64> {
        if !self.leaf.is_empty() || self.leaves.is_empty() {
            self.end_leaf()?;
        }
        let mut level = std::mem::take(&mut self.leaves);
        while level.len() > 1 {
            let mut parents = Vec::new();
            let mut rest = level.as_slice();
            while !rest.is_empty() {
                let mut bytes = PAGE_HEAD;
                let fits = |(key, _): &&(Vec<u8>, u64)| {
                    bytes += ELEMENT + key.len();
                    bytes <= PAGE_BYTES
                };
                let count = rest.iter().take_while(fits).count().max(2).min(rest.len());
                let (children, later) = rest.split_at(count);
                parents.push((children[0].0.clone(), self.write_branch(children)?));
                rest = later;
            }
            level = parents;
        }
        Ok(level[0].1)
    }

    fn write_branch(&mut self, children: &[(Vec<u8>, u64)]) -> io::Result<u64> {
        let (mut heads, mut data) = (Vec::new(), Vec::new());
        for (i, (key, page)) in children.iter().enumerate() {
            let pos = (children.len() - i) * ELEMENT + data.len();
            heads.extend_from_slice(&size(pos)?.to_le_bytes());
            heads.extend_from_slice(&size(key.len())?.to_le_bytes());
            heads.extend_from_slice(&page.to_le_bytes());
            data.extend_from_slice(key);
        }
        self.write_page(BRANCH, children.len(), &[heads, data].concat())
    }

    fn write_page(&mut self, flags: u16, count: usize, body: &[u8]) -> io::Result<u64> {
        let id = self.next;
        let pages = (PAGE_HEAD + body.len()).div_ceil(PAGE_BYTES);
        let count = u16::try_from(count).map_err(io::Error::other)?;
        let mut page = page_head(id, flags, count, size(pages - 1)?);
        page.extend_from_slice(body);
        page.resize(pages * PAGE_BYTES, 0);
        self.out.write_all(&page)?;
        self.next += pages as u64;
        Ok(id)
    }
}

fn size(number: usize) -> io::Result<u32> {
    u32::try_from(number).map_err(io::Error::other)
}

fn page_head(id: u64, flags: u16, count: u16, overflow: u32) -> Vec<u8> {
    let mut page = Vec::with_capacity(PAGE_BYTES);
    page.extend_from_slice(&id.to_le_bytes());
    page.extend_from_slice(&flags.to_le_bytes());
    page.extend_from_slice(&count.to_le_bytes());
    page.extend_from_slice(&overflow.to_le_bytes());
    page
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn database_round_trips() {
        let mut writer = Writer::new(Cursor::new(Vec::new())).expect("in-memory write");
        let value = |i: u32| vec![i as u8; (i as usize * 37) % 9000];
        for i in 0..3000u32 {
            writer.put(&i.to_be_bytes(), &value(i)).expect("in-memory write");
        }
        writer.end_bucket("many").expect("in-memory write");
        writer.end_bucket("none").expect("in-memory write");
        let bytes = writer.finish().expect("in-memory write").into_inner();
        let reader = Reader::open(&bytes).expect("a database");
        let many = reader.bucket(b"many").expect("valid snapshot");
        assert_eq!(many.len(), 3000);
        for (i, (key, found)) in (0u32..).zip(many) {
            assert_eq!((key, found), (&i.to_be_bytes()[..], &value(i)[..]));
        }
        assert_eq!(reader.bucket(b"none"), Some(vec![]));
        assert_eq!(reader.bucket(b"other"), Some(vec![]));
    }

    #[test]
    fn corrupt_input_neither_panics_nor_loops() {
        let mut writer = Writer::new(Cursor::new(Vec::new())).expect("in-memory write");
        for i in 0..400u32 {
            writer.put(&i.to_be_bytes(), b"value").expect("in-memory write");
        }
        writer.end_bucket("key").expect("in-memory write");
        let bytes = writer.finish().expect("in-memory write").into_inner();
        for at in (0..bytes.len()).step_by(3) {
            for mask in [1, 0x80] {
                let mut damaged = bytes.clone();
                damaged[at] ^= mask;
                Reader::open(&damaged).and_then(|reader| reader.bucket(b"key"));
            }
        }
        for len in (0..bytes.len()).step_by(97) {
            Reader::open(&bytes[..len]).and_then(|reader| reader.bucket(b"key"));
        }
    }
}
