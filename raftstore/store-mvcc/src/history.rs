//! The [`History`] trait for on-disk storage of superseded (overwritten or deleted) values, and its block
//! format.
//!
//! A block holds the values superseded by the revisions `first..=last`. It also holds the chain hash at
//! `last`, which shows whether it belongs to a given state, and a digest, which detects corruption. A
//! [`History`] stores blocks without interpreting them.
//!
//! Example: key `k` is put at revisions 2 and 5 and deleted at 7, and key `j` is put at 3. The block for
//! revisions 2 to 6 is `{k@2 superseded at 5}`, and the block for revision 7 is `{k@5 superseded at 7}`. The
//! value of `j` is live, so it is in no block.

use std::collections::BTreeMap;
use std::fmt::Debug;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use store_api::{LogIndex, Revision};

use crate::codec::{self, Decoder};
use crate::fields::Fields;
use crate::hash;
use crate::packed::Packed;

const FORMAT: u64 = 1;
/// Encoded size of the seven integers in a block's header and digest, and of the seven in each value.
const NUMBERS_BYTES: usize = 7 * 8;

/// A failure to read or write the history database.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// The data is corrupt. The history must be rebuilt from a snapshot and the log.
    #[error("history database is corrupt: {0}")]
    Damaged(String),
    /// An I/O error occurred or the disk is full. Existing blocks are intact.
    #[error("history database I/O error: {0}")]
    Io(String),
    /// The disk is full, and reading needs free space. Existing blocks are intact.
    #[error("history database cannot be read while the disk is full")]
    NoSpace,
    /// The values were compacted. The field is the oldest available revision.
    #[error("history before revision {0} has been compacted")]
    Gone(Revision),
    /// The replica has stopped.
    #[error("history database is closed")]
    Closed,
}

/// Why bytes are not a valid block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    /// The block ends early.
    #[error("block is truncated")]
    Truncated,
    /// The digest does not match the contents.
    #[error("block digest mismatch")]
    Digest,
    /// The format version is unknown.
    #[error("unsupported block format {0}")]
    Format(u64),
}

/// The identity of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMark {
    /// The first revision that the block covers.
    pub first: Revision,
    /// The last revision that the block covers.
    pub last: Revision,
    /// The chain hash at `last`.
    pub chain_hash: u64,
}

/// Storage for opaque blocks. An implementation may lose all its blocks, and must then no longer list them.
#[async_trait]
pub trait History: Debug + Send + Sync + 'static {
    /// Returns the stored blocks, oldest first, after reading and verifying each.
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError>;

    /// Durably appends blocks, which are ordered oldest first and newer than all stored ones. After
    /// [`HistoryError::Io`], any of them may be missing.
    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError>;

    /// Reads a block.
    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError>;

    /// Releases the blocks whose last revision is below `revision`. Their disk space is reclaimed eventually.
    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError>;

    /// Removes all blocks.
    async fn clear(&self) -> Result<(), HistoryError>;

    /// Returns the disk usage in bytes.
    fn disk_bytes(&self) -> u64;
}

/// A decoded block: values ordered by the revision that superseded them, then by key.
#[derive(Debug)]
pub(crate) struct Block {
    bytes: Bytes,
    /// The superseding revision and byte offset of each value. Values are decoded lazily, since most readers
    /// need only a few.
    values: Vec<(Revision, usize)>,
}

impl Block {
    /// Encodes a block from sorted values. `applied` is recorded only for debugging.
    pub(crate) fn encode(mark: BlockMark, applied: LogIndex, values: &[(Revision, Packed)]) -> Bytes {
        let bytes: usize = values.iter().map(|(_, kv)| NUMBERS_BYTES + kv.fields().bytes() as usize).sum();
        let mut out = Vec::with_capacity(NUMBERS_BYTES + bytes);
        for number in [FORMAT, mark.first.0, mark.last.0, applied.0, mark.chain_hash, values.len() as u64] {
            codec::put_u64(&mut out, number);
        }
        for (superseded_at, kv) in values {
            codec::put_u64(&mut out, superseded_at.0);
            codec::put_key_value(&mut out, &kv.fields());
        }
        let digest = hash::bytes(&out);
        codec::put_u64(&mut out, digest);
        Bytes::from(out)
    }

    /// Returns the encoded size.
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    fn decode(bytes: &Bytes) -> Result<(BlockMark, Block), BlockError> {
        let body = checked(bytes)?;
        let mut decoder = Decoder(body);
        let short = BlockError::Truncated;
        let mark = take_mark(&mut decoder)?;
        let count = decoder.u64().ok_or(short)?;
        let mut values = Vec::new();
        for _ in 0..count {
            let superseded_at = Revision(decoder.u64().ok_or(short)?);
            values.push((superseded_at, body.len() - decoder.0.len()));
            decoder.key_value().ok_or(short)?;
        }
        Ok((mark, Block { bytes: bytes.clone(), values }))
    }

    /// Decodes a block and checks that it matches `mark`.
    pub(crate) fn read(mark: BlockMark, bytes: &Bytes) -> Result<Block, HistoryError> {
        let block = match Block::decode(bytes) {
            Ok((found, block)) if found == mark => Ok(block),
            Ok((found, _)) => Err(format!("found block {found:?}, expected {mark:?}")),
            Err(error) => Err(error.to_string()),
        };
        block.map_err(HistoryError::Damaged)
    }

    /// Returns the value of `key` that was superseded at `superseded_at`.
    pub(crate) fn get(&self, superseded_at: Revision, key: &[u8]) -> Option<Fields<'_>> {
        let from = |offset: usize| Decoder(&self.bytes[offset..]);
        let at = self
            .values
            .binary_search_by_key(&(superseded_at, Some(key)), |(found, at)| (*found, from(*at).bytes()));
        from(self.values[at.ok()?].1).key_value()
    }
}

/// Verifies a block's digest and returns its mark. Implementations of [`History`] use it when
/// they open existing data.
pub fn verify_block(bytes: &[u8]) -> Result<BlockMark, BlockError> {
    take_mark(&mut Decoder(checked(bytes)?))
}

fn checked(bytes: &[u8]) -> Result<&[u8], BlockError> {
    let (body, digest) = bytes.split_last_chunk::<8>().ok_or(BlockError::Truncated)?;
    if hash::bytes(body) != u64::from_le_bytes(*digest) {
        return Err(BlockError::Digest);
    }
    Ok(body)
}

fn take_mark(decoder: &mut Decoder<'_>) -> Result<BlockMark, BlockError> {
    let mut number = || decoder.u64().ok_or(BlockError::Truncated);
    let (format, first, last, _applied, chain_hash) = (number()?, number()?, number()?, number()?, number()?);
    if format != FORMAT {
        return Err(BlockError::Format(format));
    }
    Ok(BlockMark { first: Revision(first), last: Revision(last), chain_hash })
}

/// An in-memory [`History`], for tests and ephemeral stores.
#[derive(Debug, Default)]
pub struct MemoryHistory {
    blocks: Mutex<BTreeMap<Revision, (BlockMark, Bytes)>>,
}

impl MemoryHistory {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Revision, (BlockMark, Bytes)>> {
        self.blocks.lock()
    }
}

#[async_trait]
impl History for MemoryHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        Ok(self.lock().values().map(|(mark, _)| *mark).collect())
    }

    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        self.lock().extend(blocks.into_iter().map(|(mark, bytes)| (mark.first, (mark, bytes))));
        Ok(())
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        let missing = || HistoryError::Damaged(format!("block {mark:?} is missing"));
        self.lock().get(&mark.first).map(|(_, bytes)| bytes.clone()).ok_or_else(missing)
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.lock().retain(|_, (mark, _)| mark.last >= revision);
        Ok(())
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.lock().clear();
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        0
    }
}
