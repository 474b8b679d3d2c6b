//! [`store_mvcc::History`] over generations of sled databases.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use async_trait::async_trait;
use bytes::Bytes;
use store_api::Revision;
use store_mvcc::{BlockMark, History, HistoryError};

use crate::files;
use crate::generation::{Generation, failed};

/// Sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SledConfig {
    /// A directory gets no more blocks once it has so many bytes of them. About this much room is not
    /// given back though it is no longer needed.
    pub generation_bytes: u64,
}

impl Default for SledConfig {
    fn default() -> SledConfig {
        SledConfig { generation_bytes: 64 << 20 }
    }
}

/// A folder of sled databases. All work is done on blocking threads, one piece at a time.
#[derive(Clone, Debug)]
pub struct SledHistory {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    root: PathBuf,
    config: SledConfig,
    disk_bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// By number, which is their order.
    generations: BTreeMap<u64, Generation>,
    next_number: u64,
    /// What was there when it was opened, until somebody asks.
    found: Vec<BlockMark>,
}

impl SledHistory {
    /// Opens the folder `root`, which nobody else may use, and reads all that is in it. Whatever looks
    /// wrong is wiped: only a disk that fails is an error. Blocks the thread.
    pub fn open(root: &Path, config: SledConfig) -> io::Result<SledHistory> {
        files::create(root)?;
        let state = match open_all(root) {
            Ok(state) => state,
            Err(error) => {
                tracing::error!(folder = %root.display(), %error, "the history is wiped and will be built anew");
                wipe(root)?;
                State { generations: BTreeMap::new(), next_number: 1, found: Vec::new() }
            }
        };
        let shared =
            Shared { root: root.to_owned(), config, disk_bytes: AtomicU64::new(0), state: Mutex::new(state) };
        shared.measure(&shared.lock());
        Ok(SledHistory { shared: Arc::new(shared) })
    }

    async fn on_thread<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> Result<T, HistoryError> + Send + 'static,
    ) -> Result<T, HistoryError> {
        let shared = Arc::clone(&self.shared);
        let done = tokio::task::spawn_blocking(move || work(&shared)).await;
        done.unwrap_or_else(|error| Err(HistoryError::Damaged(error.to_string())))
    }
}

fn open_all(root: &Path) -> Result<State, HistoryError> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(root).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        let number = name.to_str().and_then(|name| name.parse::<u64>().ok());
        numbers.push(number.ok_or_else(|| HistoryError::Damaged(format!("there is a {name:?} in it")))?);
    }
    numbers.sort_unstable();
    let mut generations = BTreeMap::new();
    let mut found: Vec<BlockMark> = Vec::new();
    for number in numbers {
        let (generation, marks) = Generation::open(&path_of(root, number))?;
        for mark in marks {
            if found.last().is_some_and(|before| before.last >= mark.first) {
                return Err(HistoryError::Damaged(format!("the block {mark:?} is out of order")));
            }
            found.push(mark);
        }
        generations.insert(number, generation);
    }
    let next_number = generations.keys().next_back().map_or(1, |last| last + 1);
    Ok(State { generations, next_number, found })
}

fn wipe(root: &Path) -> io::Result<()> {
    for entry in fs::read_dir(root)? {
        let path = entry?.path();
        if path.is_dir() {
            files::remove(&path)?;
        } else {
            fs::remove_file(&path)?;
        }
    }
    files::sync_all_below(root)
}

fn path_of(root: &Path, number: u64) -> PathBuf {
    root.join(format!("{number:08}"))
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        // A panic of sled is caught before it gets here.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn measure(&self, state: &State) {
        let bytes = state.generations.values().map(Generation::disk_bytes).sum();
        self.disk_bytes.store(bytes, Ordering::Relaxed);
    }

    fn append(&self, mut blocks: &[(BlockMark, Bytes)]) -> Result<(), HistoryError> {
        let mut state = self.lock();
        let state = &mut *state;
        while !blocks.is_empty() {
            let bytes_max = self.config.generation_bytes;
            let used = match state.generations.last_key_value() {
                Some((_, newest)) if newest.bytes < bytes_max => newest.bytes,
                _ => {
                    self.begin_generation(state)?;
                    0
                }
            };
            let mut total = used;
            let fitting = blocks.iter().take_while(|(_, block)| {
                let fits = total < bytes_max;
                total += block.len() as u64;
                fits
            });
            let (now, later) = blocks.split_at(fitting.count());
            self.append_to_newest(state, now)?;
            blocks = later;
        }
        self.measure(state);
        Ok(())
    }

    fn begin_generation(&self, state: &mut State) -> Result<(), HistoryError> {
        state.generations.values_mut().try_for_each(Generation::rest)?;
        let number = state.next_number;
        let (generation, _) = Generation::open(&path_of(&self.root, number))?;
        state.generations.insert(number, generation);
        state.next_number += 1;
        Ok(())
    }

    fn append_to_newest(&self, state: &mut State, blocks: &[(BlockMark, Bytes)]) -> Result<(), HistoryError> {
        let Some((number, newest)) = state.generations.iter_mut().next_back() else { return Ok(()) };
        let appended = newest.append(blocks);
        if appended.is_err() {
            // After a failed write, a database does nothing more until it is opened again. Where that fails, too, as
            // on a full disk, what it holds is still known.
            newest.close()?;
            *newest = Generation::open(&path_of(&self.root, *number))?.0;
        }
        appended
    }

    fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        let mut state = self.lock();
        let mut generation = None;
        for (age, one) in state.generations.values_mut().rev().enumerate() {
            if generation.is_none() && one.first.is_some_and(|first| first <= mark.first) {
                generation = Some(one);
            } else if age > 0 {
                // Memory has pages of the one that is written and of the one that is read, however many there are.
                one.rest()?;
            }
        }
        let missing = || HistoryError::Damaged(format!("the block {mark:?} is missing"));
        generation.map_or(Ok(None), |generation| generation.read(mark.first))?.ok_or_else(missing)
    }

    fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        let mut state = self.lock();
        let state = &mut *state;
        while let Some(oldest) = state.generations.first_entry()
            && oldest.get().last < revision
        {
            oldest.remove().remove()?;
        }
        self.measure(state);
        Ok(())
    }

    fn clear(&self) -> Result<(), HistoryError> {
        let mut state = self.lock();
        let state = &mut *state;
        state.found.clear();
        while let Some((_, generation)) = state.generations.pop_first() {
            generation.remove()?;
        }
        wipe(&self.root).map_err(failed)?;
        self.measure(state);
        Ok(())
    }
}

#[async_trait]
impl History for SledHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        Ok(std::mem::take(&mut self.shared.lock().found))
    }

    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        self.on_thread(move |shared| shared.append(&blocks)).await
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        self.on_thread(move |shared| shared.read(mark)).await
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.on_thread(move |shared| shared.prune_below(revision)).await
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.on_thread(Shared::clear).await
    }

    fn disk_bytes(&self) -> u64 {
        self.shared.disk_bytes.load(Ordering::Relaxed)
    }
}
