//! A loop-mounted ext4 image. A copy of the backing file holds exactly what would survive a power loss.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

/// Large enough for the WALs of three masters, including preallocated segments.
const BYTES: u64 = 2 << 30;
/// Maximum number of attempts to copy the image without a concurrent write.
const COPIES_MAX: u32 = 20;
/// The last bytes of a full disk are filled by writing, because `fallocate` cannot claim every block.
const WRITTEN_BYTES: u64 = 32 << 20;

/// An ext4 file system mounted through a loop device; unmounted and deleted on drop.
pub struct DiskImage {
    file: PathBuf,
    mounted_at: PathBuf,
}

impl DiskImage {
    /// Creates and mounts an image called `name` in `dir`.
    pub fn create(dir: &Path, name: &str) -> Result<DiskImage> {
        DiskImage::at(dir.join(format!("{name}.ext4")), dir.join(name), BYTES)
    }

    /// Creates an image of `bytes` in `file` and mounts it at `mounted_at`, creating the mount point.
    pub fn at(file: PathBuf, mounted_at: PathBuf, bytes: u64) -> Result<DiskImage> {
        File::create(&file)?.set_len(bytes)?;
        // Lazy initialization would write to the backing file in the background.
        run("mkfs.ext4", &["-q", "-E", "lazy_itable_init=0,lazy_journal_init=0"], &[&file])?;
        DiskImage::mount(file, mounted_at)
    }

    fn mount(file: PathBuf, mounted_at: PathBuf) -> Result<DiskImage> {
        fs::create_dir_all(&mounted_at)?;
        run("mount", &["-o", "loop"], &[&file, &mounted_at])?;
        Ok(DiskImage { file, mounted_at })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mounted_at
    }

    /// Fills the file system until only `leave_bytes` are available to root.
    pub fn fill(&self, leave_bytes: u64) -> Result<()> {
        File::create(self.ballast())?;
        let stat = Command::new("stat").args(["-f", "-c", "%f %S"]).arg(&self.mounted_at).output()?;
        let stat = String::from_utf8_lossy(&stat.stdout).into_owned();
        let numbers: Vec<u64> = stat.split_whitespace().filter_map(|word| word.parse().ok()).collect();
        let [blocks, block_bytes] = numbers[..] else { bail!("unexpected output of stat -f: {stat:?}") };
        // Allocate without writing, to spare the underlying disk.
        let take = (blocks * block_bytes).saturating_sub(leave_bytes.max(WRITTEN_BYTES));
        run("fallocate", &["-l", &take.to_string()], &[&self.ballast()])?;
        if leave_bytes > 0 {
            return Ok(());
        }
        let mut ballast = File::options().append(true).open(self.ballast())?;
        // Each pass writes until ENOSPC. A sync releases the blocks reserved for delayed allocation, hence
        // several passes.
        for bytes in [1 << 20, 4 << 10, 4 << 10, 4 << 10] {
            let zeros = vec![0; bytes];
            while ballast.write_all(&zeros).is_ok() {}
            ballast.sync_all()?;
        }
        Ok(())
    }

    /// Frees the space taken by [`DiskImage::fill`].
    pub fn empty(&self) -> Result<()> {
        Ok(fs::remove_file(self.ballast())?)
    }

    fn ballast(&self) -> PathBuf {
        self.mounted_at.join("ballast")
    }

    /// Simulates a power loss by copying the backing file, which excludes the file system's dirty pages.
    ///
    /// The caller must have paused all writers. The copy is retried if kernel writeback modifies the file
    /// meanwhile, because it would not be a point-in-time image.
    pub fn simulate_power_loss(&self, name: &str) -> Result<CrashImage> {
        let dir = self.file.parent().context("invariant: the image file has a parent directory")?;
        let copy = dir.join(format!("{name}.ext4"));
        for _ in 0..COPIES_MAX {
            let before = fs::metadata(&self.file)?.modified()?;
            run("cp", &["--sparse=always"], &[&self.file, &copy])?;
            if fs::metadata(&self.file)?.modified()? == before {
                return Ok(CrashImage { file: copy, mounted_at: dir.join(name) });
            }
        }
        bail!("{} was modified during each of {COPIES_MAX} copy attempts", self.file.display())
    }
}

impl Drop for DiskImage {
    fn drop(&mut self) {
        // The final host state comparison reports a file system that stays mounted.
        let _ = run("umount", &[], &[&self.mounted_at]);
        let _ = fs::remove_file(&self.file);
    }
}

/// The disk contents at the moment of a simulated power loss.
pub struct CrashImage {
    file: PathBuf,
    mounted_at: PathBuf,
}

impl CrashImage {
    /// Mounts the copy at a new mount point, which replays the ext4 journal.
    pub fn mount(self) -> Result<DiskImage> {
        DiskImage::mount(self.file, self.mounted_at)
    }
}

fn run(program: &str, args: &[&str], paths: &[&Path]) -> Result<()> {
    let output = Command::new(program)
        .args(args)
        .args(paths)
        .output()
        .with_context(|| format!("failed to start {program}"))?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
