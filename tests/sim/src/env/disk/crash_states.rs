//! The combinations of unsynced sectors that can survive a power loss.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// The number of unsynced sectors up to which every subset is enumerated.
const EXHAUSTIVE_MAX: usize = 6;

/// The files on a disk after a crash.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Image(pub(crate) BTreeMap<PathBuf, Vec<u8>>);

/// One sector of an unsynced change to a file.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sector {
    pub(super) inode: u64,
    /// The position of the change among the file's unsynced ones.
    pub(super) change: usize,
    /// The position of the sector within the change.
    pub(super) number: u64,
}

/// Returns every subset of `sectors`. If there are too many, returns every prefix, every sector alone, and all
/// sectors but any one.
pub(super) fn surviving_sets<T: Copy>(sectors: &[T]) -> Vec<Vec<T>> {
    let count = sectors.len();
    let select = |survives: &dyn Fn(usize) -> bool| {
        (0..count).filter(|at| survives(*at)).map(|at| sectors[at]).collect()
    };
    if count <= EXHAUSTIVE_MAX {
        return (0..1_usize << count).map(|mask| select(&|at| (mask >> at) & 1 == 1)).collect();
    }
    (0..=count).flat_map(|n| [select(&|at| at < n), select(&|at| at == n), select(&|at| at != n)]).collect()
}
