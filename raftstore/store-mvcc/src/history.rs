//! Where values go that were overwritten or deleted: out of memory, into blocks on a disk.
//!
//! A block holds the values that the revisions `first..=last` ended, with the chain hash after `last`,
//! so that whoever finds it later can tell whether it tells of the same past, and a digest, so that
//! damage is noticed. A [`History`] keeps blocks and knows nothing of what is in them.
//!
//! Example. Key `k` is put in revision 2 and 5, key `j` in 3, `k` is deleted in 7. Revisions 2 to 6 as
//! one block: `{k@2 ended 5}`. Revision 7 as another: `{k@5 ended 7}`. The value of `j` lives, and is
//! in none.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use store_api::{LogIndex, Revision};

use crate::codec::{self, Take};
use crate::hash;
use crate::packed::{Fields, Packed};

const FORMAT: u64 = 1;
/// A block has seven numbers, and so has each value in it.
const NUMBERS_BYTES: usize = 7 * 8;

/// Why old values cannot be had from history, or put there.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HistoryError {
    /// What is there is not what was put there. It is to be built anew from a snapshot and the log.
    #[error("the history is damaged: {0}")]
    Damaged(String),
    /// The disk failed or is full; what was there before still is.
    #[error("the history cannot be written: {0}")]
    Io(String),
    /// The disk has no room, and reading needs some. What is there stays there.
    #[error("the history cannot be read while the disk is full")]
    NoSpace,
    /// It was compacted.
    #[error("the history begins at revision {0}")]
    Gone(Revision),
    /// The replica has stopped.
    #[error("the history is closed")]
    Closed,
}

/// What identifies a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockMark {
    /// The first revision whose ended values are in it.
    pub first: Revision,
    /// The last.
    pub last: Revision,
    /// The chain hash after `last`.
    pub chain_hash: u64,
}

/// Keeps blocks. Implementations do not look into them; they may lose all of them, and then must say so
/// by not listing them.
#[async_trait]
pub trait History: Debug + Send + Sync + 'static {
    /// The blocks that are there, each read and found whole, oldest first.
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError>;

    /// Adds blocks, oldest first, newer than all that are there. When it returns, they survive a power
    /// cut. After [`HistoryError::Io`] none of them need be there.
    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError>;

    /// The bytes of a block.
    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError>;

    /// Blocks whose last revision is below `revision` are no longer needed, and their place on the disk
    /// is given back sooner or later.
    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError>;

    /// Removes everything.
    async fn clear(&self) -> Result<(), HistoryError>;

    /// How many bytes it takes on the disk.
    fn disk_bytes(&self) -> u64;
}

/// A block as it is in memory: ended values, ordered by the revision that ended them, then by key.
#[derive(Debug)]
pub(crate) struct Block {
    bytes: Bytes,
    /// Which revision ended each value, and where it begins. Most readers want few of them.
    values: Vec<(Revision, usize)>,
}

impl Block {
    /// The bytes of a block of these values, which are sorted. `applied` is for whoever looks at a dump.
    pub(crate) fn encode(mark: BlockMark, applied: LogIndex, values: &[(Revision, Packed)]) -> Bytes {
        let bytes: usize = values.iter().map(|(_, kv)| NUMBERS_BYTES + kv.fields().bytes() as usize).sum();
        let mut out = Vec::with_capacity(NUMBERS_BYTES + bytes);
        for number in [FORMAT, mark.first.0, mark.last.0, applied.0, mark.chain_hash, values.len() as u64] {
            codec::put_u64(&mut out, number);
        }
        for (ended, kv) in values {
            codec::put_u64(&mut out, ended.0);
            codec::put_key_value(&mut out, &kv.fields());
        }
        let digest = hash::bytes(&out);
        codec::put_u64(&mut out, digest);
        Bytes::from(out)
    }

    fn decode(bytes: &Bytes) -> Result<(BlockMark, Block), String> {
        let body = checked(bytes)?;
        let mut take = Take(body);
        let short = "the block is too short";
        let mark = take_mark(&mut take)?;
        let count = take.u64().ok_or(short)?;
        let mut values = Vec::new();
        for _ in 0..count {
            let ended = Revision(take.u64().ok_or(short)?);
            values.push((ended, body.len() - take.0.len()));
            take.key_value().ok_or(short)?;
        }
        Ok((mark, Block { bytes: bytes.clone(), values }))
    }

    /// Reads a block that was stored under `mark`.
    pub(crate) fn read(mark: BlockMark, bytes: &Bytes) -> Result<Block, HistoryError> {
        let block = match Block::decode(bytes) {
            Ok((found, block)) if found == mark => Ok(block),
            Ok((found, _)) => Err(format!("block {found:?} is where {mark:?} should be")),
            Err(what) => Err(what),
        };
        block.map_err(HistoryError::Damaged)
    }

    /// The value that `ended` ended.
    pub(crate) fn get(&self, ended: Revision, key: &[u8]) -> Option<Fields<'_>> {
        let from = |offset: usize| Take(&self.bytes[offset..]);
        let at =
            self.values.binary_search_by_key(&(ended, Some(key)), |(found, at)| (*found, from(*at).bytes()));
        from(self.values[at.ok()?].1).key_value()
    }
}

/// Compares a block with its digest and says which it is: for implementations of [`History`] when they
/// open what they find. The error says what is wrong.
pub fn verify_block(bytes: &[u8]) -> Result<BlockMark, String> {
    take_mark(&mut Take(checked(bytes)?))
}

fn checked(bytes: &[u8]) -> Result<&[u8], String> {
    let (body, digest) = bytes.split_last_chunk::<8>().ok_or("the block is too short")?;
    if hash::bytes(body) != u64::from_le_bytes(*digest) {
        return Err("the digest of a block is wrong".to_owned());
    }
    Ok(body)
}

fn take_mark(take: &mut Take<'_>) -> Result<BlockMark, String> {
    let mut number = || take.u64().ok_or("the block is too short");
    let (format, first, last, _applied, chain_hash) = (number()?, number()?, number()?, number()?, number()?);
    if format != FORMAT {
        return Err(format!("the block has format {format}, which this version does not read"));
    }
    Ok(BlockMark { first: Revision(first), last: Revision(last), chain_hash })
}

/// Blocks in memory: for tests, and for a store that keeps nothing.
#[derive(Debug, Default)]
pub struct MemoryHistory {
    blocks: Mutex<BTreeMap<Revision, (BlockMark, Bytes)>>,
}

impl MemoryHistory {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Revision, (BlockMark, Bytes)>> {
        self.blocks.lock().unwrap_or_else(PoisonError::into_inner)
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
