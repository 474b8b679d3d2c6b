//! Reads of the local state. Callers that need more than local consistency pass a barrier first; see
//! [`crate::read::linearizable`].

use std::time::Duration;

use openraft::AsyncRuntime;
use store_api::{Range, RangeResult, ReadError, Revision, TimeError, Txn, TxnResult, WrittenAt};
use store_env::Env;
use store_mvcc::Search;

use crate::deadline::Deadline;
use crate::state::ReplicaState;

/// Revisions scanned before yielding to other tasks. One step takes a fraction of a millisecond.
const SEARCH_BATCH: usize = 16 * 1024;
/// Pause between two steps of a search.
const SEARCH_PAUSE: Duration = Duration::from_millis(1);

/// Reads a range from the local state. A historical revision may require disk I/O.
pub(crate) async fn range<E: Env>(
    state: &ReplicaState<E>,
    range: &Range,
    timeout: Duration,
) -> Result<RangeResult, ReadError> {
    if state.stop_reason().is_some() {
        return Err(stopped_error(state));
    }
    match state.storage.reader.range(range) {
        Err(ReadError::Unavailable(reason)) => {
            let view = state.storage.reader.view();
            let read = Deadline::<E>::after(timeout).limit(view.read(range)).await;
            read.unwrap_or(Err(ReadError::Unavailable(reason)))
        }
        read => read,
    }
}

/// Reads a range from the local state without counting all of its keys.
pub(crate) async fn page<E: Env>(
    state: &ReplicaState<E>,
    range: &Range,
    timeout: Duration,
) -> Result<RangeResult, ReadError> {
    if range.range.is_key() {
        return self::range(state, range, timeout).await;
    }
    if state.stop_reason().is_some() {
        return Err(stopped_error(state));
    }
    state.storage.reader.record_read_txn(1);
    let view = state.storage.reader.view();
    let read = Deadline::<E>::after(timeout).limit(view.read_page(range)).await;
    read.unwrap_or_else(|| Err(ReadError::Unavailable("historical read timed out".to_owned())))
}

/// Evaluates a read-only transaction against the local state.
pub(crate) async fn read_txn<E: Env>(
    state: &ReplicaState<E>,
    txn: &Txn,
    timeout: Duration,
) -> Result<TxnResult, ReadError> {
    if state.stop_reason().is_some() {
        return Err(stopped_error(state));
    }
    let view = state.storage.reader.view();
    let read = Deadline::<E>::after(timeout).limit(view.read_txn(txn)).await;
    if let Some(Ok(result)) = &read {
        state.storage.reader.record_read_txn(txn.compare.len() + result.results.len());
    }
    read.unwrap_or_else(|| Err(ReadError::Unavailable("historical read timed out".to_owned())))
}

/// Returns the latest revision written at or before `time`. Yields to other tasks during the search.
pub(crate) async fn revision_at<E: Env>(
    state: &ReplicaState<E>,
    time: WrittenAt,
) -> Result<Revision, TimeError> {
    let view = state.storage.reader.view();
    let mut before = None;
    loop {
        if let Some(reason) = state.stop_reason() {
            return Err(TimeError::Stopped(reason));
        }
        match view.revision_at(time, before, SEARCH_BATCH)? {
            Search::Found(revision) => return Ok(revision),
            Search::Before(revision) => before = Some(revision),
        }
        E::Runtime::sleep(SEARCH_PAUSE).await;
    }
}

/// Returns the error for a read on a stopped replica.
pub(crate) fn stopped_error<E: Env>(state: &ReplicaState<E>) -> ReadError {
    ReadError::Stopped(state.stop_reason().unwrap_or_else(|| "replica has shut down".to_owned()))
}
