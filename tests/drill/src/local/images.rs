//! The image archives that a drill's workers import, so that it needs no registry.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use sha2::{Digest, Sha256};
use tar::{Builder, EntryType, Header};

use crate::file::Drill;

/// An image of the host's busybox, which is built if a manifest names it.
const BUSYBOX_IMAGE: &str = "xebec.invalid/busybox:1";
const BUSYBOX_PATHS: [&str; 4] =
    ["/bin/busybox.static", "/bin/busybox", "/usr/bin/busybox", "/usr/sbin/busybox"];
/// A dynamically linked program names its loader within this many bytes.
const ELF_HEAD: usize = 4096;

/// Puts the drill's archives where the workers of a future cluster in `cluster_dir` look for them.
pub(crate) fn provide(drill: &Drill, cluster_dir: &Path) -> Result<()> {
    let topology = &drill.spec.topology;
    let needs_busybox = drill.all_manifests().any(|manifests| manifests.text.contains(BUSYBOX_IMAGE));
    let busybox = needs_busybox.then(busybox_archive).transpose()?;
    for worker in 1..=topology.workers {
        let dir = cluster_dir.join(format!("workers/worker-{worker}/images"));
        fs::create_dir_all(&dir)?;
        for (number, path) in topology.images.iter().enumerate() {
            let name = format!("{number}-{}", path.file_name().unwrap_or_default().display());
            symlink(drill.resolve(path).canonicalize()?, dir.join(name))?;
        }
        if let Some(archive) = &busybox {
            fs::write(dir.join("busybox.tar"), archive)?;
        }
    }
    Ok(())
}

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header
}

fn busybox_layer() -> Result<Vec<u8>> {
    let missing = || format!("{BUSYBOX_IMAGE} needs a static busybox: install the busybox-static package");
    let path = BUSYBOX_PATHS.into_iter().find(|path| Path::new(path).exists()).with_context(missing)?;
    let program = fs::read(path)?;
    ensure!(!program.windows(4).take(ELF_HEAD).any(|bytes| bytes == b"/ld-"), missing());
    let applets = Command::new(path).arg("--list").output().with_context(missing)?.stdout;

    let mut layer = Builder::new(Vec::new());
    for (dir, mode) in [("bin", 0o755), ("tmp", 0o1777)] {
        layer.append_data(&mut header(EntryType::Directory, mode, 0), dir, std::io::empty())?;
    }
    layer.append_data(&mut header(EntryType::Regular, 0o755, program.len()), "bin/busybox", &program[..])?;
    for applet in String::from_utf8_lossy(&applets).lines().filter(|applet| *applet != "busybox") {
        layer.append_link(&mut header(EntryType::Symlink, 0o777, 0), format!("bin/{applet}"), "busybox")?;
    }
    Ok(layer.into_inner()?)
}

/// Returns the image in the format of `docker save`.
fn busybox_archive() -> Result<Vec<u8>> {
    let layer = busybox_layer()?;
    let config = json!({
        "architecture": if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" },
        "os": "linux",
        "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"]},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", hex::encode(Sha256::digest(&layer)))]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": [BUSYBOX_IMAGE], "Layers": ["layer.tar"]}]);
    let mut archive = Builder::new(Vec::new());
    for (name, bytes) in [
        ("layer.tar", layer),
        ("config.json", config.to_string().into_bytes()),
        ("manifest.json", manifest.to_string().into_bytes()),
    ] {
        archive.append_data(&mut header(EntryType::Regular, 0o644, bytes.len()), name, &bytes[..])?;
    }
    Ok(archive.into_inner()?)
}
