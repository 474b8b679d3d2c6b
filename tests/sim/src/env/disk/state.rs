//! The file system model: the current and the durable state of every file. Pure; the caller supplies time and
//! randomness.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use store_env::OpenMode;

use super::crash_states::{Image, Sector, surviving_sets};
use crate::env::random::SimRng;

pub(super) type InodeId = u64;

/// The unit of atomic writes, in bytes.
const SECTOR_BYTES: u64 = 512;

/// The files of a disk.
#[derive(Clone, Debug, Default)]
pub(super) struct DiskState {
    inodes: BTreeMap<InodeId, Inode>,
    next_inode: InodeId,
    next_write: u64,
    names: BTreeMap<PathBuf, InodeId>,
    durable_names: BTreeMap<PathBuf, InodeId>,
    /// Unsynced directory operations, in order.
    name_changes: Vec<NameChange>,
    dirs: BTreeSet<PathBuf>,
}

#[derive(Clone, Debug, Default)]
struct Inode {
    now: Vec<u8>,
    durable: Vec<u8>,
    /// Unsynced changes, in order.
    changes: Vec<Change>,
    last_write_offset: Option<u64>,
}

#[derive(Clone, Debug)]
struct Change {
    number: u64,
    /// The time at which the change becomes durable, if an fsync acknowledged it early.
    due: Option<u64>,
    kind: ChangeKind,
}

#[derive(Clone, Debug)]
enum ChangeKind {
    Write { offset: u64, data: Bytes },
    SetLen(u64),
}

#[derive(Clone, Debug)]
enum NameChange {
    Create { path: PathBuf, inode: InodeId },
    Rename { from: PathBuf, to: PathBuf },
    Remove { path: PathBuf },
}

/// A summary of the data lost in a crash.
#[derive(Debug, Default)]
pub(super) struct Lost {
    changes: usize,
    survived: usize,
    names: usize,
}

impl Display for Lost {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let Lost { changes, survived, names } = self;
        write!(
            f,
            "{survived} of {changes} unsynced writes survived intact, {names} directory operations lost"
        )
    }
}

impl DiskState {
    pub(super) fn open(&mut self, path: &Path, mode: OpenMode) -> io::Result<(InodeId, bool)> {
        match (self.names.get(path), mode) {
            (Some(inode), OpenMode::Read | OpenMode::Write) => return Ok((*inode, false)),
            (Some(_), OpenMode::CreateNew) => return Err(io::ErrorKind::AlreadyExists.into()),
            (None, OpenMode::Read) => return Err(io::ErrorKind::NotFound.into()),
            (None, OpenMode::Write | OpenMode::CreateNew) => {}
        }
        self.check_dir(parent_dir(path))?;
        let inode = self.next_inode;
        self.next_inode += 1;
        self.inodes.insert(inode, Inode::default());
        self.change_name(NameChange::Create { path: path.to_owned(), inode });
        Ok((inode, true))
    }

    pub(super) fn list(&self, dir: &Path) -> io::Result<Vec<PathBuf>> {
        self.check_dir(dir)?;
        let files = self.names.keys();
        Ok(files
            .chain(&self.dirs)
            .filter(|path| parent_dir(path) == dir && !path.as_os_str().is_empty())
            .filter_map(|path| path.file_name().map(PathBuf::from))
            .collect::<BTreeSet<PathBuf>>()
            .into_iter()
            .collect())
    }

    pub(super) fn create_dir_all(&mut self, dir: &Path) {
        for ancestor in dir.ancestors() {
            self.dirs.insert(ancestor.to_owned());
        }
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        if !self.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.check_dir(parent_dir(to))?;
        self.change_name(NameChange::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    pub(super) fn remove(&mut self, path: &Path) -> io::Result<()> {
        if !self.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        self.change_name(NameChange::Remove { path: path.to_owned() });
        Ok(())
    }

    pub(super) fn sync_dir(&mut self, dir: &Path) -> io::Result<()> {
        self.check_dir(dir)?;
        let changes = std::mem::take(&mut self.name_changes);
        for change in changes {
            if change.touches(dir) {
                change.apply(&mut self.durable_names);
            } else {
                self.name_changes.push(change);
            }
        }
        Ok(())
    }

    pub(super) fn read(&self, inode: InodeId, offset: u64, len: usize) -> io::Result<Bytes> {
        let bytes = &self.inode(inode)?.now;
        let start = bytes.len().min(offset as usize);
        let end = bytes.len().min(start.saturating_add(len));
        Ok(Bytes::copy_from_slice(&bytes[start..end]))
    }

    pub(super) fn write(&mut self, inode: InodeId, offset: u64, data: Bytes) -> io::Result<()> {
        self.inode_mut(inode)?.last_write_offset = Some(offset);
        self.change(inode, ChangeKind::Write { offset, data })
    }

    pub(super) fn last_write_offset(&self, path: &Path) -> Option<u64> {
        self.inodes.get(self.names.get(path)?)?.last_write_offset
    }

    /// Performs a write whose data lands at a random sector of a random file, and returns where.
    pub(super) fn misdirect(
        &mut self,
        inode: InodeId,
        offset: u64,
        data: &[u8],
        rng: &mut SimRng,
    ) -> io::Result<(PathBuf, u64)> {
        self.set_len(inode, self.size(inode)?.max(offset + data.len() as u64))?;
        let mut files = self.names.iter().map(|(path, inode)| (path.clone(), *inode));
        let (path, target) =
            files.nth(rng.below(self.names.len() as u64) as usize).ok_or(io::ErrorKind::NotFound)?;
        let target = self.inode_mut(target)?;
        let at = rng.below((target.now.len() as u64).div_ceil(SECTOR_BYTES)) * SECTOR_BYTES;
        for bytes in [&mut target.now, &mut target.durable] {
            bytes.iter_mut().skip(at as usize).zip(data).for_each(|(byte, new)| *byte = *new);
        }
        Ok((path, at))
    }

    /// Performs an fsync that fails: only a random part of the changes reaches the disk, but all stay cached.
    pub(super) fn fail_sync(&mut self, inode: InodeId, rng: &mut SimRng) -> io::Result<()> {
        self.inode_mut(inode)?.persist_some(rng, &mut Lost::default());
        Ok(())
    }

    /// Discards cached data that is neither durable nor waiting to be written.
    pub(super) fn drop_page_cache(&mut self, inode: InodeId) {
        if let Some(Inode { now, durable, changes, .. }) = self.inodes.get_mut(&inode) {
            now.clone_from(durable);
            changes.iter().for_each(|change| change.kind.apply(now));
        }
    }

    pub(super) fn set_len(&mut self, inode: InodeId, len: u64) -> io::Result<()> {
        self.change(inode, ChangeKind::SetLen(len))
    }

    pub(super) fn size(&self, inode: InodeId) -> io::Result<u64> {
        Ok(self.inode(inode)?.now.len() as u64)
    }

    /// Returns the number of the file's last unsynced write, which an fsync starting now will cover.
    pub(super) fn last_write(&self, inode: InodeId) -> io::Result<u64> {
        Ok(self.inode(inode)?.changes.last().map_or(0, |change| change.number))
    }

    pub(super) fn sync(&mut self, inode: InodeId, up_to: u64) -> io::Result<()> {
        self.inode_mut(inode)?.make_durable(|change| change.number <= up_to);
        Ok(())
    }

    /// Schedules writes up to `up_to` to become durable at `due`, and persists those that are due by `now`.
    pub(super) fn sync_later(&mut self, inode: InodeId, up_to: u64, now: u64, due: u64) -> io::Result<()> {
        let inode = self.inode_mut(inode)?;
        for change in inode.changes.iter_mut().filter(|change| change.number <= up_to) {
            change.due.get_or_insert(due);
        }
        inode.make_durable(|change| change.due.is_some_and(|due| due <= now));
        Ok(())
    }

    /// Flips bits in one byte of both the current and the durable contents.
    pub(super) fn damage(&mut self, path: &Path, offset: u64, mask: u8) -> io::Result<()> {
        let inode = *self.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        let inode = self.inode_mut(inode)?;
        let at = offset as usize;
        for bytes in [&mut inode.now, &mut inode.durable] {
            if let Some(byte) = bytes.get_mut(at) {
                *byte ^= mask;
            }
        }
        Ok(())
    }

    /// Replaces both the current and the durable contents of a file.
    pub(super) fn replace(&mut self, path: &Path, content: Bytes) -> io::Result<()> {
        let inode = *self.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        *self.inode_mut(inode)? = Inode::of(&content);
        Ok(())
    }

    /// Removes a file durably.
    pub(super) fn delete(&mut self, path: &Path) -> io::Result<()> {
        self.remove(path)?;
        self.sync_dir(parent_dir(path))
    }

    /// Returns a disk on which all of `image` is durable.
    pub(super) fn of(image: &Image) -> DiskState {
        let mut disk = DiskState::default();
        for (path, content) in &image.0 {
            disk.create_dir_all(parent_dir(path));
            disk.inodes.insert(disk.next_inode, Inode::of(content));
            disk.names.insert(path.clone(), disk.next_inode);
            disk.next_inode += 1;
        }
        disk.durable_names.clone_from(&disk.names);
        disk
    }

    /// Returns what a crash can leave: any prefix of the unsynced directory operations, combined with each of
    /// the [`surviving_sets`] of unsynced sectors.
    pub(super) fn crash_states(&self) -> Vec<Image> {
        let sectors: Vec<Sector> =
            self.inodes.iter().flat_map(|(id, inode)| inode.unsynced_sectors(*id)).collect();
        let mut images = Vec::new();
        for surviving in surviving_sets(&sectors) {
            let content = |id: &InodeId| {
                let inode = &self.inodes[id];
                let mut bytes = inode.durable.clone();
                for Sector { change, number, .. } in surviving.iter().filter(|sector| sector.inode == *id) {
                    inode.changes[*change].kind.apply_sectors(&mut bytes, |at| at == *number);
                }
                bytes
            };
            for kept in 0..=self.name_changes.len() {
                let mut names = self.durable_names.clone();
                self.name_changes[..kept].iter().for_each(|change| change.apply(&mut names));
                images.push(Image(names.into_iter().map(|(path, id)| (path, content(&id))).collect()));
            }
        }
        images
    }

    pub(super) fn unsynced_names(&self) -> usize {
        self.name_changes.len()
    }

    pub(super) fn contents(&self) -> Vec<(PathBuf, Bytes)> {
        let files = self.names.iter();
        files
            .filter_map(|(path, inode)| {
                Some((path.clone(), Bytes::copy_from_slice(&self.inodes.get(inode)?.now)))
            })
            .collect()
    }

    /// Discards a random part of the unsynced state.
    pub(super) fn crash(&mut self, rng: &mut SimRng, now: u64) -> Lost {
        let mut lost = Lost::default();
        // The journal is ordered, so a prefix of the directory operations survives.
        let kept = rng.below(self.name_changes.len() as u64 + 1) as usize;
        lost.names = self.name_changes.len() - kept;
        for change in self.name_changes.drain(..).take(kept) {
            change.apply(&mut self.durable_names);
        }
        self.names.clone_from(&self.durable_names);
        let live: BTreeSet<InodeId> = self.names.values().copied().collect();
        self.inodes.retain(|inode, _| live.contains(inode));
        for inode in self.inodes.values_mut() {
            inode.make_durable(|change| change.due.is_some_and(|due| due <= now));
            inode.persist_some(rng, &mut lost);
            inode.now.clone_from(&inode.durable);
        }
        lost
    }

    fn change(&mut self, inode: InodeId, kind: ChangeKind) -> io::Result<()> {
        let number = self.next_write + 1;
        self.next_write = number;
        let inode = self.inode_mut(inode)?;
        kind.apply(&mut inode.now);
        inode.changes.push(Change { number, due: None, kind });
        Ok(())
    }

    fn change_name(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    fn check_dir(&self, dir: &Path) -> io::Result<()> {
        if dir.as_os_str().is_empty() || self.dirs.contains(dir) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn inode(&self, inode: InodeId) -> io::Result<&Inode> {
        self.inodes.get(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn inode_mut(&mut self, inode: InodeId) -> io::Result<&mut Inode> {
        self.inodes.get_mut(&inode).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

/// The effect of a crash on a file's unsynced writes.
enum CrashEffect {
    AllLost,
    AllSurvive,
    /// This many writes survive, followed by a prefix of the sectors of the next.
    TornAfter(usize),
    /// Each sector survives independently, with a probability of this value divided by four.
    Scattered(u64),
}

impl Inode {
    fn of(content: &[u8]) -> Inode {
        Inode { now: content.to_vec(), durable: content.to_vec(), ..Inode::default() }
    }

    /// Returns the sectors of the unsynced changes, except for those that write what is already there.
    fn unsynced_sectors(&self, inode: InodeId) -> Vec<Sector> {
        let (mut sectors, mut before) = (Vec::new(), self.durable.clone());
        for (change, Change { kind, .. }) in self.changes.iter().enumerate() {
            for number in 0..kind.sectors() {
                let mut after = before.clone();
                kind.apply_sectors(&mut after, |at| at == number);
                if after != before {
                    sectors.push(Sector { inode, change, number });
                    before = after;
                }
            }
        }
        sectors
    }

    fn make_durable(&mut self, which: impl Fn(&Change) -> bool) {
        let count = self.changes.iter().take_while(|change| which(change)).count();
        for change in self.changes.drain(..count) {
            change.kind.apply(&mut self.durable);
        }
    }

    /// Makes a random part of the unsynced changes durable, and forgets the rest.
    fn persist_some(&mut self, rng: &mut SimRng, lost: &mut Lost) {
        if !self.changes.is_empty() {
            let count = self.changes.len() as u64;
            let effect = match rng.below(6) {
                0 => CrashEffect::AllLost,
                1 => CrashEffect::AllSurvive,
                2 | 3 => CrashEffect::TornAfter(rng.below(count) as usize),
                _ => CrashEffect::Scattered(rng.below(3) + 1),
            };
            lost.changes += self.changes.len();
            for (at, change) in std::mem::take(&mut self.changes).into_iter().enumerate() {
                match effect {
                    CrashEffect::AllLost => {}
                    CrashEffect::TornAfter(prefix) if at > prefix => {}
                    CrashEffect::TornAfter(prefix) if at == prefix => {
                        let sectors = change.kind.sectors();
                        let kept = rng.below(sectors + 1);
                        change.kind.apply_sectors(&mut self.durable, |sector| sector < kept);
                    }
                    CrashEffect::AllSurvive | CrashEffect::TornAfter(_) => {
                        lost.survived += 1;
                        change.kind.apply(&mut self.durable);
                    }
                    CrashEffect::Scattered(in_four) => {
                        change.kind.apply_sectors(&mut self.durable, |_| rng.chance(in_four, 4));
                    }
                }
            }
        }
    }
}

impl ChangeKind {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            ChangeKind::Write { offset, data } => write(bytes, *offset, data),
            ChangeKind::SetLen(len) => bytes.resize(*len as usize, 0),
        }
    }

    /// Returns the number of sectors that the change touches.
    fn sectors(&self) -> u64 {
        match self {
            ChangeKind::Write { offset, data } if !data.is_empty() => {
                (offset + data.len() as u64 - 1) / SECTOR_BYTES - offset / SECTOR_BYTES + 1
            }
            ChangeKind::Write { .. } => 0,
            ChangeKind::SetLen(_) => 1,
        }
    }

    /// Applies only the sectors selected by `which`, numbered from the first one touched.
    fn apply_sectors(&self, bytes: &mut Vec<u8>, mut which: impl FnMut(u64) -> bool) {
        match self {
            ChangeKind::Write { offset, data } => {
                let first = offset / SECTOR_BYTES;
                for sector in 0..self.sectors() {
                    if which(sector) {
                        let start = ((first + sector) * SECTOR_BYTES).max(*offset);
                        let end = ((first + sector + 1) * SECTOR_BYTES).min(offset + data.len() as u64);
                        write(bytes, start, &data[(start - offset) as usize..(end - offset) as usize]);
                    }
                }
            }
            ChangeKind::SetLen(_) => {
                if which(0) {
                    self.apply(bytes);
                }
            }
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<PathBuf, InodeId>) {
        match self {
            NameChange::Create { path, inode } => {
                names.insert(path.clone(), *inode);
            }
            NameChange::Rename { from, to } => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
            NameChange::Remove { path } => {
                names.remove(path);
            }
        }
    }

    fn touches(&self, dir: &Path) -> bool {
        match self {
            NameChange::Create { path, .. } | NameChange::Remove { path } => parent_dir(path) == dir,
            NameChange::Rename { from, to } => parent_dir(from) == dir || parent_dir(to) == dir,
        }
    }
}

fn parent_dir(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

fn write(bytes: &mut Vec<u8>, offset: u64, data: &[u8]) {
    let start = offset as usize;
    let end = start + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[start..end].copy_from_slice(data);
}
