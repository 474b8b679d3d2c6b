//! A simulated history database with virtual latency, loss of unsynced blocks, bit rot and a full disk.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use store_api::{MemberId, Revision};
use store_mvcc::{BlockMark, History, HistoryError, verify_block};

use super::executor::record;
use super::random::SimRng;
use super::runtime::SimRuntime;

/// Latency range of a read.
const READ: (Duration, Duration) = (Duration::from_micros(20), Duration::from_millis(2));
/// Latency range of a commit.
const SYNC: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(30));

/// A shared handle on one member's history database. It survives restarts of the member.
#[derive(Clone, Debug)]
pub struct SimHistory {
    member: MemberId,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    blocks: BTreeMap<Revision, (BlockMark, Bytes)>,
    /// The first block that is not yet durable.
    unsynced: Option<Revision>,
    full: bool,
    rng: SimRng,
}

impl SimHistory {
    pub(crate) fn new(member: MemberId, rng: SimRng) -> SimHistory {
        let state = State { blocks: BTreeMap::new(), unsynced: None, full: false, rng };
        SimHistory { member, state: Arc::new(Mutex::new(state)) }
    }

    /// Simulates a power loss. A prefix of the unsynced blocks survives; occasionally the whole database is
    /// lost or a block is corrupted.
    pub fn crash(&self) {
        let mut state = self.lock();
        let State { blocks, unsynced, rng, .. } = &mut *state;
        if let Some(first) = unsynced.take() {
            let lost = blocks.split_off(&first);
            let kept = rng.below(lost.len() as u64 + 1) as usize;
            blocks.extend(lost.into_iter().take(kept));
        }
        match rng.below(5) {
            0 => blocks.clear(),
            1 => drop(flip_bit(blocks, rng)),
            _ => {}
        }
        record(format_args!("history {} crashes: {} blocks left", self.member, blocks.len()));
    }

    /// Flips a bit in a random block. Returns `false` if there are no blocks.
    pub fn damage(&self) -> bool {
        let mut state = self.lock();
        let State { blocks, rng, .. } = &mut *state;
        let corrupted = flip_bit(blocks, rng);
        record(format_args!("history {} is corrupted: {corrupted:?}", self.member));
        corrupted.is_some()
    }

    /// Removes all blocks.
    pub fn wipe(&self) {
        self.lock().blocks.clear();
    }

    /// Sets whether the disk is full.
    pub fn set_full(&self, full: bool) {
        record(format_args!("history {} full: {full}", self.member));
        self.lock().full = full;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    async fn delay(&self, (min, max): (Duration, Duration)) {
        let duration = self.lock().rng.duration(min, max);
        SimRuntime::sleep(duration).await;
    }
}

/// Flips a bit in a random block and returns the block's first revision.
fn flip_bit(blocks: &mut BTreeMap<Revision, (BlockMark, Bytes)>, rng: &mut SimRng) -> Option<Revision> {
    let at = rng.below(blocks.len().max(1) as u64) as usize;
    let (first, (_, bytes)) = blocks.iter_mut().nth(at)?;
    let mut corrupted = bytes.to_vec();
    let byte = rng.below(corrupted.len() as u64) as usize;
    corrupted[byte] ^= 1 << rng.below(8);
    *bytes = Bytes::from(corrupted);
    Some(*first)
}

#[async_trait]
impl History for SimHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        self.delay(READ).await;
        let mut state = self.lock();
        let is_valid = |(mark, bytes): &(BlockMark, Bytes)| verify_block(bytes).as_ref() == Ok(mark);
        if !state.blocks.values().all(is_valid) {
            record(format_args!("history {} is wiped", self.member));
            state.blocks.clear();
        }
        Ok(state.blocks.values().map(|(mark, _)| *mark).collect())
    }

    async fn append(&self, blocks: Vec<(BlockMark, Bytes)>) -> Result<(), HistoryError> {
        let Some((first, _)) = blocks.first() else { return Ok(()) };
        let first = first.first;
        {
            let mut state = self.lock();
            if state.full {
                return Err(HistoryError::Io("no space left on device".to_owned()));
            }
            state.unsynced = Some(state.unsynced.map_or(first, |earlier| earlier.min(first)));
            state.blocks.extend(blocks.into_iter().map(|(mark, bytes)| (mark.first, (mark, bytes))));
        }
        self.delay(SYNC).await;
        let mut state = self.lock();
        state.unsynced = None;
        record(format_args!("history {} has {} blocks", self.member, state.blocks.len()));
        Ok(())
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        self.delay(READ).await;
        let missing = || HistoryError::Damaged(format!("block {mark:?} is missing"));
        self.lock().blocks.get(&mark.first).map(|(_, bytes)| bytes.clone()).ok_or_else(missing)
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.lock().blocks.retain(|_, (mark, _)| mark.last >= revision);
        Ok(())
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.delay(SYNC).await;
        record(format_args!("history {} is cleared", self.member));
        self.lock().blocks.clear();
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().blocks.values().map(|(_, bytes)| bytes.len() as u64).sum()
    }
}
