//! The sizes of a store's keys and changes, from which a caller can work out who uses the space. There is no etcd
//! counterpart.

use crate::ids::Revision;
use crate::key_history::WrittenAt;
use crate::kv::KeyRange;

/// The sizes in one consistent state of a member. Each size is that of a key and its value together. Reading them
/// copies no value and needs no disk.
pub trait Sizes: Send {
    /// Returns the revision of the state.
    fn revision(&self) -> Revision;

    /// Returns the time at which that revision was written.
    fn written_at(&self) -> WrittenAt;

    /// Returns the compacted revision. The changes of earlier revisions may be gone.
    fn compacted(&self) -> Revision;

    /// Returns the live keys in `range`, in order.
    fn keys(&self, range: &KeyRange) -> Box<dyn Iterator<Item = KeySize<'_>> + '_>;

    /// Returns the retained changes after `revision`, oldest first.
    fn changes_after(&self, revision: Revision) -> Box<dyn Iterator<Item = ChangeSize<'_>> + '_>;
}

/// The size of a live key.
#[derive(Clone, Copy, Debug)]
pub struct KeySize<'a> {
    /// The key.
    pub key: &'a [u8],
    /// Its value as stored.
    pub value: &'a [u8],
    /// Its size.
    pub bytes: u64,
    /// The revision of its last change.
    pub mod_revision: Revision,
}

/// What one revision did to the size of one key.
#[derive(Clone, Copy, Debug)]
pub struct ChangeSize<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The size that became history, or `None` if the key was created.
    pub before: Option<u64>,
    /// The new size, or `None` if the key was deleted.
    pub after: Option<u64>,
    /// The new value as stored, if it is still live. Otherwise it is empty.
    pub live_value: &'a [u8],
    /// The user who made the change. Empty if unknown.
    pub user: &'a str,
    /// The time of the change.
    pub at: WrittenAt,
}
