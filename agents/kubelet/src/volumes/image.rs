//! Image volumes (KEP-4639): the contents of an OCI image, mounted read-only.
//!
//! A temporary view snapshot provides the mount options for the image's layers. It is removed right away: the
//! mount keeps the layers open, and image GC skips images that an admitted pod references.

use std::path::Path;

use containerd_client::services::v1::snapshots::snapshots_client::SnapshotsClient;
use containerd_client::services::v1::snapshots::{RemoveSnapshotRequest, ViewSnapshotRequest};
use containerd_client::types::Mount;
use nix::mount::{MsFlags, mount};

use crate::config::Containerd;
use crate::context::NodeContext;
use crate::cri::CriError;
use crate::mounts::is_mounted;
use crate::remote_runtime::{RemoteRuntime, namespaced};
use crate::volumes::error::SetUpError;

/// Snapshotter assumed for an externally managed containerd.
const DEFAULT_SNAPSHOTTER: &str = "overlayfs";

/// Mounts the layers of a local image on `dir`, unless it is already a mount point.
pub(crate) async fn mount_image(node: &NodeContext, image: &str, dir: &Path) -> Result<(), SetUpError> {
    let runtime = RemoteRuntime::of(&*node.cri)?;
    if is_mounted(dir)? {
        return Ok(());
    }
    let chain = runtime.image_chain(image).await?;
    let parent = chain.ok_or_else(|| SetUpError::NoChain(image.to_owned()))?;
    let snapshotter = match &node.config.containerd {
        Containerd::Managed(managed) => managed.snapshotter.clone(),
        Containerd::Endpoint(_) => DEFAULT_SNAPSHOTTER.to_owned(),
    };
    // The key is unique per pod and volume, and a pod's containers start sequentially.
    let key = format!("xebec-image-volume-{}", dir.display());
    let mut snapshots = SnapshotsClient::new(runtime.channel());
    let remove = RemoveSnapshotRequest { snapshotter: snapshotter.clone(), key: key.clone() };
    // Remove a stale view left by a kubelet that was killed at this point.
    let _ = snapshots.remove(namespaced(remove.clone())).await;
    let view = ViewSnapshotRequest { snapshotter, key, parent, ..Default::default() };
    let viewed = snapshots.view(namespaced(view)).await.map_err(CriError::from);
    // Layers can be discarded after a reboot, and only a container or a pull unpacks them again.
    if viewed.as_ref().is_err_and(CriError::is_not_found) {
        let was_pulled = node.cri.image(image).await?.is_some_and(|found| !found.repo_digests.is_empty());
        if was_pulled {
            runtime.remove_image(image).await?;
        }
    }
    let viewed = viewed?.into_inner();
    let mounted = mount_layers(&viewed.mounts, dir);
    snapshots.remove(namespaced(remove)).await.map_err(CriError::from)?;
    mounted
}

fn mount_layers(mounts: &[Mount], dir: &Path) -> Result<(), SetUpError> {
    let [layers] = mounts else {
        return Err(SetUpError::ImageMounts(mounts.len()));
    };
    std::fs::create_dir_all(dir)?;
    let data =
        layers.options.iter().filter(|option| !matches!(option.as_str(), "ro" | "rw" | "bind" | "rbind"));
    let data = data.map(String::as_str).collect::<Vec<_>>().join(",");
    // Upstream's runtimes also set noexec. CRI in containerd 1.6 has no such mount option, and a flag set
    // here would not propagate to the container's mount.
    let flags = MsFlags::MS_RDONLY;
    let source = Some(layers.source.as_str());
    let result = if layers.r#type == "bind" {
        let bound = mount(source, dir, None::<&str>, MsFlags::MS_BIND, None::<&str>);
        // Flags only take effect on a bind mount through a remount.
        let remount = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flags;
        bound.and_then(|()| mount(None::<&str>, dir, None::<&str>, remount, None::<&str>))
    } else {
        mount(source, dir, Some(layers.r#type.as_str()), flags, Some(data.as_str()))
    };
    result.map_err(|error| SetUpError::Io(error.into()))
}
