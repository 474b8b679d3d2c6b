//! The user namespaces of pods with `hostUsers: false` (KEP-127). The upstream counterpart is `pkg/kubelet/userns`.
//!
//! Each such pod has its own range of the host's IDs, recorded in its directory. The runtime maps the IDs of mounts
//! too, so the files of volumes are owned as without a user namespace.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};

use k8s_cri::v1 as cri;
use parking_lot::Mutex;

use crate::checkpoint;
use crate::tree::if_present;

const FILE: &str = "user-namespace";
const IDS_PER_POD: u32 = 1 << 16;
/// Enough for 4,094 pods. `useradd` and systemd give lower IDs to other containers, and some programs take higher
/// ones for negative.
const HOST_IDS: Range<u32> = 0x7000_0000..0x7ffe_0000;

/// Held from the choice of a range until it is recorded.
static ALLOCATING: Mutex<()> = Mutex::new(());

/// The user and group IDs of one pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IdRange {
    /// What the pod's root is on the host.
    first: u32,
}

impl IdRange {
    /// Returns the range of the pod with this directory, after allocating one if necessary.
    pub(super) async fn of(pod_dir: PathBuf) -> io::Result<IdRange> {
        tokio::task::spawn_blocking(move || allocate(&pod_dir).map(|first| IdRange { first })).await?
    }

    pub(super) fn apply_to_sandbox(self, config: &mut cri::PodSandboxConfig) {
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        context.namespace_options.get_or_insert_default().userns_options = Some(self.namespace());
    }

    pub(super) fn apply_to_container(self, config: &mut cri::ContainerConfig) {
        let context = config.linux.get_or_insert_default().security_context.get_or_insert_default();
        context.namespace_options.get_or_insert_default().userns_options = Some(self.namespace());
        for mount in &mut config.mounts {
            mount.uid_mappings = self.mappings();
            mount.gid_mappings = self.mappings();
        }
    }

    fn mappings(self) -> Vec<cri::IdMapping> {
        vec![cri::IdMapping { host_id: self.first, container_id: 0, length: IDS_PER_POD }]
    }

    fn namespace(self) -> cri::UserNamespace {
        cri::UserNamespace {
            mode: cri::NamespaceMode::Pod.into(),
            uids: self.mappings(),
            gids: self.mappings(),
        }
    }
}

/// Frees the range of a pod that will not run again, if it has one.
pub(super) fn release(pod_dir: &Path) -> io::Result<()> {
    if_present(fs::remove_file(pod_dir.join(FILE))).map(drop)
}

fn allocate(pod_dir: &Path) -> io::Result<u32> {
    let _turn = ALLOCATING.lock();
    if let Some(first) = read(pod_dir)? {
        return Ok(first);
    }
    let mut taken = BTreeSet::new();
    for other in fs::read_dir(pod_dir.join(".."))? {
        taken.extend(read(&other?.path())?);
    }
    let free = HOST_IDS.step_by(IDS_PER_POD as usize).find(|first| !taken.contains(first));
    let first = free.ok_or_else(|| io::Error::other("all ranges of IDs are in use"))?;
    checkpoint::write(&pod_dir.join(FILE), first.to_string().as_bytes())?;
    Ok(first)
}

fn read(pod_dir: &Path) -> io::Result<Option<u32>> {
    let path = pod_dir.join(FILE);
    match fs::read_to_string(&path) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        text => match text?.parse() {
            Ok(first) if HOST_IDS.contains(&first) => Ok(Some(first)),
            _ => Err(io::Error::other(format!("{} is damaged; delete its pod", path.display()))),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_keeps_its_own_range_until_it_is_released() -> io::Result<()> {
        let pods = tempfile::tempdir()?;
        let [a, b, c] = ["a", "b", "c"].map(|uid| pods.path().join(uid));
        [&a, &b, &c].into_iter().try_for_each(fs::create_dir)?;
        let first = allocate(&a)?;
        assert_eq!(allocate(&b)?, first + IDS_PER_POD);
        release(&a)?;
        assert_eq!(allocate(&b)?, first + IDS_PER_POD);
        assert_eq!(allocate(&c)?, first);
        fs::write(c.join(FILE), "0")?;
        assert!(allocate(&c).is_err(), "the host's root is never mapped");
        Ok(())
    }
}
