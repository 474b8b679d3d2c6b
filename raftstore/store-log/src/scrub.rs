//! Background verification of sealed WAL segments. Corruption that is found while the member runs can be
//! repaired by taking a snapshot, whereas at startup it would be fatal.

use std::time::Duration;

use openraft_rt::AsyncRuntime;
use store_api::LogIndex;
use store_env::{Disk, DiskFile, Env};

use crate::frame::{HEADER_BYTES, Header};
use crate::segment::{Segment, Window};
use crate::shared::Shared;
use crate::types::{DamagedSegment, ReadError};

/// Number of bytes read between pauses.
const CHUNK_BYTES: u64 = 1 << 20;

/// Verifies all segments except the active one, in order, and returns the first corrupt one.
pub(crate) async fn first_corrupt_segment<E: Env>(
    shared: &Shared<E>,
    pause: Duration,
) -> Option<DamagedSegment> {
    let (mut generation, mut last) = (0, LogIndex(0));
    loop {
        let (segment, next_sequence) = {
            let view = shared.view();
            let mut later = view.segments.range(generation + 1..).map(|(_, segment)| segment);
            let (segment, next) = later.next().zip(later.next())?;
            (segment.clone(), next.first_sequence)
        };
        generation = segment.generation;
        last = last.max(segment.last_index());
        let Err(error) = verify_segment::<E>(&segment, next_sequence, pause).await else { continue };
        // Ignore the error if the segment was retired in the meantime.
        if shared.view().segments.contains_key(&generation) {
            return Some(DamagedSegment { last, error });
        }
    }
}

/// Reads a segment from disk and checks that all its frames up to `next_sequence` are present and valid.
async fn verify_segment<E: Env>(
    segment: &Segment<<E::Disk as Disk>::File>,
    next_sequence: u64,
    pause: Duration,
) -> Result<(), ReadError> {
    let corrupt = |offset| ReadError::Corrupt { file: segment.path.clone(), offset };
    let failed = |source| ReadError::Io { file: segment.path.clone(), source };
    segment.file.drop_page_cache().await;
    let mut window = Window::new(&segment.file, segment.length);
    let header = Header::decode(window.get(0, HEADER_BYTES as usize).await.map_err(failed)?);
    if header != Ok(segment.header()) {
        return Err(corrupt(0));
    }
    let (mut offset, mut paused_at) = (HEADER_BYTES, 0);
    for sequence in segment.first_sequence..next_sequence {
        offset = match window.frame(offset, segment.generation).await.map_err(failed)? {
            Some((head, _, end)) if head.sequence == sequence => end,
            _ => return Err(corrupt(offset)),
        };
        if offset - paused_at >= CHUNK_BYTES {
            E::Runtime::sleep(pause).await;
            paused_at = offset;
        }
    }
    Ok(())
}
