//! hostPath volumes. The upstream counterpart is `pkg/volume/hostpath`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use client::k8s_openapi::api::core::v1::HostPathVolumeSource;

use crate::host::PodHost;
use crate::volumes::error::SetUpError;

/// Mode of a directory created for a `DirectoryOrCreate` hostPath.
pub(crate) const DIR_MODE: u32 = 0o755;

/// The root directory of upstream's kubelet, which the manifests of CSI drivers name.
pub(crate) const UPSTREAM_ROOT_DIR: &str = "/var/lib/kubelet";

/// Maps a path below [`UPSTREAM_ROOT_DIR`] into this kubelet's root directory (ADR 16).
pub(crate) fn relocate(path: &Path, root_dir: &Path) -> PathBuf {
    match path.strip_prefix(UPSTREAM_ROOT_DIR) {
        Ok(relative) if !path.starts_with(root_dir) => root_dir.join(relative),
        _ => path.to_owned(),
    }
}

/// Validates a hostPath against its type, creating it first for the `OrCreate` types.
pub(crate) fn host_path(
    host: &dyn PodHost,
    source: &HostPathVolumeSource,
    dir_mode: u32,
) -> Result<PathBuf, SetUpError> {
    let path = host.locate(source.path.as_ref());
    let invalid = |expected| Err(SetUpError::HostPathType { path: source.path.clone(), expected });
    let kind = source.type_.as_deref().unwrap_or_default();
    let failed = |error| SetUpError::HostPath { path: source.path.clone(), source: error };
    match kind {
        "DirectoryOrCreate" if !path.exists() => {
            fs::create_dir_all(&path).map_err(failed)?;
            fs::set_permissions(&path, Permissions::from_mode(dir_mode)).map_err(failed)?;
        }
        "FileOrCreate" if !path.exists() => {
            fs::write(&path, b"").map_err(failed)?;
            fs::set_permissions(&path, Permissions::from_mode(0o644)).map_err(failed)?;
        }
        _ => {}
    }
    let file_type = fs::metadata(&path).map(|metadata| metadata.file_type());
    let is = |check: fn(&fs::FileType) -> bool| file_type.as_ref().is_ok_and(check);
    match kind {
        "Directory" | "DirectoryOrCreate" if !is(fs::FileType::is_dir) => invalid("a directory"),
        "File" | "FileOrCreate" if !is(fs::FileType::is_file) => invalid("a file"),
        "Socket" if !is(FileTypeExt::is_socket) => invalid("a socket file"),
        "CharDevice" if !is(FileTypeExt::is_char_device) => invalid("a character device"),
        "BlockDevice" if !is(FileTypeExt::is_block_device) => invalid("a block device"),
        // As upstream, an empty type skips the check, and the runtime creates a missing path.
        _ => Ok(path),
    }
}
