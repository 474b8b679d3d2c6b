//! Mount points inside ConfigMap, Secret, downward API and projected volumes, which the runtime cannot create because
//! it mounts those read-only. The upstream counterpart is `pkg/volume/util/nested_volumes.go`.

use std::fs::{self, File};
use std::io;
use std::path::{Component, Path};

use k8s_cri::v1::Mount;

/// Creates the mount point of each of `mounts` that lies directly in one whose container path is in `generated`.
pub(crate) fn create_mount_points(mounts: &[Mount], generated: &[&str]) -> io::Result<()> {
    let absolute = |mount: &Mount| Path::new("/").join(&mount.container_path);
    for inner in mounts {
        let path = absolute(inner);
        let enclosing =
            mounts.iter().filter(|outer| absolute(outer) != path && path.starts_with(absolute(outer)));
        let Some(outer) = enclosing.max_by_key(|outer| absolute(outer).components().count()) else {
            continue;
        };
        if generated.contains(&outer.container_path.as_str())
            && let Ok(relative) = path.strip_prefix(absolute(outer))
        {
            create(Path::new(&outer.host_path), relative, Path::new(&inner.host_path).is_dir())?;
        }
    }
    Ok(())
}

fn create(volume: &Path, relative: &Path, is_dir: bool) -> io::Result<()> {
    let point = volume.join(relative);
    // Names that start with two dots are the atomic writer's.
    let is_plain = |part: Component| matches!(part, Component::Normal(name) if !name.as_encoded_bytes().starts_with(b".."));
    if !relative.components().all(is_plain) || point.exists() {
        return Ok(());
    }
    // Below a link lie the volume's own files, and every update would remove the mount point with them.
    if point.ancestors().take_while(|path| *path != volume).any(Path::is_symlink) {
        return Ok(());
    }
    if is_dir {
        return fs::create_dir_all(point);
    }
    fs::create_dir_all(point.parent().unwrap_or(volume))?;
    File::create_new(point).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_created_only_inside_generated_volumes() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let host = |name: &str| dir.path().join(name);
        ["config", "data", "elsewhere"].into_iter().try_for_each(|name| fs::create_dir(host(name)))?;
        fs::write(host("file"), "")?;
        std::os::unix::fs::symlink(host("elsewhere"), host("config/link"))?;
        let mounts = [
            ("/etc/app/", "config"),
            ("/etc/app/a/conf.d", "data"),
            ("/etc/app/a/conf.d/deeper", "data"),
            ("/etc/app/key.pem", "file"),
            ("/etc/app/../escape", "data"),
            ("/etc/app/link/escape", "data"),
        ];
        let mounts = mounts.map(|(path, source)| Mount {
            container_path: path.to_owned(),
            host_path: host(source).display().to_string(),
            ..Mount::default()
        });
        create_mount_points(&mounts, &["/etc/app/"])?;
        assert!(host("config/a/conf.d").is_dir() && host("config/key.pem").is_file());
        for absent in ["config/a/conf.d/deeper", "data/deeper", "escape", "elsewhere/escape"] {
            assert!(!host(absent).exists(), "{absent}");
        }
        Ok(())
    }
}
