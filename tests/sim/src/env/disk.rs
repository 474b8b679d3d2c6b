//! A simulated disk: in-memory files with virtual latency, fault injection and loss of unsynced data on a
//! crash.

mod crash_states;
mod state;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft_rt::AsyncRuntime;
use parking_lot::{Mutex, MutexGuard};
use store_api::MemberId;
use store_env::{Disk, DiskFile, OpenMode};

pub(crate) use self::crash_states::Image;
use self::state::{DiskState, InodeId};
use super::executor::{Executor, record};
use super::random::SimRng;
use super::runtime::SimRuntime;
use crate::coverage::Event;

/// The error number of an I/O error.
const EIO: i32 = 5;

/// The latency and durability of a disk.
#[derive(Clone, Debug)]
pub struct DiskConfig {
    /// Latency range of a read, write or directory operation.
    pub access: (Duration, Duration),
    /// Latency range of an fsync.
    pub sync: (Duration, Duration),
    /// One in this many fsyncs stalls for up to [`DiskConfig::stall_max`].
    pub stall_one_in: u64,
    /// Maximum latency of a stalled fsync.
    pub stall_max: Duration,
    /// The guarantee that an fsync provides.
    pub durability: Durability,
}

/// The durability guarantee of an fsync. The faulty variants implement the disk mutants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Durability {
    /// Everything written before an fsync survives a crash.
    Durable,
    /// An fsync returns immediately, but the data becomes durable only after this delay. A crash in between
    /// loses acknowledged writes.
    AcknowledgesEarly(Duration),
    /// Synced data survives a process crash, but a power loss wipes the whole disk.
    WipedOnPowerLoss,
}

impl Default for DiskConfig {
    fn default() -> DiskConfig {
        DiskConfig {
            access: (Duration::from_micros(10), Duration::from_micros(100)),
            sync: (Duration::from_micros(200), Duration::from_millis(3)),
            stall_one_in: 500,
            stall_max: Duration::from_millis(200),
            durability: Durability::Durable,
        }
    }
}

/// A shared handle on one member's disk.
#[derive(Clone, Debug)]
pub struct SimDisk {
    shared: Arc<SharedDisk>,
}

#[derive(Debug)]
struct SharedDisk {
    member: MemberId,
    state: Mutex<Controlled>,
}

#[derive(Debug)]
struct Controlled {
    files: DiskState,
    config: DiskConfig,
    rng: SimRng,
    /// Incremented on every crash, which invalidates open files.
    epoch: u64,
    failing: bool,
    full: bool,
    /// One in this many operations fails with EIO; 0 disables that.
    error_one_in: u64,
    /// The number of operations that have failed with EIO.
    errors: u64,
    /// Whether one of the next writes will go to the wrong place.
    misdirects: bool,
    /// The number of writes so far.
    writes: u64,
    /// The state after each modification, if that is being recorded.
    journal: Option<Vec<DiskState>>,
}

impl Controlled {
    /// Fails if this operation is chosen for an I/O error.
    fn inject_error(&mut self) -> io::Result<()> {
        if self.error_one_in == 0 || !self.rng.chance(1, self.error_one_in) {
            return Ok(());
        }
        self.errors += 1;
        Event::IoError.hit();
        record(format_args!("an operation fails with EIO"));
        Err(io::Error::from_raw_os_error(EIO))
    }

    /// Modifies the files, and adds the result to the journal.
    fn modify<T>(&mut self, work: impl FnOnce(&mut DiskState) -> io::Result<T>) -> io::Result<T> {
        let result = work(&mut self.files)?;
        if let Some(journal) = &mut self.journal {
            journal.push(self.files.clone());
        }
        Ok(result)
    }
}

/// An open file of a [`SimDisk`].
#[derive(Debug)]
pub struct SimFile {
    disk: SimDisk,
    inode: InodeId,
    path: PathBuf,
    epoch: u64,
    writable: bool,
}

impl SimDisk {
    pub(crate) fn new(member: MemberId, config: DiskConfig, rng: SimRng) -> SimDisk {
        let state = Controlled {
            files: DiskState::default(),
            config,
            rng,
            epoch: 0,
            failing: false,
            full: false,
            error_one_in: 0,
            errors: 0,
            misdirects: false,
            writes: 0,
            journal: None,
        };
        SimDisk { shared: Arc::new(SharedDisk { member, state: Mutex::new(state) }) }
    }

    /// Simulates a power loss. A random part of the unsynced data survives, possibly torn, and all files are
    /// closed.
    pub fn crash(&self) {
        let lost = {
            let mut state = self.state();
            let Controlled { files, config, rng, epoch, full, .. } = &mut *state;
            *epoch += 1;
            *full = false;
            if config.durability == Durability::WipedOnPowerLoss {
                *files = DiskState::default();
            }
            files.crash(rng, now())
        };
        record(format_args!("disk {} crashes: {lost}", self.shared.member));
    }

    /// Simulates a process crash: all files are closed and no data is lost.
    pub fn close_all(&self) {
        let mut state = self.state();
        state.epoch += 1;
        state.full = false;
    }

    /// Sets whether writes and fsyncs fail.
    pub fn set_failing(&self, failing: bool) {
        record(format_args!("disk {} failing: {failing}", self.shared.member));
        self.state().failing = failing;
    }

    /// Makes one in `one_in` operations fail with EIO, or none if it is 0. As on Linux, the data of a failed
    /// fsync stays readable in the page cache, but no later fsync writes it.
    pub fn set_error_rate(&self, one_in: u64) {
        record(format_args!("disk {} error rate: {one_in}", self.shared.member));
        self.state().error_one_in = one_in;
    }

    /// Returns the number of operations that have failed because of [`SimDisk::set_error_rate`].
    pub fn errors(&self) -> u64 {
        self.state().errors
    }

    /// Sets whether one of the next writes lands in a random place of a random file instead of its own.
    pub fn set_misdirecting(&self, misdirects: bool) {
        self.state().misdirects = misdirects;
    }

    /// Sets whether the disk is full, which prevents files from growing.
    pub fn set_full(&self, full: bool) {
        record(format_args!("disk {} full: {full}", self.shared.member));
        self.state().full = full;
    }

    /// Replaces the disk's configuration.
    pub fn set_config(&self, config: DiskConfig) {
        self.state().config = config;
    }

    /// Returns the disk's configuration.
    pub fn config(&self) -> DiskConfig {
        self.state().config.clone()
    }

    /// Simulates bit rot by flipping the bits of `mask` in one byte of a file.
    pub fn damage(&self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        record(format_args!("disk {} corrupts {} at {offset}", self.shared.member, path.display()));
        self.state().files.damage(path, offset, mask)
    }

    /// Replaces the contents of a file.
    pub fn replace(&self, path: &Path, content: Bytes) -> io::Result<()> {
        record(format_args!("disk {} replaces {}", self.shared.member, path.display()));
        self.state().files.replace(path, content)
    }

    /// Deletes a file, as an operator might.
    pub fn delete(&self, path: &Path) -> io::Result<()> {
        record(format_args!("disk {} loses {}", self.shared.member, path.display()));
        self.state().files.delete(path)
    }

    /// Returns the number of writes so far, so that a crash can be timed to hit the next.
    pub fn writes(&self) -> u64 {
        self.state().writes
    }

    /// Returns the offset of the last write to a file.
    pub fn last_write_offset(&self, path: &Path) -> Option<u64> {
        self.state().files.last_write_offset(path)
    }

    /// Starts recording the state after each modification.
    pub(crate) fn start_journal(&self) {
        self.state().journal = Some(Vec::new());
    }

    /// Returns the number of recorded states, each of which is a crash point.
    pub(crate) fn crash_points(&self) -> usize {
        self.state().journal.as_ref().map_or(0, Vec::len)
    }

    /// Returns what a crash at `point` can leave on the disk.
    pub(crate) fn crash_states(&self, point: usize) -> Vec<Image> {
        self.state().journal.as_ref().map(|journal| journal[point].crash_states()).unwrap_or_default()
    }

    /// Replaces the disk's contents.
    pub(crate) fn load(&self, image: &Image) {
        self.state().files = DiskState::of(image);
    }

    /// Returns the number of unsynced directory operations, so that a crash can be timed to hit them.
    pub fn unsynced_names(&self) -> usize {
        self.state().files.unsynced_names()
    }

    /// Returns all files with their current contents, synced or not.
    pub fn files(&self) -> Vec<(PathBuf, Bytes)> {
        self.state().files.contents()
    }

    /// Removes all files.
    pub fn wipe(&self) {
        record(format_args!("disk {} is wiped", self.shared.member));
        let mut state = self.state();
        state.epoch += 1;
        state.files = DiskState::default();
    }

    fn state(&self) -> MutexGuard<'_, Controlled> {
        self.shared.state.lock()
    }

    fn access_time(&self) -> Duration {
        let mut state = self.state();
        let (min, max) = state.config.access;
        state.rng.duration(min, max)
    }

    fn sync_time(&self) -> Duration {
        let mut state = self.state();
        if matches!(state.config.durability, Durability::AcknowledgesEarly(_)) {
            return Duration::from_micros(1);
        }
        let (min, mut max) = state.config.sync;
        let stall_one_in = state.config.stall_one_in;
        if stall_one_in > 0 && state.rng.chance(1, stall_one_in) {
            max = state.config.stall_max;
        }
        state.rng.duration(min, max)
    }

    /// Waits for the latency of one operation, which may then fail.
    async fn access(&self) -> io::Result<()> {
        SimRuntime::sleep(self.access_time()).await;
        self.state().inject_error()
    }

    fn check_writable(&self) -> io::Result<()> {
        if self.state().failing { Err(io::Error::other("injected disk failure")) } else { Ok(()) }
    }

    async fn change<T>(&self, work: impl FnOnce(&mut DiskState) -> io::Result<T> + Send) -> io::Result<T> {
        let epoch = self.state().epoch;
        self.access().await?;
        let mut state = self.state();
        if state.failing || state.epoch != epoch {
            return Err(io::Error::other("injected disk failure"));
        }
        state.modify(work)
    }
}

impl Disk for SimDisk {
    type File = SimFile;

    async fn open(&self, path: &Path, mode: OpenMode) -> io::Result<SimFile> {
        self.access().await?;
        let (inode, epoch, created) = {
            let mut state = self.state();
            let epoch = state.epoch;
            let (inode, created) = state.modify(|files| files.open(path, mode))?;
            (inode, epoch, created)
        };
        if created {
            record(format_args!("disk {} creates {}", self.shared.member, path.display()));
        }
        let writable = mode != OpenMode::Read;
        Ok(SimFile { disk: self.clone(), inode, path: path.to_owned(), epoch, writable })
    }

    async fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.access().await?;
        self.state().files.list(dir)
    }

    async fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.change(|files| {
            files.create_dir_all(dir);
            Ok(())
        })
        .await
    }

    async fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.change(|files| files.rename(from, to)).await?;
        record(format_args!("disk {} renames {} to {}", self.shared.member, from.display(), to.display()));
        Ok(())
    }

    async fn remove(&self, path: &Path) -> io::Result<()> {
        self.change(|files| files.remove(path)).await?;
        record(format_args!("disk {} removes {}", self.shared.member, path.display()));
        Ok(())
    }

    async fn free_bytes(&self) -> io::Result<u64> {
        self.access().await?;
        Ok(if self.state().full { 0 } else { u64::MAX })
    }

    async fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        SimRuntime::sleep(self.sync_time()).await;
        self.change(|files| files.sync_dir(dir)).await?;
        record(format_args!("disk {} syncs directory {}", self.shared.member, dir.display()));
        Ok(())
    }
}

impl SimFile {
    fn check_open(&self) -> io::Result<()> {
        if self.disk.state().epoch == self.epoch {
            Ok(())
        } else {
            Err(io::Error::other("file was opened before the crash"))
        }
    }

    fn check_writable(&self) -> io::Result<()> {
        self.check_open()?;
        self.disk.check_writable()?;
        if self.writable { Ok(()) } else { Err(io::ErrorKind::PermissionDenied.into()) }
    }

    /// Fails if the disk is full and the file would have to grow to `end`.
    fn check_space(&self, end: u64) -> io::Result<()> {
        let state = self.disk.state();
        if state.full && end > state.files.size(self.inode)? {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    fn trace(&self, what: &str, offset: u64, len: usize) {
        let path = self.path.display();
        record(format_args!("disk {} {what} {path} {offset}+{len}", self.disk.shared.member));
    }
}

impl DiskFile for SimFile {
    async fn read_at(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        self.disk.access().await?;
        self.check_open()?;
        self.disk.state().files.read(self.inode, offset, len)
    }

    async fn write_at(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.check_writable()?;
        self.check_space(offset + data.len() as u64)?;
        self.trace("writes", offset, data.len());
        // Apply the write immediately, because the caller may be killed before it completes.
        {
            let state = &mut *self.disk.state();
            state.writes += 1;
            if state.misdirects && state.rng.chance(1, 8) {
                state.misdirects = false;
                Event::MisdirectedWrite.hit();
                let (path, at) = state.files.misdirect(self.inode, offset, &data, &mut state.rng)?;
                record(format_args!("the write lands in {} at {at}", path.display()));
            } else {
                state.modify(|files| files.write(self.inode, offset, data))?;
            }
        }
        self.disk.access().await?;
        self.check_writable()
    }

    async fn write_at_and_sync(&self, offset: u64, data: Bytes) -> io::Result<()> {
        self.write_at(offset, data).await?;
        self.sync_data().await
    }

    async fn sync_data(&self) -> io::Result<()> {
        self.check_writable()?;
        let up_to = self.disk.state().files.last_write(self.inode)?;
        SimRuntime::sleep(self.disk.sync_time()).await;
        self.check_writable()?;
        {
            let state = &mut *self.disk.state();
            if let Err(error) = state.inject_error() {
                state.files.fail_sync(self.inode, &mut state.rng)?;
                return Err(error);
            }
            let durability = state.config.durability;
            match durability {
                Durability::Durable | Durability::WipedOnPowerLoss => {
                    state.modify(|files| files.sync(self.inode, up_to))?
                }
                Durability::AcknowledgesEarly(delay) => {
                    let due = now() + delay.as_nanos() as u64;
                    state.files.sync_later(self.inode, up_to, now(), due)?;
                }
            }
        }
        self.trace("syncs", 0, 0);
        Ok(())
    }

    async fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_writable()?;
        self.check_space(len)?;
        self.disk.state().modify(|files| files.set_len(self.inode, len))?;
        self.disk.access().await?;
        self.check_writable()
    }

    async fn size(&self) -> io::Result<u64> {
        self.disk.access().await?;
        self.check_open()?;
        self.disk.state().files.size(self.inode)
    }

    async fn drop_page_cache(&self) {
        self.disk.state().files.drop_page_cache(self.inode);
    }
}

fn now() -> u64 {
    Executor::try_current().map_or(0, |executor| executor.now())
}
