//! A worker whose disk loses what was not synced, or runs out of inodes.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::host::simulate_power_loss;
use e2e::{Cluster, Kubectl, Output, eventually, note, rounds};
use serde_json::json;
use testbed::disk_image::DiskImage;

use super::{READY, names_in};
use crate::fixtures::{TIMEOUT, create_namespace, get, pod, wait_for_value};
use crate::networking::routed::FarWorker;

const CNI_CACHE: &str = "/var/lib/cni";

fn run(program: &str, args: &[&Path]) -> Result<String> {
    Output::from(Command::new(program).args(args).output()?).ok()
}

/// The worker's directory and the CNI cache, mounted from an image.
struct Mounts<'a>(Vec<&'a Path>);

impl<'a> Mounts<'a> {
    fn new(disk: &DiskImage, worker: &'a Path) -> Result<Mounts<'a>> {
        let mut mounts = Mounts(Vec::new());
        for (name, target) in [("worker", worker), ("cni", Path::new(CNI_CACHE))] {
            let source = disk.path().join(name);
            [source.as_path(), target].into_iter().try_for_each(fs::create_dir_all)?;
            run("mount", &["--bind".as_ref(), "--make-private".as_ref(), &source, target])?;
            mounts.0.push(target);
        }
        Ok(mounts)
    }
}

impl Drop for Mounts<'_> {
    fn drop(&mut self) {
        // The final host state comparison reports whatever is left behind.
        for target in &self.0 {
            let _ = run("umount", &["--lazy".as_ref(), target]);
            let _ = fs::remove_dir(target);
        }
    }
}

/// Returns the number of empty files called `*name*` below `dir`.
fn count_empty(dir: &Path, name: &str) -> Result<usize> {
    let pattern = format!("*{name}*");
    let found = Command::new("find").arg(dir).args(["-type", "f", "-empty", "-name", &pattern]).output()?;
    Ok(Output::from(found).ok()?.lines().count())
}

/// The power fails just after pods have started, and again while they come and go. They run again, can be deleted,
/// and release their addresses.
pub(super) fn power_cuts() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "power")?);
    let (images, dir) = (tempfile::tempdir()?, cluster.dir().with_file_name("far"));
    let mut disk = DiskImage::at(images.path().join("0.ext4"), images.path().join("0"), 256 << 20)?;
    let mut mounts = Mounts::new(&disk, &dir)?;
    let mut far = FarWorker::new(&cluster)?;
    far.start(&[], &[])?;
    wait_for_value(&kubectl, &["nodes"], &format!(".items[*]{READY}"), "True")?;
    let sleeper = |name: &str| pod(name, &image, &["sleep", "3600"], &json!({"nodeName": "far"}));
    let (mut results, mut programs) = (0, 0);
    for round in 1..=rounds(1, 5) {
        let names = ["stays", "goes", "comes"].map(|name| format!("{name}-{round}"));
        for name in &names[..2] {
            kubectl.apply(&sleeper(name))?;
        }
        names[..2].iter().try_for_each(|name| wait_for_value(&kubectl, &["pod", name], READY, "True"))?;
        kubectl.apply(&sleeper(&names[2]))?;
        kubectl.ok(&["delete", "pod", &names[1], "--grace-period=1", "--wait=false"])?;

        far.process = None;
        // Any sync commits the journal, and with it the names of files whose contents are still in memory.
        File::create(disk.path().join(format!("synced-{round}")))?.sync_all()?;
        let crashed = disk.simulate_power_loss(&round.to_string())?.mount()?;
        // This comes after the copy, because unmounting a container's overlay syncs the disk.
        simulate_power_loss(&dir, &cluster.run_dir("far")?)?;
        drop(mounts);
        disk = crashed;
        mounts = Mounts::new(&disk, &dir)?;
        results += count_empty(&disk.path().join("cni"), "eth0")?;
        programs += count_empty(&disk.path().join("worker/containerd"), "busybox")?;

        far.start(&[], &[])?;
        kubectl.ok(&["delete", "pod", &names[1], "--ignore-not-found", "--timeout=120s"])?;
        for name in get(&kubectl, &["pods"], ".items[*].metadata.name")?.split(' ') {
            let runs =
                eventually("the pod runs again", TIMEOUT, || kubectl.ok(&["exec", name, "--", "true"]));
            ensure!(runs.is_ok(), "{runs:?}\n{}", kubectl.ok(&["describe", "pod", name])?);
        }
    }
    note(format!("the cuts emptied {results} CNI results and {programs} programs"));
    kubectl.ok(&["delete", "pods", "--all", "--grace-period=1", "--timeout=120s"])?;
    let released = eventually("all addresses are released", TIMEOUT, || {
        let files = names_in(&dir.join("cni/networks/xebec").display().to_string());
        ensure!(!files.iter().any(|name| name.starts_with("10.")), "{files:?}");
        Ok(())
    });
    drop(far);
    drop(mounts);
    released
}

/// Of two pods with a large file and one with many files, only that one is evicted, whether its files are in a volume
/// or in its root file system.
pub(super) fn inode_pressure() -> Result<()> {
    let cluster = Cluster::up(&["--masters", "1", "--workers", "0"])?;
    let (image, kubectl) = (cluster.registry()?, create_namespace(&cluster.kubectl()?, "inodes")?);
    let (images, dir) = (tempfile::tempdir()?, cluster.dir().with_file_name("far"));
    let disk = DiskImage::at(images.path().join("0.ext4"), images.path().join("0"), 256 << 20)?;
    let _mounts = Mounts::new(&disk, &dir)?;
    let free: u64 = run("stat", &["-fc%d".as_ref(), disk.path()])?.trim().parse()?;
    let threshold = format!("--eviction-soft=nodefs.inodesFree<{}", free - 5000);
    let mut far = FarWorker::new(&cluster)?;
    far.start(&[&threshold, "--eviction-soft-grace-period=nodefs.inodesFree=1ms"], &[])?;
    let mounts = json!([{"name": "v", "mountPath": "/v"}]);
    let spec = json!({
        "nodeName": "far", "volumes": [{"name": "v", "emptyDir": {}}],
        "containers": [{"name": "c", "image": image, "command": ["sleep", "3600"], "volumeMounts": mounts}],
    });
    for name in ["a-large", "b-large", "in-volume", "in-root"] {
        kubectl.apply(&pod(name, &image, &[], &spec))?;
    }
    wait_for_value(&kubectl, &["pods"], ".items[*].status.phase", "Running Running Running Running")?;
    for name in ["a-large", "b-large"] {
        shell(&kubectl, name, "dd if=/dev/zero of=/v/data bs=1M count=20")?;
    }
    for (name, dir) in [("in-volume", "/v"), ("in-root", "/tmp")] {
        shell(&kubectl, name, &format!("cd {dir} && seq 6000 | xargs touch"))?;
        wait_for_value(&kubectl, &["pod", name], ".status.reason", "Evicted")?;
    }
    // The next decision comes within ten seconds.
    std::thread::sleep(std::time::Duration::from_secs(12));
    let phases = get(&kubectl, &["pods"], ".items[*].status.phase")?;
    ensure!(phases == "Running Running Failed Failed", "{phases}");
    Ok(())
}

fn shell(kubectl: &Kubectl, pod: &str, script: &str) -> Result<()> {
    kubectl.ok(&["exec", pod, "--", "sh", "-c", script]).map(drop)
}
