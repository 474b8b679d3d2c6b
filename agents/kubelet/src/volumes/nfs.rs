//! NFS volumes, mounted for each pod with the host's `mount.nfs`. The upstream counterpart is `pkg/volume/nfs`.
//!
//! Any access to a mount blocks while its server is down, so nothing here looks into one.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use client::k8s_openapi::api::core::v1::NFSVolumeSource;
use tokio::process::Command;

use crate::mounts;

/// The directory of a pod's mount points, relative to the pod's directory.
pub(super) const PLUGIN_DIR: &str = "volumes/kubernetes.io~nfs";

/// Where `mount` looks for its helper. Running the helper itself lets a timeout kill it.
const MOUNT_HELPER: &str = "/sbin/mount.nfs";

/// The helper would try for minutes, during which the pod would get no Event and could not be deleted.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Why an export was not mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NfsError {
    #[error("{0:?} is not the name or address of an NFS server")]
    Server(String),
    #[error("{MOUNT_HELPER} not found: install nfs-common (Debian, Ubuntu) or nfs-utils on this node")]
    NoHelper,
    #[error("mount failed: {0} did not respond within {MOUNT_TIMEOUT:?}")]
    Timeout(String),
    #[error("mount failed: {0}")]
    Failed(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// An export, with the `mountOptions` of its PersistentVolume.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Export {
    pub(super) source: NFSVolumeSource,
    pub(super) options: Vec<String>,
}

impl Export {
    /// Returns `SERVER:PATH`. The API accepts any server, even one that the helper would take for a flag.
    fn remote(&self) -> Result<String, NfsError> {
        let NFSVolumeSource { server, path, .. } = &self.source;
        if server.starts_with('-') || server.contains(',') {
            return Err(NfsError::Server(server.clone()));
        }
        if server.parse::<std::net::Ipv6Addr>().is_ok() {
            return Ok(format!("[{server}]:{path}"));
        }
        Ok(format!("{server}:{path}"))
    }

    /// Mounts the export as `name` in `plugin_dir`, unless it is mounted there.
    pub(super) async fn mount(&self, plugin_dir: &Path, name: &str) -> Result<(), NfsError> {
        fs::create_dir_all(plugin_dir)?;
        let point = plugin_dir.canonicalize()?.join(name);
        if mounts::points()?.contains(&point) {
            return Ok(());
        }
        fs::create_dir_all(&point)?;
        // The pod worker retries. With `bg`, the helper would report success and leave the pod a local directory.
        let mut options = vec!["retry=0"];
        options.extend(self.options.iter().map(String::as_str));
        options.push("fg");
        if self.source.read_only == Some(true) {
            options.push("ro");
        }
        let remote = self.remote()?;
        let mut helper = Command::new(MOUNT_HELPER);
        helper.arg(&remote).arg(&point).args(["-n", "-o", &options.join(",")]);
        helper.stdin(Stdio::null()).kill_on_drop(true);
        match tokio::time::timeout(MOUNT_TIMEOUT, helper.output()).await {
            Ok(Ok(output)) if output.status.success() => Ok(()),
            Ok(Ok(output)) => {
                Err(NfsError::Failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
            }
            Ok(Err(error)) if error.kind() == ErrorKind::NotFound => Err(NfsError::NoHelper),
            Ok(Err(error)) => Err(error.into()),
            Err(_) => Err(NfsError::Timeout(remote)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_cannot_pass_for_a_flag_or_an_option() {
        let remote = |server: &str| {
            let source =
                NFSVolumeSource { server: server.to_owned(), path: "/a".to_owned(), read_only: None };
            Export { source, options: Vec::new() }.remote().ok()
        };
        assert_eq!(remote("nas-1.lan").as_deref(), Some("nas-1.lan:/a"));
        assert_eq!(remote("fd00::1").as_deref(), Some("[fd00::1]:/a"));
        assert_eq!(remote("-oremount"), None);
        assert_eq!(remote("nas,suid"), None);
    }
}
