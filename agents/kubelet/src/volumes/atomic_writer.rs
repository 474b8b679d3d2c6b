//! Atomic writer: updates a set of files so that readers see either all old or all new versions. The upstream
//! counterpart is `AtomicWriter` in `pkg/volume/util`.
//!
//! The files are in a timestamped directory. `..data` is a symlink to it and is replaced by a rename. The
//! user-visible paths are symlinks through `..data`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, symlink};
use std::path::Path;

use jiff::Timestamp;

use crate::host::PodHost;
use crate::tree::{self, Visit, remove_tree};

const DATA: &str = "..data";

/// A file's contents, mode and owner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileContent {
    pub(crate) bytes: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) user: Option<u32>,
}

/// Files by path relative to the volume.
pub(crate) type Files = BTreeMap<String, FileContent>;

/// Updates `dir` to contain exactly `files`, and returns whether anything changed.
pub(crate) fn write(
    host: &dyn PodHost,
    dir: &Path,
    files: &Files,
    group: Option<u32>,
    now: Timestamp,
) -> io::Result<bool> {
    let cleaned = files.iter().map(|(path, content)| Ok((clean(path)?, content.clone())));
    let files = &cleaned.collect::<io::Result<Files>>()?;
    // Distrust the link target: older kubelets allowed containers to write to this directory.
    let old = fs::read_link(dir.join(DATA)).ok().filter(|old| old.file_name() == Some(old.as_os_str()));
    if let Some(old) = &old
        && is_same(&dir.join(old), files)
    {
        // The previous write may have been interrupted before it created the visible links.
        link_visible(dir, files)?;
        return Ok(false);
    }
    let name = format!("..{}", now.strftime("%Y_%m_%d_%H_%M_%S.%9f"));
    let fresh = dir.join(&name);
    fs::create_dir(&fresh)?;
    if let Err(error) = fill(host, &fresh, files, group) {
        // Otherwise every retry on a full disk would leak a directory.
        let _ = remove_tree(&fresh);
        return Err(error);
    }
    let temporary = dir.join("..data_tmp");
    let _ = fs::remove_file(&temporary);
    symlink(&name, &temporary)?;
    fs::rename(&temporary, dir.join(DATA))?;
    link_visible(dir, files)?;
    if let Some(old) = old {
        remove_tree(&dir.join(old))?;
    }
    Ok(true)
}

/// Normalizes a relative path (`./a//b` becomes `a/b`) and rejects one that escapes the volume.
fn clean(path: &str) -> io::Result<String> {
    let parts: Vec<&str> = path.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if path.starts_with('/')
        || parts.contains(&"..")
        || parts.first().is_none_or(|first| first.starts_with(".."))
    {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, format!("invalid path {path:?}")));
    }
    Ok(parts.join("/"))
}

fn fill(host: &dyn PodHost, dir: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    fs::set_permissions(dir, Permissions::from_mode(if group.is_some() { 0o2755 } else { 0o755 }))?;
    for (path, content) in files {
        write_file(host, &dir.join(path), content, group)?;
    }
    Ok(())
}

fn is_same(data: &Path, files: &Files) -> bool {
    let mut found = 0;
    let walked = tree::walk(data, |visit, _| {
        found += usize::from(visit == Visit::File);
        Ok(())
    });
    walked.is_ok()
        && found == files.len()
        && files
            .iter()
            .all(|(path, content)| fs::read(data.join(path)).is_ok_and(|bytes| bytes == content.bytes))
}

fn write_file(host: &dyn PodHost, path: &Path, content: &FileContent, group: Option<u32>) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?;
    file.write_all(&content.bytes)?;
    if content.user.is_some() || group.is_some() {
        host.set_owner(path, content.user, group)?;
    }
    // With fsGroup, files are always readable by owner and group.
    let mode = if group.is_some() { content.mode | 0o440 } else { content.mode };
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Links the first component of every path through `..data`, and removes stale links.
fn link_visible(dir: &Path, files: &Files) -> io::Result<()> {
    let mut wanted: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // Keep directories: they are created for a subPath that matches no key.
        if !wanted.remove(name.as_ref()) && !name.starts_with("..") && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    for name in wanted {
        symlink(Path::new(DATA).join(name), dir.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::linux::Linux;

    fn files(list: &[(&str, &str)]) -> Files {
        let content = |text: &str| FileContent { bytes: text.into(), mode: 0o644, user: None };
        list.iter().map(|(path, text)| ((*path).to_owned(), content(text))).collect()
    }

    #[test]
    fn update_replaces_all_files_and_removes_stale_ones() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let at = |second| Timestamp::from_second(second).expect("valid timestamp");
        let path = dir.path();
        assert!(write(&Linux, path, &files(&[("./a", "1"), ("d//b", "2")]), None, at(1))?);
        assert!(!write(&Linux, path, &files(&[("a", "1"), ("d/b", "2")]), None, at(2))?, "nothing changed");
        assert_eq!(fs::read_to_string(path.join("d/b"))?, "2");
        let data = fs::read_link(path.join(DATA))?;
        assert!(write(&Linux, path, &files(&[("a", "3")]), None, at(3))?);
        assert_eq!(fs::read_to_string(path.join("a"))?, "3");
        assert!(!path.join("d").exists());
        assert!(!path.join(data).exists(), "the old version is removed");
        for outside in ["../a", "d/../../a", "/a", "./..data", "."] {
            assert!(write(&Linux, path, &files(&[(outside, "3")]), None, at(4)).is_err(), "{outside}");
        }
        Ok(())
    }

    #[test]
    fn missing_links_are_restored_and_failed_writes_cleaned_up() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let (path, now) = (dir.path(), Timestamp::UNIX_EPOCH);
        // Simulate the directory created for a subPath that matches no key.
        fs::create_dir(path.join("part"))?;
        assert!(write(&Linux, path, &files(&[("a", "1")]), None, now)?);
        fs::remove_file(path.join("a"))?;
        assert!(!write(&Linux, path, &files(&[("a", "1")]), None, now)?);
        assert_eq!(fs::read_to_string(path.join("a"))?, "1");
        // `b` cannot be both a file and a directory. The failed write must leave nothing behind.
        let count = || fs::read_dir(path).map(Iterator::count);
        let before = count()?;
        let later = Timestamp::from_second(1).expect("valid timestamp");
        assert!(write(&Linux, path, &files(&[("b", "1"), ("b/c", "2")]), None, later).is_err());
        assert_eq!(count()?, before);
        Ok(())
    }

    #[test]
    fn target_of_a_tampered_data_link_is_not_removed() -> io::Result<()> {
        let elsewhere = tempfile::tempdir()?;
        fs::write(elsewhere.path().join("kept"), "1")?;
        let dir = tempfile::tempdir()?;
        symlink(elsewhere.path(), dir.path().join(DATA))?;
        assert!(write(&Linux, dir.path(), &files(&[("a", "2")]), None, Timestamp::UNIX_EPOCH)?);
        assert_eq!(fs::read_to_string(dir.path().join("a"))?, "2");
        assert!(elsewhere.path().join("kept").exists());
        Ok(())
    }
}
