//! Writing a set of files so that readers see all old ones or all new ones.
//!
//! As upstream: the files lie in a folder named by time; `..data` is a link to it, replaced by rename;
//! what users see are links through `..data`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};

use jiff::Timestamp;

const DATA: &str = "..data";

/// One file's content and access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileContent {
    pub(crate) bytes: Vec<u8>,
    pub(crate) mode: u32,
    pub(crate) user: Option<u32>,
}

/// Files by path relative to the volume.
pub(crate) type Files = BTreeMap<String, FileContent>;

/// Makes `folder` show exactly `files`. True: something changed.
pub(crate) fn write(folder: &Path, files: &Files, group: Option<u32>, now: Timestamp) -> io::Result<bool> {
    let cleaned = files.iter().map(|(path, content)| Ok((clean(path)?, content.clone())));
    let files = &cleaned.collect::<io::Result<Files>>()?;
    // A container that an earlier kubelet let write here may have made the link lead anywhere.
    let old = fs::read_link(folder.join(DATA)).ok().filter(|old| old.file_name() == Some(old.as_os_str()));
    if let Some(old) = &old
        && is_same(&folder.join(old), files)
    {
        // The one who wrote it may have been interrupted before everything was to be seen.
        link_visible(folder, files)?;
        return Ok(false);
    }
    let name = format!("..{}", now.strftime("%Y_%m_%d_%H_%M_%S.%9f"));
    let fresh = folder.join(&name);
    fs::create_dir(&fresh)?;
    if let Err(error) = fill(&fresh, files, group) {
        // On a full disk every attempt would leave one more.
        let _ = fs::remove_dir_all(&fresh);
        return Err(error);
    }
    let temporary = folder.join("..data_tmp");
    let _ = fs::remove_file(&temporary);
    symlink(&name, &temporary)?;
    fs::rename(&temporary, folder.join(DATA))?;
    link_visible(folder, files)?;
    if let Some(old) = old {
        fs::remove_dir_all(folder.join(old))?;
    }
    Ok(true)
}

/// A path within the volume in its shortest form: `./a//b` is `a/b`.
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

fn fill(folder: &Path, files: &Files, group: Option<u32>) -> io::Result<()> {
    fs::set_permissions(folder, Permissions::from_mode(0o755))?;
    for (path, content) in files {
        write_file(&folder.join(path), content, group)?;
    }
    Ok(())
}

fn is_same(data: &Path, files: &Files) -> bool {
    let mut found = BTreeSet::new();
    collect(data, data, &mut found);
    found.len() == files.len()
        && files.iter().all(|(path, content)| {
            found.contains(Path::new(path))
                && fs::read(data.join(path)).is_ok_and(|bytes| bytes == content.bytes)
        })
}

fn collect(root: &Path, folder: &Path, found: &mut BTreeSet<PathBuf>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if path.is_dir() {
            collect(root, &path, found);
        } else if let Ok(relative) = path.strip_prefix(root) {
            found.insert(relative.to_owned());
        }
    }
}

fn write_file(path: &Path, content: &FileContent, group: Option<u32>) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let mut file = OpenOptions::new().create_new(true).write(true).mode(0o600).open(path)?;
    file.write_all(&content.bytes)?;
    if content.user.is_some() || group.is_some() {
        chown(path, content.user, group)?;
    }
    // With a group of its own, the group may read what the owner may.
    let mode = if group.is_some() { content.mode | 0o440 } else { content.mode };
    fs::set_permissions(path, Permissions::from_mode(mode))
}

/// Links the first component of every path through `..data`, and removes links to what is gone.
fn link_visible(folder: &Path, files: &Files) -> io::Result<()> {
    let mut wanted: BTreeSet<&str> = files.keys().filter_map(|path| path.split('/').next()).collect();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        // A folder was made for a container whose subPath is no key.
        if !wanted.remove(name.as_ref()) && !name.starts_with("..") && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    for name in wanted {
        symlink(Path::new(DATA).join(name), folder.join(name))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(list: &[(&str, &str)]) -> Files {
        let content = |text: &str| FileContent { bytes: text.into(), mode: 0o644, user: None };
        list.iter().map(|(path, text)| ((*path).to_owned(), content(text))).collect()
    }

    #[test]
    fn readers_see_one_whole_version_and_nothing_stale() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let at = |second| Timestamp::from_second(second).expect("a time");
        let path = folder.path();
        assert!(write(path, &files(&[("./a", "1"), ("d//b", "2")]), None, at(1))?);
        assert!(!write(path, &files(&[("a", "1"), ("d/b", "2")]), None, at(2))?, "nothing changed");
        assert_eq!(fs::read_to_string(path.join("d/b"))?, "2");
        let data = fs::read_link(path.join(DATA))?;
        assert!(write(path, &files(&[("a", "3")]), None, at(3))?);
        assert_eq!(fs::read_to_string(path.join("a"))?, "3");
        assert!(!path.join("d").exists());
        assert!(!path.join(data).exists(), "the old version is removed");
        for outside in ["../a", "d/../../a", "/a", "./..data", "."] {
            assert!(write(path, &files(&[(outside, "3")]), None, at(4)).is_err(), "{outside}");
        }
        Ok(())
    }

    #[test]
    fn what_is_to_be_seen_is_seen_whatever_happened_before() -> io::Result<()> {
        let folder = tempfile::tempdir()?;
        let (path, now) = (folder.path(), Timestamp::UNIX_EPOCH);
        // As a container's subPath makes it that is no key.
        fs::create_dir(path.join("part"))?;
        assert!(write(path, &files(&[("a", "1")]), None, now)?);
        fs::remove_file(path.join("a"))?;
        assert!(!write(path, &files(&[("a", "1")]), None, now)?);
        assert_eq!(fs::read_to_string(path.join("a"))?, "1");
        // No file can be in a file: what was begun is taken away.
        let count = || fs::read_dir(path).map(Iterator::count);
        let before = count()?;
        let later = Timestamp::from_second(1).expect("a time");
        assert!(write(path, &files(&[("b", "1"), ("b/c", "2")]), None, later).is_err());
        assert_eq!(count()?, before);
        Ok(())
    }

    #[test]
    fn what_a_link_leads_to_elsewhere_is_left_alone() -> io::Result<()> {
        let elsewhere = tempfile::tempdir()?;
        fs::write(elsewhere.path().join("kept"), "1")?;
        let folder = tempfile::tempdir()?;
        symlink(elsewhere.path(), folder.path().join(DATA))?;
        assert!(write(folder.path(), &files(&[("a", "2")]), None, Timestamp::UNIX_EPOCH)?);
        assert_eq!(fs::read_to_string(folder.path().join("a"))?, "2");
        assert!(elsewhere.path().join("kept").exists());
        Ok(())
    }
}
