//! A power cut for processes on any file system: writes that were never synced reach the disk in part.
//!
//! The processes are paused, their files are copied, and from then on none of their syncs returns. The kernel may write
//! back at any time, so it is legal for the disk to hold the copy. Every later write is unsynced, so it is also legal
//! for any of its sectors to be lost. A lost sector keeps its previous contents; it never holds garbage. Directory
//! operations and file lengths always survive. Writes with `O_SYNC` are not supported.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::disk::DiskFault;
use crate::process::{self, Pid, Signal};

/// How long processes keep writing before a power cut, while none of their syncs returns.
const UNSYNCED_TIME: Duration = Duration::from_millis(300);
/// The unit that a disk writes atomically.
const SECTOR_BYTES: usize = 512;
/// How much of each file can lose writes. Copying all of the preallocated WAL segments would pause the members for
/// longer than an election timeout, and their next writes would be votes instead of entries.
const COPIED_BYTES: u64 = 8 << 20;

/// The contents of a data directory that are taken to be on the disk.
pub struct Durable {
    dir: PathBuf,
    /// By inode, which follows a rename. The open file keeps the number from being reused.
    files: BTreeMap<u64, (File, Vec<u8>)>,
}

/// Kills processes amid unsynced writes. Returns the state of each of `dirs`, for [`Durable::tear`].
pub async fn cut(pids: &[Pid], dirs: &[PathBuf]) -> Result<Vec<Durable>> {
    try_join_all(pids.iter().copied().map(process::pause)).await?;
    // The tracers attach while the files are copied, which keeps the pause short.
    let copies = async { dirs.iter().map(|dir| Durable::copy(dir)).collect::<Result<Vec<_>>>() };
    let (hung, disks) = tokio::try_join!(try_join_all(pids.iter().copied().map(DiskFault::hang)), copies)?;
    pids.iter().try_for_each(|pid| process::signal(*pid, Signal::SIGCONT))?;
    tokio::time::sleep(UNSYNCED_TIME).await;
    // The syncs are released only once no process can act on their return.
    pids.iter().try_for_each(|pid| process::signal(*pid, Signal::SIGKILL))?;
    drop(hung);
    try_join_all(pids.iter().copied().map(process::await_exit)).await?;
    Ok(disks)
}

fn files_in(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            files.extend(files_in(&entry.path())?);
        } else if kind.is_file() {
            files.push(entry.path());
        }
    }
    files.sort();
    Ok(files)
}

fn read(path: &Path) -> Result<(u64, File, Vec<u8>)> {
    let file = File::open(path)?;
    let metadata = file.metadata()?;
    let mut contents = Vec::with_capacity(metadata.len().min(COPIED_BYTES) as usize);
    (&file).take(COPIED_BYTES).read_to_end(&mut contents)?;
    Ok((metadata.ino(), file, contents))
}

impl Durable {
    /// Copies the files in `dir`, whose owner must be paused.
    fn copy(dir: &Path) -> Result<Durable> {
        let mut files = BTreeMap::new();
        for path in files_in(dir)? {
            let (inode, file, contents) = read(&path)?;
            files.insert(inode, (file, contents));
        }
        Ok(Durable { dir: dir.to_owned(), files })
    }

    /// Undoes the writes to some of the sectors that have changed since the copy. Returns the number of sectors that
    /// were lost, and of those that had changed.
    pub fn tear(mut self, random: &mut StdRng) -> Result<(usize, usize)> {
        let mut unsynced = Vec::new();
        for path in files_in(&self.dir)? {
            let (inode, _, now) = read(&path)?;
            let mut before = self.files.remove(&inode).map(|(_, contents)| contents).unwrap_or_default();
            before.resize(now.len(), 0);
            for (number, (before, now)) in
                before.chunks(SECTOR_BYTES).zip(now.chunks(SECTOR_BYTES)).enumerate()
            {
                if before != now {
                    unsynced.push((path.clone(), (number * SECTOR_BYTES) as u64, before.to_vec()));
                }
            }
        }
        unsynced.shuffle(random);
        let lost = random.random_range(unsynced.len().min(1)..=unsynced.len());
        for (path, offset, before) in &unsynced[..lost] {
            File::options().write(true).open(path)?.write_all_at(before, *offset)?;
        }
        Ok((lost, unsynced.len()))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn each_sector_has_its_previous_or_its_new_contents() -> Result<()> {
        let dir = tempfile::tempdir()?;
        let (old, new) = (dir.path().join("old"), dir.path().join("new"));
        for seed in 0..20 {
            fs::write(&old, [1; 4 * SECTOR_BYTES])?;
            let durable = Durable::copy(dir.path())?;
            fs::rename(&old, &new)?;
            File::options()
                .write(true)
                .open(&new)?
                .write_all_at(&[2; 4 * SECTOR_BYTES], 2 * SECTOR_BYTES as u64)?;
            let (lost, unsynced) = durable.tear(&mut StdRng::seed_from_u64(seed))?;
            let mut kept = 0;
            for (sector, previous) in fs::read(&new)?.chunks(SECTOR_BYTES).zip([1, 1, 1, 1, 0, 0]) {
                kept += usize::from(sector == [2; SECTOR_BYTES]);
                assert!(sector == [2; SECTOR_BYTES] || sector == [previous; SECTOR_BYTES], "{sector:?}");
            }
            assert!(lost > 0 && unsynced == 4 && kept == 4 - lost, "{lost} of {unsynced} lost, {kept} kept");
            fs::remove_file(&new)?;
        }
        Ok(())
    }
}
