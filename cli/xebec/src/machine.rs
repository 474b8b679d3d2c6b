//! What a cluster of `xebec up` makes on the machine: a bridge, a network namespace per worker,
//! routes, a way out; and how every trace of it goes away again, whatever way the cluster ended.

use std::fs;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use network::namespace::DEFAULT_DIR;
use network::{Links, Namespace, Subnet, sysctl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, Uid};
use proxy::masquerade;

use crate::plan::{API_PORT, Cluster, Folder, Worker};
use crate::supervise::own_program;
use crate::{files, worker};

/// The port of a local image registry on the bridge's first address.
const REGISTRY_PORT: u16 = 5000;
const BRIDGE_PREFIX: u8 = 24;
/// Whether the machine passes on what is not for itself.
const FORWARDING: &str = "net.ipv4.ip_forward";
/// The kernel changes it with [`FORWARDING`].
const REDIRECTS: &str = "net.ipv4.conf.all.accept_redirects";
/// Is there while the machine passes packets on for our clusters alone, and holds what [`REDIRECTS`] was.
const FORWARDING_NOTE: &str = "/run/xebec/forwarding";
/// How long a left-over process may take to end after SIGTERM.
const END_WAIT: Duration = Duration::from_secs(20);
/// How long a process that was killed may still hold its port.
const PORT_WAIT: Duration = Duration::from_secs(1);

/// Where workers reach an image registry of this machine, over plain HTTP.
pub(crate) fn registry_address(cluster: &Cluster) -> String {
    let address = cluster.masters.first().and_then(|master| master.address).unwrap_or(Ipv4Addr::LOCALHOST);
    format!("{address}:{REGISTRY_PORT}")
}

/// Folders that the kernel's and containerd's tools make in passing, the outer ones first.
const PASSING_FOLDERS: [&str; 6] = [
    "/run/netns",
    "/run/containerd",
    "/run/containerd/s",
    "/var/lib/cni",
    "/var/lib/cni/results",
    "/run/xebec",
];

/// Notes which of the passing folders are not there yet: those go again with the cluster.
pub(crate) fn note_absent(folder: &Folder) -> Result<()> {
    let absent: Vec<&str> = PASSING_FOLDERS.into_iter().filter(|path| !Path::new(path).exists()).collect();
    files::write_json(&folder.absent(), &absent)
}

fn remove_passing(folder: &Folder) {
    let absent: Vec<PathBuf> = files::read_json(&folder.absent()).unwrap_or_default();
    for path in absent.iter().rev() {
        // One that somebody else uses meanwhile is not empty, and stays.
        let _ = fs::remove_dir(path);
    }
}

/// Makes the bridge with the masters' addresses, and a namespace on it for each worker, and for each
/// master that is to have one.
pub(crate) async fn set_up(cluster: &Cluster) -> Result<()> {
    let links = Links::open(None)?;
    let bridge = cluster.bridge();
    links.create_bridge(&bridge).await?;
    let mut gateway = None;
    let isolated = cluster.masters.iter().any(|master| master.netns.is_some());
    let here = cluster.masters.iter().filter(|master| master.netns.is_none());
    let here = here.filter_map(|master| master.address).chain(isolated.then(|| cluster.host_address()));
    for address in here {
        links.add_address(&bridge, Subnet::new(address, BRIDGE_PREFIX)?).await?;
        gateway = gateway.or(Some(address));
    }
    links.up(&bridge).await?;
    for (number, worker) in cluster.workers.iter().enumerate() {
        // A link's name has 15 characters at most: x63w99 is the longest here.
        let link = format!("x{}w{number}", cluster.number);
        let namespace =
            join_bridge(&links, &bridge, &cluster.netns(worker), &link, worker.address, gateway).await?;
        sysctl::set(Some(&namespace), "net.ipv4.ip_forward", "1")?;
    }
    for master in &cluster.masters {
        if let (Some(netns), Some(address)) = (&master.netns, master.address) {
            let link = format!("x{}m{}", cluster.number, master.id);
            join_bridge(&links, &bridge, netns, &link, address, gateway).await?;
        }
    }
    if let Some(first) = cluster.workers.first() {
        route_ranges(&links, cluster, first).await?;
        open_way_out(cluster)
            .context("the workers have no way to the world, such as registries of images")?;
    }
    Ok(())
}

/// Lets workers and their pods reach what this machine reaches. Outside, nobody knows the bridge's addresses.
fn open_way_out(cluster: &Cluster) -> Result<()> {
    let inside = Subnet::new(cluster.host_address(), BRIDGE_PREFIX)?;
    let near: [Subnet; 2] = [cluster.ranges.pod_cidr.parse()?, cluster.ranges.service_cidr.parse()?];
    masquerade::install(&cluster.bridge(), inside, &near)?;
    if sysctl::get(None, FORWARDING)? == "0" {
        files::write(Path::new(FORWARDING_NOTE), sysctl::get(None, REDIRECTS)?.as_bytes())?;
        sysctl::set(None, FORWARDING, "1")?;
    }
    Ok(())
}

/// The last cluster of the machine leaves forwarding as the first one found it, unless others have come to need it: who
/// has a bridge, has containers or machines behind it.
fn restore_forwarding() -> Result<()> {
    let links = fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let bridges = links.filter(|link| link.path().join("bridge").exists());
    let names: Vec<String> = bridges.map(|link| link.file_name().to_string_lossy().into_owned()).collect();
    let is_ours =
        |name: &String| name.strip_prefix("xebec").is_some_and(|number| number.parse::<u8>().is_ok());
    if names.iter().any(is_ours) {
        return Ok(());
    }
    let redirects = match fs::read_to_string(FORWARDING_NOTE) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        redirects => redirects?,
    };
    if names.is_empty() {
        sysctl::set(None, FORWARDING, "0")?;
        sysctl::set(None, REDIRECTS, &redirects)?;
    }
    fs::remove_file(FORWARDING_NOTE)?;
    if let Some(parent) = Path::new(FORWARDING_NOTE).parent() {
        // One that somebody else uses is not empty, and stays.
        let _ = fs::remove_dir(parent);
    }
    Ok(())
}

/// A namespace with one link on the bridge.
async fn join_bridge(
    links: &Links,
    bridge: &str,
    netns: &str,
    link: &str,
    address: Ipv4Addr,
    gateway: Option<Ipv4Addr>,
) -> Result<Namespace> {
    let namespace = Namespace::create(Path::new(DEFAULT_DIR), netns)?;
    let inside = format!("{link}p");
    links.create_veth(link, &inside).await?;
    links.attach(link, bridge).await?;
    links.up(link).await?;
    links.move_to(&inside, &namespace).await?;
    let within = Links::open(Some(&namespace))?;
    within.up("lo").await?;
    within.rename(&inside, "eth0").await?;
    within.add_address("eth0", Subnet::new(address, BRIDGE_PREFIX)?).await?;
    within.up("eth0").await?;
    within.replace_route(Subnet::new(Ipv4Addr::UNSPECIFIED, 0)?, gateway, None).await?;
    Ok(namespace)
}

/// The namespace of a worker.
pub(crate) fn namespace(cluster: &Cluster, worker: &Worker) -> Result<Namespace> {
    Ok(Namespace::open(&Path::new(DEFAULT_DIR).join(cluster.netns(worker)))?)
}

/// From the host, pods and Services are reached through the first worker: it knows the way to the
/// others. A range that another cluster's route covers already is left to that cluster.
async fn route_ranges(links: &Links, cluster: &Cluster, through: &Worker) -> Result<()> {
    let taken: Vec<Subnet> = links.routes().await?.into_iter().map(|route| route.destination).collect();
    for range in [&cluster.ranges.service_cidr, &cluster.ranges.pod_cidr] {
        let range: Subnet = range.parse()?;
        if taken.iter().any(|other| other.network() == range.network() && other.prefix() == range.prefix()) {
            tracing::warn!(%range, "another cluster has the route: this cluster's is not reached from the host");
            continue;
        }
        links.replace_route(range, Some(through.address), None).await?;
    }
    Ok(())
}

/// Ends what still runs of a cluster and removes what it made on the machine. Safe to call at any
/// time, also when nothing is left.
pub(crate) async fn clean(folder: &Folder) -> Result<()> {
    if !folder.cluster().exists() {
        return Ok(());
    }
    let cluster: Cluster = files::read_json(&folder.cluster())?;
    let masters = cluster.masters.iter().map(|master| folder.master(&master.name));
    let workers = cluster.workers.iter().map(|worker| folder.worker(&worker.name));
    for dir in masters.chain(workers) {
        end_left_over(folder, &dir.join("pid"))?;
    }
    if !cluster.bridged || !Uid::effective().is_root() || is_anothers_place(&cluster).await {
        return Ok(());
    }
    for worker in &cluster.workers {
        tear_down(folder, &cluster, worker).await?;
    }
    let links = Links::open(None)?;
    for (number, worker) in cluster.workers.iter().enumerate() {
        leave_bridge(&links, &cluster.netns(worker), &format!("x{}w{number}", cluster.number)).await?;
    }
    for master in &cluster.masters {
        if let Some(netns) = &master.netns {
            leave_bridge(&links, netns, &format!("x{}m{}", cluster.number, master.id)).await?;
        }
    }
    links.delete(&cluster.bridge()).await?;
    if !cluster.workers.is_empty() {
        masquerade::remove(&cluster.bridge())?;
    }
    let run = worker::run_folder(&cluster.id);
    match fs::remove_dir_all(&run) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("{} cannot be removed", run.display()));
        }
        _ => {}
    }
    restore_forwarding().context("the machine still forwards packets, as it did for the cluster")?;
    remove_passing(folder);
    Ok(())
}

/// Whether bridge and addresses are those of another cluster that runs: one that was begun while this one was
/// stopped may have its number, and one whose folder was copied has. This cluster's own masters have ended.
async fn is_anothers_place(cluster: &Cluster) -> bool {
    let is_taken = || {
        let mut here = cluster.masters.iter().filter(|master| master.netns.is_none());
        here.any(|master| {
            let bound = TcpListener::bind((master.loopback, API_PORT));
            bound.is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
        })
    };
    let deadline = Instant::now() + PORT_WAIT;
    while is_taken() {
        if Instant::now() >= deadline {
            return true;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    false
}

async fn leave_bridge(links: &Links, netns: &str, link: &str) -> Result<()> {
    links.delete(link).await?;
    if let Ok(namespace) = Namespace::open(&Path::new(DEFAULT_DIR).join(netns)) {
        namespace.delete()?;
    }
    Ok(())
}

/// Containers outlive their worker, so that a restart of the worker does not restart them. Taking
/// the node away is a worker's own command, run in its namespace.
async fn tear_down(folder: &Folder, cluster: &Cluster, worker: &Worker) -> Result<()> {
    let namespace = Path::new(DEFAULT_DIR).join(cluster.netns(worker));
    if !namespace.exists() || !folder.worker(&worker.name).exists() {
        return Ok(());
    }
    let log_path = folder.logs().join(format!("{}.log", worker.name));
    let log = fs::File::options().create(true).append(true).open(&log_path)?;
    let status = tokio::process::Command::new(own_program())
        .args(worker::process_args(folder, cluster, worker))
        .arg("--teardown")
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .status()
        .await?;
    if !status.success() {
        bail!("{} could not be taken down ({status}); its log is {}", worker.name, log_path.display());
    }
    Ok(())
}

fn end_left_over(folder: &Folder, pid_file: &Path) -> Result<()> {
    let Ok(text) = fs::read_to_string(pid_file) else { return Ok(()) };
    if let Ok(pid) = text.trim().parse::<i32>()
        && is_ours(pid, folder)
    {
        let pid = Pid::from_raw(pid);
        let _ = kill(pid, Signal::SIGTERM);
        let _ = kill(pid, Signal::SIGCONT);
        let deadline = Instant::now() + END_WAIT;
        while kill(pid, None).is_ok() && !is_zombie(pid) {
            if Instant::now() >= deadline {
                let _ = kill(pid, Signal::SIGKILL);
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    fs::remove_file(pid_file).with_context(|| format!("{} cannot be removed", pid_file.display()))
}

/// Whether the process with this pid is a master or a worker of the cluster of the folder: pids are
/// used again, so a pid file alone proves nothing. What the binary is called does not matter.
fn is_ours(pid: i32, folder: &Folder) -> bool {
    fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|command| is_of(&command, folder))
}

fn is_of(command: &[u8], folder: &Folder) -> bool {
    let words: Vec<&[u8]> = command.split(|byte| *byte == 0).collect();
    let role = words.get(1).is_some_and(|role| [&b"master"[..], b"worker"].contains(role));
    // With the slash behind it: a copy may lie beside the folder under a longer name.
    let path = folder.path().join("");
    role && words.iter().any(|word| word.starts_with(path.as_os_str().as_encoded_bytes()))
}

fn is_zombie(pid: Pid) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::RangeArgs;

    #[test]
    fn the_processes_of_a_copied_folder_are_not_ours() {
        let check = |command: &[u8], expected| {
            let folder = Folder::new(Path::new("/x/.xebec")).expect("an absolute path");
            assert_eq!(is_of(command, &folder), expected, "{}", String::from_utf8_lossy(command));
        };
        check(b"xebec\0master\0--config\0/x/.xebec/masters/master-1/config.json\0", true);
        check(b"xebec\0worker\0--dir\0/x/.xebec/workers/worker-1\0", true);
        check(b"xebec\0master\0--config\0/x/.xebec-copy/masters/master-1/config.json\0", false);
        check(b"xebec\0master\0--config\0/copies/x/.xebec/masters/master-1/config.json\0", false);
        check(b"less\0/x/.xebec/logs/master-1.log\0", false);
    }

    #[tokio::test]
    async fn a_place_is_anothers_while_somebody_serves_there() {
        let ranges = RangeArgs::default().of_cluster(61).expect("the default ranges");
        let cluster = Cluster::new("id".to_owned(), 61, 3, 0, ranges, true).expect("a plan");
        assert!(!is_anothers_place(&cluster).await);
        let other = TcpListener::bind((cluster.masters[1].loopback, API_PORT)).expect("a free port");
        assert!(is_anothers_place(&cluster).await);
        drop(other);
        assert!(!is_anothers_place(&cluster).await);
    }
}
