//! A host's disk. Files are real, but latency, errors, free space and durability are simulated.
//!
//! A write at an offset, as the store makes them, can be undone sector by sector until a sync of its file has completed.
//! Other writes and changes of directories are durable at once. The store's own simulator is stricter.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::stat::fstat;
use parking_lot::Mutex;

use super::events::{self, now};

pub(super) const CAPACITY_BYTES: u64 = 100 << 30;
const SECTOR_BYTES: u64 = 512;
const SYNC_LATENCY: Range<Duration> = Duration::from_micros(300)..Duration::from_millis(3);

/// What is wrong with a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each of the store's syncs takes this much longer.
    Slow(Duration),
    /// No file can grow.
    Full,
    /// Each sync fails with this error.
    SyncFails(Errno),
}

/// The state of a disk.
#[derive(Default)]
pub struct Disk(Mutex<State>);

#[derive(Default)]
struct State {
    faults: Vec<DiskFault>,
    /// The writes that a power loss can undo, oldest first.
    unsynced: Vec<Write>,
    /// Set during [`Disk::timed`], to the time at which the operation's syncs are complete.
    operation_ends: Option<Duration>,
}

struct Write {
    inode: u64,
    file: Arc<File>,
    range: Range<u64>,
    /// What the write replaced. It is shorter than the range if the file has grown.
    before: Vec<u8>,
    durable_at: Option<Duration>,
}

impl Disk {
    /// Breaks the disk, in addition to the faults that it already has.
    pub fn add_fault(&self, fault: DiskFault) {
        self.0.lock().faults.push(fault);
    }

    /// Undoes one call of [`Disk::add_fault`].
    pub fn remove_fault(&self, fault: DiskFault) {
        let faults = &mut self.0.lock().faults;
        if let Some(position) = faults.iter().position(|other| *other == fault) {
            faults.remove(position);
        }
    }

    pub(super) fn free_bytes(&self) -> u64 {
        if self.is_full() { 0 } else { CAPACITY_BYTES / 2 }
    }

    fn is_full(&self) -> bool {
        self.0.lock().faults.contains(&DiskFault::Full)
    }

    /// Runs `operation`, and also returns the time at which its syncs are complete. Other syncs take no time.
    pub(super) fn timed<T>(&self, operation: impl FnOnce() -> T) -> (T, Duration) {
        self.0.lock().operation_ends = Some(now());
        let result = operation();
        (result, self.0.lock().operation_ends.take().unwrap_or_default())
    }

    pub(super) fn admit_append(&self, fd: BorrowedFd<'_>) -> Result<(), Errno> {
        if self.is_full() && fstat(fd)?.st_mode & libc::S_IFMT == libc::S_IFREG {
            return Err(Errno::ENOSPC);
        }
        Ok(())
    }

    /// Remembers what a write is about to replace.
    pub(super) fn admit_write(&self, fd: BorrowedFd<'_>, offset: u64, length: usize) -> Result<(), Errno> {
        let status = fstat(fd)?;
        let (inode, size) = (status.st_ino, status.st_size.cast_unsigned());
        let range = offset..offset + length as u64;
        if self.is_full() && range.end > size {
            return Err(Errno::ENOSPC);
        }
        let mut before = vec![0; range.end.min(size).saturating_sub(offset) as usize];
        let unsynced = &mut self.0.lock().unsynced;
        let file = match unsynced.iter().rfind(|write| write.inode == inode) {
            Some(earlier) => earlier.file.clone(),
            None => Arc::new(File::from(nix::unistd::dup(fd)?)),
        };
        file.read_exact_at(&mut before, offset).map_err(|_| Errno::EIO)?;
        unsynced.push(Write { inode, file, range, before, durable_at: None });
        Ok(())
    }

    pub(super) fn sync(&self, fd: BorrowedFd<'_>) -> Result<(), Errno> {
        let inode = fstat(fd)?.st_ino;
        let mut state = self.0.lock();
        let mut delay = Duration::ZERO;
        for fault in &state.faults {
            match *fault {
                DiskFault::SyncFails(error) => return Err(error),
                DiskFault::Slow(added) => delay += added,
                DiskFault::Full => {}
            }
        }
        if let Some(ends) = &mut state.operation_ends {
            *ends += delay + events::random_duration(SYNC_LATENCY);
        }
        let durable_at = state.operation_ends.unwrap_or_else(now);
        state.unsynced.retain(|write| !write.is_durable());
        for write in state.unsynced.iter_mut().filter(|write| write.inode == inode) {
            write.durable_at = Some(write.durable_at.map_or(durable_at, |earlier| earlier.min(durable_at)));
        }
        Ok(())
    }

    /// Undoes the unsynced writes to a random half of the sectors.
    pub(super) fn lose_power(&self) -> io::Result<()> {
        let unsynced = std::mem::take(&mut self.0.lock().unsynced);
        let mut is_lost = BTreeMap::new();
        for mut write in unsynced.into_iter().rev().filter(|write| !write.is_durable()) {
            let Range { start, end } = write.range;
            write.before.resize((end - start) as usize, 0);
            let end = end.min(write.file.metadata()?.len());
            for sector in start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES) {
                let (from, until) = (start.max(sector * SECTOR_BYTES), end.min((sector + 1) * SECTOR_BYTES));
                let draw = || events::random().is_multiple_of(2);
                if *is_lost.entry((write.inode, sector)).or_insert_with(draw) && from < until {
                    let before = &write.before[(from - start) as usize..(until - start) as usize];
                    write.file.write_all_at(before, from)?;
                }
            }
        }
        Ok(())
    }
}

impl Write {
    fn is_durable(&self) -> bool {
        self.durable_at.is_some_and(|time| time <= now())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_stays_full_until_each_fault_that_filled_it_is_over() {
        let (disk, slow) = (Disk::default(), DiskFault::Slow(Duration::from_secs(1)));
        for fault in [DiskFault::Full, DiskFault::Full, slow] {
            disk.add_fault(fault);
        }
        for fault in [slow, DiskFault::Full, DiskFault::Full] {
            assert_eq!(disk.free_bytes(), 0);
            disk.remove_fault(fault);
        }
        assert_ne!(disk.free_bytes(), 0);
    }
}
