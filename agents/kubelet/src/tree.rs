//! Walks and removes directory trees that containers can write to.
//!
//! Such a tree may have any depth and may change during the walk. [`std::fs::remove_dir_all`] uses a stack frame
//! and a file descriptor for each level, and full paths stop working at `PATH_MAX`. This walk keeps one directory
//! open, names entries relative to it, and never follows a symlink.

use std::ffi::OsString;
use std::fs::{self, File, Metadata, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;

/// The maximum number of directories that a walk remembers, which bounds its memory.
const PENDING_MAX: usize = 1_000_000;
/// The maximum number of walks in one removal. Callers retry, and every walk makes progress.
const PASSES_MAX: usize = 64;

/// What a walk reports about an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Visit {
    /// The entry is not a directory.
    File,
    /// The entry is a directory whose contents are visited later.
    Directory,
    /// The contents of this directory have been visited.
    Finished,
    /// The entry is a directory whose contents are not visited, because too many directories are pending.
    Skipped {
        /// The number of directories between the root and the entry.
        depth: usize,
    },
}

enum Step {
    Enter(OsString),
    /// Return to the parent, which has this device and inode.
    Leave(OsString, (u64, u64)),
}

/// Calls `visit` for everything below `root` and stops at the first error. The path is valid only during the
/// call. Entries that disappear during the walk are ignored, and so are the contents of a directory for which `visit`
/// fails with [`ErrorKind::NotFound`].
pub(crate) fn walk(root: &Path, visit: impl FnMut(Visit, &Path) -> io::Result<()>) -> io::Result<()> {
    walk_within(root, PENDING_MAX, visit)
}

fn walk_within(
    root: &Path,
    pending_max: usize,
    mut visit: impl FnMut(Visit, &Path) -> io::Result<()>,
) -> io::Result<()> {
    let mut dir = open_dir(root)?;
    let (mut steps, mut depth) = (Vec::new(), 0);
    loop {
        for entry in fs::read_dir(fd_path(&dir))? {
            let entry = entry?;
            let Some(file_type) = if_present(entry.file_type())? else { continue };
            let found = if !file_type.is_dir() {
                Visit::File
            } else if steps.len() < pending_max {
                Visit::Directory
            } else {
                Visit::Skipped { depth }
            };
            if if_present(visit(found, &entry.path()))?.is_some() && found == Visit::Directory {
                steps.push(Step::Enter(entry.file_name()));
            }
        }
        // Move to the next directory that has not been listed.
        loop {
            match steps.pop() {
                None => return Ok(()),
                Some(Step::Enter(name)) => {
                    let Some(child) = if_present(open_dir(&fd_path(&dir).join(&name)))? else { continue };
                    steps.push(Step::Leave(name, identity(&dir.metadata()?)));
                    (dir, depth) = (child, depth + 1);
                    break;
                }
                Some(Step::Leave(name, parent)) => {
                    (dir, depth) = (open_dir(&fd_path(&dir).join(".."))?, depth - 1);
                    // Otherwise moving a directory up would lead the walk out of the tree.
                    if identity(&dir.metadata()?) != parent {
                        return Err(io::Error::other(format!(
                            "directory {name:?} was moved during the walk"
                        )));
                    }
                    if_present(visit(Visit::Finished, &fd_path(&dir).join(name)))?;
                }
            }
        }
    }
}

/// Removes a directory tree of any depth. A symlink is removed, not followed, and a missing path is not an error.
pub(crate) fn remove_tree(root: &Path) -> io::Result<()> {
    remove_within(root, PENDING_MAX)
}

fn remove_within(root: &Path, pending_max: usize) -> io::Result<()> {
    match if_present(fs::symlink_metadata(root))? {
        None => return Ok(()),
        Some(found) if !found.is_dir() => return fs::remove_file(root),
        Some(_) => {}
    }
    for _ in 0..PASSES_MAX {
        let mut has_skipped = false;
        walk_within(root, pending_max, |visit, path| match visit {
            Visit::File => fs::remove_file(path),
            Visit::Directory => Ok(()),
            Visit::Finished => match fs::remove_dir(path) {
                Err(error) if has_skipped && error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
                removed => removed,
            },
            Visit::Skipped { depth } => {
                has_skipped = true;
                if depth == 0 {
                    return Ok(());
                }
                // Move the directory to where the next pass reaches it, under a name that a pod cannot guess.
                let unique = RandomState::new().hash_one(());
                fs::rename(path, root.join(format!(".removed-{unique:x}")))
            }
        })?;
        if !has_skipped {
            break;
        }
    }
    fs::remove_dir(root)
}

/// Returns a path that refers to an open file, even if the file has been moved.
pub(crate) fn fd_path(opened: &File) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", opened.as_raw_fd()))
}

fn open_dir(path: &Path) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW;
    OpenOptions::new().read(true).custom_flags(flags.bits()).open(path)
}

fn identity(found: &Metadata) -> (u64, u64) {
    (found.dev(), found.ino())
}

pub(crate) fn if_present<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Lists a directory, and skips whatever cannot be read.
pub(crate) fn entries(dir: impl AsRef<Path>) -> impl Iterator<Item = fs::DirEntry> {
    fs::read_dir(dir).into_iter().flatten().flatten()
}

/// Returns the paths of a directory's [`entries`].
pub(crate) fn paths_in(dir: impl AsRef<Path>) -> impl Iterator<Item = PathBuf> {
    entries(dir).map(|entry| entry.path())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Creates `depth` nested directories in `root`, and returns the deepest.
    pub(crate) fn nest(root: &Path, depth: usize) -> io::Result<File> {
        (0..depth).try_fold(open_dir(root)?, |dir, _| {
            let child = fd_path(&dir).join("a");
            fs::create_dir(&child)?;
            open_dir(&child)
        })
    }

    #[test]
    fn removal_needs_no_stack_for_depth() -> io::Result<()> {
        let dir = tempfile::tempdir()?.keep();
        nest(&dir, 5000)?;
        let root = dir.clone();
        let removal = std::thread::Builder::new().stack_size(128 << 10).spawn(move || remove_tree(&root))?;
        removal.join().expect("the removal does not panic")?;
        assert!(!dir.exists());
        Ok(())
    }

    #[test]
    fn tree_beyond_the_memory_bound_is_removed_without_following_symlinks() -> io::Result<()> {
        let (dir, elsewhere) = (tempfile::tempdir()?, tempfile::tempdir()?);
        fs::write(elsewhere.path().join("kept"), "x")?;
        for branch in 0..20 {
            let branch = dir.path().join(branch.to_string());
            fs::create_dir(&branch)?;
            let deepest = nest(&branch, 20)?;
            std::os::unix::fs::symlink(elsewhere.path(), fd_path(&deepest).join("link"))?;
        }
        remove_within(dir.path(), 16)?;
        assert!(!dir.path().exists() && elsewhere.path().join("kept").exists());
        Ok(())
    }

    #[test]
    fn moved_directory_does_not_lead_out_of_the_tree() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        fs::create_dir_all(dir.path().join("a/b"))?;
        fs::write(dir.path().join("a/b/file"), "")?;
        let walked = walk(dir.path(), |visit, _| match visit {
            Visit::File => fs::rename(dir.path().join("a/b"), dir.path().join("b")),
            _ => Ok(()),
        });
        assert!(walked.is_err_and(|error| error.to_string().contains("was moved")));
        Ok(())
    }
}
