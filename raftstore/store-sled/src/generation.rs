//! One sled database, and the guard around it.
//!
//! sled is made for small values: it writes a page anew at every tenth change and when it splits, and a large page
//! becomes a file of its own. So blocks stand on *shelves*: trees with so few of them that their one page is written
//! once. A shelf is named as its first block is.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sled::transaction::{TransactionError, TransactionResult, Transactional};
use store_api::Revision;
use store_mvcc::{BlockMark, HistoryError, verify_block};

use crate::files;

/// What sled keeps of its pages in memory. The archive has a cache of its own.
const PAGE_CACHE_BYTES: u64 = 1 << 20;
/// The blocks of a shelf.
const SHELF_BLOCKS: usize = 8;
/// Whatever its cache may hold, sled keeps up to 256 pages: after so many blocks came or went, it is worth closing.
const WARM_BLOCKS: usize = 256;
/// How long a database that was closed a moment ago may still be locked.
const LOCK_WAIT: Duration = Duration::from_secs(5);

/// A directory with blocks that follow each other.
#[derive(Debug)]
pub(crate) struct Generation {
    /// Opened when it is needed.
    db: Option<sled::Db>,
    /// How many blocks were read or written since then.
    touched: usize,
    path: PathBuf,
    /// The shelf of each block, both by their first revisions.
    shelves: BTreeMap<Revision, Revision>,
    /// The first revision of its first block; none while it is empty.
    pub(crate) first: Option<Revision>,
    /// The last revision of its last block.
    pub(crate) last: Revision,
    /// Bytes of blocks.
    pub(crate) bytes: u64,
}

impl Generation {
    /// Opens a directory, or makes it, and reads everything in it.
    pub(crate) fn open(path: &Path) -> Result<(Generation, Vec<BlockMark>), HistoryError> {
        files::create(path).map_err(failed)?;
        let found = guard(|| blocks_in(&open_db(path)?))?;
        let mut generation = Generation {
            db: None,
            touched: 0,
            path: path.to_owned(),
            shelves: BTreeMap::new(),
            first: None,
            last: Revision(0),
            bytes: 0,
        };
        for (shelf, mark, len) in &found {
            generation.note(*shelf, *mark, *len);
        }
        Ok((generation, found.into_iter().map(|(_, mark, _)| mark).collect()))
    }

    fn note(&mut self, shelf: Revision, mark: BlockMark, len: usize) {
        self.shelves.insert(mark.first, shelf);
        self.first.get_or_insert(mark.first);
        self.last = self.last.max(mark.last);
        self.bytes += len as u64;
    }

    fn db(&mut self) -> sled::Result<&sled::Db> {
        let db = self.db.take().map_or_else(|| open_db(&self.path), Ok)?;
        Ok(self.db.insert(db))
    }

    /// Adds blocks, all or none; durable when it returns.
    pub(crate) fn append(&mut self, blocks: &[(BlockMark, Bytes)]) -> Result<(), HistoryError> {
        self.touched += blocks.len();
        guard(|| {
            let db = self.db()?;
            let shelves = blocks.chunks(SHELF_BLOCKS).map(|shelf| db.open_tree(name(shelf[0].0.first)));
            let shelved: TransactionResult<(), sled::Error> =
                shelves.collect::<Result<Vec<_>, _>>()?.transaction(|shelves| {
                    for (at, (mark, block)) in blocks.iter().enumerate() {
                        shelves[at / SHELF_BLOCKS].insert(&name(mark.first), block.as_ref())?;
                    }
                    Ok(())
                });
            shelved.map_err(|(TransactionError::Abort(error) | TransactionError::Storage(error))| error)?;
            db.flush()
        })?;
        files::sync_all_below(&self.path).map_err(failed)?;
        for shelf in blocks.chunks(SHELF_BLOCKS) {
            shelf.iter().for_each(|(mark, block)| self.note(shelf[0].0.first, *mark, block.len()));
        }
        Ok(())
    }

    /// A block; none if it is not there.
    pub(crate) fn read(&mut self, first: Revision) -> Result<Option<Bytes>, HistoryError> {
        let Some(shelf) = self.shelves.get(&first).copied() else { return Ok(None) };
        self.touched += 1;
        guard(|| match self.db() {
            // sled writes when it opens.
            Err(sled::Error::Io(error)) if error.kind() == io::ErrorKind::StorageFull => {
                Ok(Err(HistoryError::NoSpace))
            }
            db => Ok(Ok(db?.open_tree(name(shelf))?.get(name(first))?.map(Bytes::from_owner))),
        })?
    }

    /// Gives back what sled keeps in memory, if that may be much.
    pub(crate) fn rest(&mut self) -> Result<(), HistoryError> {
        if self.touched >= WARM_BLOCKS { self.close() } else { Ok(()) }
    }

    /// Closes it until it is needed again.
    pub(crate) fn close(&mut self) -> Result<(), HistoryError> {
        self.touched = 0;
        guard(|| {
            self.db = None;
            Ok(())
        })
    }

    /// What it takes on the disk.
    pub(crate) fn disk_bytes(&self) -> u64 {
        files::bytes_below(&self.path).unwrap_or(self.bytes)
    }

    /// Closes it and removes its directory.
    pub(crate) fn remove(mut self) -> Result<(), HistoryError> {
        self.close()?;
        files::remove(&self.path).map_err(failed)
    }
}

/// What a block or a shelf is found by.
fn name(first: Revision) -> [u8; 8] {
    first.0.to_be_bytes()
}

/// Reads all blocks, oldest first: the shelf of each, which it is, and its bytes.
fn blocks_in(db: &sled::Db) -> sled::Result<Vec<(Revision, BlockMark, usize)>> {
    let mut found = Vec::new();
    for shelf in db.tree_names() {
        for item in db.open_tree(&shelf)?.iter() {
            let (key, block) = item?;
            let mark = verify_block(&block).map_err(sled::Error::ReportableBug)?;
            if key.as_ref() != name(mark.first) {
                return Err(sled::Error::ReportableBug(format!("a block lies under {key:?}")));
            }
            let earlier = |_| sled::Error::Unsupported("it was written by an earlier release".to_owned());
            let shelf = u64::from_be_bytes(shelf.as_ref().try_into().map_err(earlier)?);
            found.push((Revision(shelf), mark, block.len()));
        }
    }
    found.sort_by_key(|(_, mark, _)| mark.first);
    Ok(found)
}

fn open_db(path: &Path) -> sled::Result<sled::Db> {
    // An opening that a full disk or a kill broke off leaves half a file, which sled 0.34 would take for damage.
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(file)?;
        }
    }
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(PAGE_CACHE_BYTES)
        // Flushed when a batch is complete, and only then.
        .flush_every_ms(None);
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match config.open() {
            Err(sled::Error::Io(error)) if is_locked(&error) && Instant::now() < until => {
                std::thread::sleep(Duration::from_millis(20));
            }
            opened => return opened,
        }
    }
}

fn is_locked(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock || error.to_string().contains("lock")
}

/// Runs sled. A panic in it, and whatever it finds wrong, is damage; a disk that fails or is full is not.
pub(crate) fn guard<T>(work: impl FnOnce() -> sled::Result<T>) -> Result<T, HistoryError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(sled::Error::Io(error))) => Err(failed(error)),
        Ok(Err(error)) => Err(HistoryError::Damaged(format!("sled: {error}"))),
        Err(panic) => {
            let text = panic.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no text");
            Err(HistoryError::Damaged(format!("sled panicked: {text}")))
        }
    }
}

pub(crate) fn failed(error: io::Error) -> HistoryError {
    HistoryError::Io(error.to_string())
}
