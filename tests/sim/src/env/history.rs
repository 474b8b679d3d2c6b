//! History on a simulated disk: takes virtual time, loses what was not synced, rots, and fills up.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use store_api::{MemberId, Revision};
use store_mvcc::{BlockMark, History, HistoryError, verify_block};

use super::executor::record;
use super::random::SimRng;
use super::runtime::SimRuntime;

/// What a read takes, from and to.
const READ: (Duration, Duration) = (Duration::from_micros(20), Duration::from_millis(2));
/// What making blocks durable takes, from and to.
const SYNC: (Duration, Duration) = (Duration::from_micros(500), Duration::from_millis(30));

/// The history of one member. It outlives the member; clones are the same history.
#[derive(Clone, Debug)]
pub struct SimHistory {
    member: MemberId,
    state: Arc<Mutex<State>>,
}

#[derive(Debug)]
struct State {
    blocks: BTreeMap<Revision, (BlockMark, Bytes)>,
    /// The blocks from here on are not durable.
    unsynced: Option<Revision>,
    full: bool,
    rng: SimRng,
}

impl SimHistory {
    pub(crate) fn new(member: MemberId, rng: SimRng) -> SimHistory {
        let state = State { blocks: BTreeMap::new(), unsynced: None, full: false, rng };
        SimHistory { member, state: Arc::new(Mutex::new(state)) }
    }

    /// The power fails: of what was not synced, a part survives. Now and then the whole directory is
    /// gone, or something in it rots.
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
            1 => drop(rot(blocks, rng)),
            _ => {}
        }
        record(format_args!("history {} crashes: {} blocks left", self.member, blocks.len()));
    }

    /// A bit of a block turns over; whether there was one.
    pub fn damage(&self) -> bool {
        let mut state = self.lock();
        let State { blocks, rng, .. } = &mut *state;
        let rotten = rot(blocks, rng);
        record(format_args!("history {} rots: {rotten:?}", self.member));
        rotten.is_some()
    }

    /// From now on its disk is full, or no longer.
    pub fn set_full(&self, full: bool) {
        record(format_args!("history {} full: {full}", self.member));
        self.lock().full = full;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn take_time(&self, (min, max): (Duration, Duration)) {
        let duration = self.lock().rng.duration(min, max);
        SimRuntime::sleep(duration).await;
    }
}

/// Turns a bit over in one of the blocks, and says in which.
fn rot(blocks: &mut BTreeMap<Revision, (BlockMark, Bytes)>, rng: &mut SimRng) -> Option<Revision> {
    let at = rng.below(blocks.len().max(1) as u64) as usize;
    let (first, (_, bytes)) = blocks.iter_mut().nth(at)?;
    let mut rotten = bytes.to_vec();
    let byte = rng.below(rotten.len() as u64) as usize;
    rotten[byte] ^= 1 << rng.below(8);
    *bytes = Bytes::from(rotten);
    Some(*first)
}

#[async_trait]
impl History for SimHistory {
    async fn blocks(&self) -> Result<Vec<BlockMark>, HistoryError> {
        self.take_time(READ).await;
        let mut state = self.lock();
        let whole = |(mark, bytes): &(BlockMark, Bytes)| verify_block(bytes).as_ref() == Ok(mark);
        if !state.blocks.values().all(whole) {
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
                return Err(HistoryError::Io("no room is left on the disk".to_owned()));
            }
            state.unsynced = Some(state.unsynced.map_or(first, |earlier| earlier.min(first)));
            state.blocks.extend(blocks.into_iter().map(|(mark, bytes)| (mark.first, (mark, bytes))));
        }
        self.take_time(SYNC).await;
        let mut state = self.lock();
        state.unsynced = None;
        record(format_args!("history {} has {} blocks", self.member, state.blocks.len()));
        Ok(())
    }

    async fn read(&self, mark: BlockMark) -> Result<Bytes, HistoryError> {
        self.take_time(READ).await;
        let missing = || HistoryError::Damaged(format!("the block {mark:?} is missing"));
        self.lock().blocks.get(&mark.first).map(|(_, bytes)| bytes.clone()).ok_or_else(missing)
    }

    async fn prune_below(&self, revision: Revision) -> Result<(), HistoryError> {
        self.lock().blocks.retain(|_, (mark, _)| mark.last >= revision);
        Ok(())
    }

    async fn clear(&self) -> Result<(), HistoryError> {
        self.take_time(SYNC).await;
        record(format_args!("history {} is cleared", self.member));
        self.lock().blocks.clear();
        Ok(())
    }

    fn disk_bytes(&self) -> u64 {
        self.lock().blocks.values().map(|(_, bytes)| bytes.len() as u64).sum()
    }
}
