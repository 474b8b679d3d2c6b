//! `xebec up`: a whole cluster on this machine, under one supervisor.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::TcpListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use network::namespace::DEFAULT_DIR;
use nix::fcntl::{Flock, FlockArg};
use nix::unistd::Uid;
use registry::DNS_ADDRESS_NUMBER;
use store_api::MemberId;
use time::OffsetDateTime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::api::Admin;
use crate::authorities::{ADMIN_LOOK, Authorities, MasterNames, renew_admin};
use crate::master::{MasterConfig, NodeMonitorArgs};
use crate::pki;
use crate::plan::{API_PORT, CLUSTERS_MAX, Cluster, Folder, Master, PEER_PORT, RangeArgs, Worker};
use crate::supervise::{Notice, Process, Supervisor};
use crate::{dns_probe, files, machine, part, token, worker};

/// The default folder of a cluster, in the present folder.
pub(crate) const DEFAULT_DIR: &str = ".xebec";
/// The fewest masters of which one can be lost.
const DEFAULT_MASTERS: u8 = 3;
const MASTER_GRACE: Duration = Duration::from_secs(10);
const WORKER_GRACE: Duration = Duration::from_secs(20);
/// A new cluster on a busy machine takes far less; past this something is wrong.
const READY_WAIT: Duration = Duration::from_secs(120);
const READY_POLL: Duration = Duration::from_millis(50);

/// Starts a cluster on this machine and waits until it is ready.
#[derive(Args, Clone, Debug)]
pub(crate) struct Up {
    /// How many masters; fixed when the folder is made [default: 3].
    #[arg(long)]
    masters: Option<u8>,
    /// How many workers, which take root [default: 1 as root, 0 otherwise].
    #[arg(long)]
    workers: Option<u8>,
    /// The cluster's folder: made if it is not there, continued if it is.
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    /// Return when the cluster is ready, leaving one supervisor process.
    #[arg(long)]
    detach: bool,
    /// Tell in logs/audit-NAME.log of each master who changed what.
    #[arg(long)]
    audit_log: bool,
    /// Have every master serve etcd's API as well, on port 2379, to who has a certificate of the cluster's
    /// etcd-ca, such as pki/etcd-client.crt in the folder.
    #[arg(long)]
    etcd: bool,
    /// Give each master of a new cluster a network namespace of its own, for drills.
    #[arg(long, hide = true)]
    isolate_masters: bool,
    /// What this machine's kubectl is called, to be told what to do next.
    #[arg(long, hide = true, default_value = "kubectl")]
    kubectl: PathBuf,
    #[command(flatten)]
    nodes: NodeMonitorArgs,
    #[command(flatten)]
    ranges: RangeArgs,
}

/// Runs `xebec up`.
pub(crate) fn run(up: &Up) -> Result<()> {
    if up.detach {
        return detach(up);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(supervise(up))
}

/// Starts the same command as a session of its own and repeats what it says until it is ready.
fn detach(up: &Up) -> Result<()> {
    let folder = Folder::new(&up.dir)?;
    fs::create_dir_all(folder.logs())
        .with_context(|| format!("{} cannot be made", folder.logs().display()))?;
    let log_path = folder.logs().join("supervisor.log");
    let log = File::options().create(true).append(true).open(&log_path)?;
    let mut told = File::open(&log_path)?;
    told.seek(SeekFrom::End(0))?;
    let arguments = std::env::args_os().skip(1).filter(|argument| argument != "--detach");
    let mut child = std::process::Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .spawn()?;
    let mut out = std::io::stdout();
    loop {
        let ended = child.try_wait()?;
        let mut text = String::new();
        told.read_to_string(&mut text)?;
        out.write_all(text.as_bytes())?;
        out.flush()?;
        if let Some(status) = ended {
            bail!("the cluster did not start ({status}); the log is {}", log_path.display());
        }
        // One that a supervisor left which was killed says nothing.
        if fs::read_to_string(folder.ready()).is_ok_and(|pid| pid.trim() == child.id().to_string()) {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Says what happens, with the time since the start.
struct Progress {
    started: Instant,
}

impl Progress {
    fn say(&self, text: impl std::fmt::Display) {
        let line = format!("[{:6.2}s] {text}\n", self.started.elapsed().as_secs_f64());
        // Nobody may be listening any more: the cluster goes on all the same.
        let _ = std::io::stdout().write_all(line.as_bytes());
        let _ = std::io::stdout().flush();
    }
}

async fn supervise(up: &Up) -> Result<()> {
    let progress = Progress { started: Instant::now() };
    let folder = Folder::new(&up.dir)?;
    let _lock = lock(&folder)?;
    let _ = fs::remove_file(folder.ready());
    machine::clean(&folder).await.context("what an earlier run left could not be cleaned up")?;
    let cluster = plan(up, &folder, &progress)?;
    check_ports(&cluster)?;
    let now = OffsetDateTime::now_utc();
    prepare(&folder, &cluster, now)?;
    if cluster.bridged {
        machine::note_absent(&folder)?;
        machine::set_up(&cluster).await.context("the cluster's network could not be set up")?;
        progress.say(format!("network: bridge {} with {} workers", cluster.bridge(), cluster.workers.len()));
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (mut supervisor, mut notices) = Supervisor::new();
    let outcome = tokio::select! {
        outcome = start(up, &folder, &cluster, &mut supervisor, &progress) => outcome.map(|()| true),
        notice = first_death(&mut notices, &progress) => Err(notice),
        _ = terminate.recv() => Ok(false),
        _ = interrupt.recv() => Ok(false),
    };
    let outcome = match outcome {
        Ok(true) => {
            fs::write(folder.ready(), format!("{}\n", std::process::id()))?;
            tell_next_steps(&folder, &up.kubectl, &progress);
            let mut look = tokio::time::interval(ADMIN_LOOK);
            loop {
                tokio::select! {
                    Some(notice) = notices.recv() => tell_notice(&notice, &progress),
                    _ = look.tick() => keep_admin(&folder, &cluster, &progress),
                    _ = terminate.recv() => break,
                    _ = interrupt.recv() => break,
                }
            }
            Ok(())
        }
        Ok(false) => Ok(()),
        Err(error) => Err(error),
    };
    let _ = fs::remove_file(folder.ready());
    progress.say("stopping");
    supervisor.stop().await;
    machine::clean(&folder).await?;
    progress.say("stopped");
    outcome
}

/// While the cluster comes up, a process that dies is a failure to tell, not to hide behind
/// restarts.
async fn first_death(notices: &mut mpsc::Receiver<Notice>, progress: &Progress) -> anyhow::Error {
    match notices.recv().await {
        Some(Notice::Died { name, how, log, .. }) => {
            let tail = log_tail(&log);
            anyhow::anyhow!(
                "{name} ended with {how} while the cluster was starting; {} ends:\n{tail}",
                log.display()
            )
        }
        Some(notice @ Notice::NotStarted { .. }) => {
            tell_notice(&notice, progress);
            anyhow::anyhow!("a process of the cluster could not be started")
        }
        None => std::future::pending().await,
    }
}

fn log_tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(8)..].join("\n")
}

fn tell_notice(notice: &Notice, progress: &Progress) {
    match notice {
        Notice::Died { name, how, again_in, .. } => {
            progress.say(format!(
                "{name} ended with {how}: starting it again in {:.1} s",
                again_in.as_secs_f64()
            ));
        }
        Notice::NotStarted { name, error } => progress.say(format!("{name} could not be started: {error}")),
    }
}

fn lock(folder: &Folder) -> Result<Flock<File>> {
    fs::create_dir_all(folder.logs())
        .with_context(|| format!("{} cannot be made", folder.path().display()))?;
    let path = folder.supervisor();
    let file = File::options().create(true).read(true).write(true).truncate(false).open(&path)?;
    let lock = Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|_| {
        anyhow::anyhow!(
            "a cluster runs in {} already: stop it with `xebec down --dir {0}`, or choose another --dir",
            folder.path().display()
        )
    })?;
    fs::write(&path, format!("{}\n", std::process::id()))?;
    Ok(lock)
}

/// The plan of the folder; made if the folder is new.
fn plan(up: &Up, folder: &Folder, progress: &Progress) -> Result<Cluster> {
    let root = Uid::effective().is_root();
    if !root && up.workers.is_none() {
        progress.say("not root: masters only, since a worker needs root");
    }
    if !folder.cluster().exists() {
        let workers = up.workers.unwrap_or(u8::from(root));
        let number = free_number(folder)?;
        let id = pki::hex(&rand::random::<[u8; 8]>());
        let ranges = up.ranges.of_cluster(number)?;
        let masters = up.masters.unwrap_or(DEFAULT_MASTERS);
        let mut cluster = Cluster::new(id, number, masters, workers, ranges, root)?;
        if up.isolate_masters {
            cluster.isolate_masters()?;
        }
        cluster.masters.iter().try_for_each(|master| part::allow_to_begin(&folder.master(&master.name)))?;
        files::write_json(&folder.cluster(), &cluster)?;
        progress.say(format!("new cluster {} in {}", cluster.id, folder.path().display()));
        return Ok(cluster);
    }
    let mut cluster: Cluster = files::read_json(&folder.cluster())?;
    ensure!(
        up.masters.is_none_or(|masters| usize::from(masters) == cluster.masters.len()),
        "{} holds a cluster of {} masters, which keeps their number: leave out --masters, or choose another --dir",
        folder.path().display(),
        cluster.masters.len()
    );
    ensure!(
        up.ranges.allow(&cluster.ranges),
        "{} holds a cluster with other ranges ({}, {}, {}): give the same flags, or choose another --dir",
        folder.path().display(),
        cluster.ranges.service_cidr,
        cluster.ranges.pod_cidr,
        cluster.ranges.cluster_domain
    );
    ensure!(
        root || !cluster.bridged,
        "the cluster in {} was made by root: start it as root",
        folder.path().display()
    );
    if let Some(workers) = up.workers {
        cluster.set_workers(workers)?;
        files::write_json(&folder.cluster(), &cluster)?;
    }
    progress.say(format!("continuing cluster {} in {}", cluster.id, folder.path().display()));
    Ok(cluster)
}

/// The first number whose bridge and addresses nobody uses.
fn free_number(folder: &Folder) -> Result<u8> {
    (0..CLUSTERS_MAX)
        .find(|number| {
            !Path::new(&format!("/sys/class/net/xebec{number}")).exists()
                && !has_namespace(&format!("xebec{number}-"))
                && TcpListener::bind((format!("127.0.{number}.1"), API_PORT)).is_ok()
                && TcpListener::bind((format!("127.0.{number}.1"), PEER_PORT)).is_ok()
        })
        .with_context(|| {
            format!(
                "no free place for the cluster in {}: port {API_PORT} or {PEER_PORT} is in use on 127.0.0.1 to 127.0.{}.1",
                folder.path().display(),
                CLUSTERS_MAX - 1
            )
        })
}

fn has_namespace(prefix: &str) -> bool {
    let names = fs::read_dir(DEFAULT_DIR).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.into_iter().any(|name| name.to_string_lossy().starts_with(prefix))
}

fn check_ports(cluster: &Cluster) -> Result<()> {
    for master in &cluster.masters {
        for port in [API_PORT, PEER_PORT] {
            let address = (master.loopback, port);
            TcpListener::bind(address).with_context(|| {
                format!(
                    "{} cannot listen on {}:{port}: end the program that uses it (`ss -ltnp` names it)",
                    master.name, master.loopback
                )
            })?;
        }
    }
    Ok(())
}

/// Renews the administrator's certificate and kubeconfig if it is time.
fn keep_admin(folder: &Folder, cluster: &Cluster, progress: &Progress) {
    let (pki, kubeconfig) = (folder.pki(), folder.admin_kubeconfig());
    if let Err(error) = renew_admin(&pki, &kubeconfig, &urls(cluster), OffsetDateTime::now_utc()) {
        progress.say(format!("the administrator's certificate is not renewed yet: {error:#}"));
    }
}

/// Names and URLs of the masters.
fn urls(cluster: &Cluster) -> Vec<(String, String)> {
    cluster.masters.iter().map(|master| (master.name.clone(), master.url())).collect()
}

/// Writes certificates, the admin's kubeconfig and every master's configuration.
fn prepare(folder: &Folder, cluster: &Cluster, now: OffsetDateTime) -> Result<()> {
    let authorities = Authorities::load_or_create(&folder.pki(), now)?;
    authorities.admit_admin(&folder.pki(), &folder.admin_kubeconfig(), &urls(cluster), now)?;
    for master in &cluster.masters {
        let dir = folder.master(&master.name);
        let names = MasterNames {
            member: MemberId(master.id),
            name: &master.name,
            addresses: master.api_addresses().iter().map(std::net::SocketAddr::ip).collect(),
            peer_address: master.peer_ip().into(),
        };
        authorities.admit_master(&dir, &names, &cluster.ranges, now)?;
        files::write_json(&dir.join("config.json"), &master_config(folder, cluster, master))?;
    }
    if !folder.join_token().exists() {
        files::write_secret(&folder.join_token(), token::new(&authorities.ca.cert)?.as_bytes())?;
    }
    Ok(())
}

fn master_config(folder: &Folder, cluster: &Cluster, master: &Master) -> MasterConfig {
    MasterConfig {
        cluster_id: cluster.id.clone(),
        member: master.member(),
        members: cluster.members(),
        api_addresses: master.api_addresses(),
        dir: folder.master(&master.name),
        pki: folder.pki(),
        ranges: cluster.ranges.clone(),
    }
}

fn master_process(up: &Up, folder: &Folder, master: &Master) -> Process {
    let dir = folder.master(&master.name);
    let config = dir.join("config.json").display().to_string();
    let mut args = vec!["master".to_owned(), "--config".to_owned(), config];
    if let Some(netns) = &master.netns {
        args.extend(["--netns".to_owned(), netns.clone()]);
    }
    if up.etcd {
        args.push("--etcd".to_owned());
    }
    let grace = format!("{}ms", up.nodes.node_monitor_grace_period.as_millis());
    args.extend(["--node-monitor-grace-period".to_owned(), grace]);
    if up.audit_log {
        let path = folder.logs().join(format!("audit-{}.log", master.name));
        args.extend(["--audit-log-path".to_owned(), path.display().to_string()]);
    }
    Process {
        name: master.name.clone(),
        args,
        log: folder.logs().join(format!("{}.log", master.name)),
        pid_file: dir.join("pid"),
        grace: MASTER_GRACE,
    }
}

fn worker_process(folder: &Folder, cluster: &Cluster, worker: &Worker) -> Process {
    let dir = folder.worker(&worker.name);
    Process {
        name: worker.name.clone(),
        args: worker::process_args(folder, cluster, worker),
        log: folder.logs().join(format!("{}.log", worker.name)),
        pid_file: dir.join("pid"),
        grace: WORKER_GRACE,
    }
}

async fn start(
    up: &Up,
    folder: &Folder,
    cluster: &Cluster,
    supervisor: &mut Supervisor,
    progress: &Progress,
) -> Result<()> {
    for master in &cluster.masters {
        supervisor.keep(master_process(up, folder, master));
    }
    let admin = Admin::of(folder, cluster)?;
    let deadline = Instant::now() + READY_WAIT;
    for master in &cluster.masters {
        admin.wait_ready(&master.url(), deadline).await?;
        progress.say(format!("{} is ready at {}", master.name, master.url()));
    }
    // Also without workers of its own: those of other hosts join with it.
    let join_token = files::read_to_string(&folder.join_token())?;
    admin.store_join_token(join_token.trim(), None).await.context("the join token could not be stored")?;
    if cluster.workers.is_empty() {
        return Ok(());
    }
    for worker in &cluster.workers {
        fs::create_dir_all(folder.worker(&worker.name))?;
        supervisor.keep(worker_process(folder, cluster, worker));
    }
    let mut waiting: Vec<&Worker> = cluster.workers.iter().collect();
    while let Some(&worker) = waiting.first() {
        ensure!(
            Instant::now() < deadline,
            "{} is not Ready after {} s; its log is {}",
            worker.name,
            READY_WAIT.as_secs(),
            folder.logs().join(format!("{}.log", worker.name)).display()
        );
        if admin.node_is_ready(&worker.name).await? {
            progress.say(format!("node {} is Ready at {}", worker.name, worker.address));
            waiting.remove(0);
        } else {
            tokio::time::sleep(READY_POLL).await;
        }
    }
    wait_for_dns(cluster, deadline).await?;
    progress.say("cluster DNS answers");
    Ok(())
}

/// Every node's own DNS must know the one Service that every cluster has.
async fn wait_for_dns(cluster: &Cluster, deadline: Instant) -> Result<()> {
    let server = cluster.ranges.service_address(DNS_ADDRESS_NUMBER)?;
    let name = format!("kubernetes.default.svc.{}", cluster.ranges.cluster_domain);
    for worker in &cluster.workers {
        let namespace = machine::namespace(cluster, worker)?;
        while let Err(error) = dns_probe::ask(&namespace, server, &name).await {
            if Instant::now() >= deadline {
                return Err(
                    error.context(format!("cluster DNS at {server} does not answer on {}", worker.name))
                );
            }
            tokio::time::sleep(READY_POLL).await;
        }
    }
    Ok(())
}

fn tell_next_steps(folder: &Folder, kubectl: &Path, progress: &Progress) {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("xebec"));
    let (kubectl, xebec) = (as_typed_here(kubectl), as_typed_here(&program));
    let (dir, kubeconfig) = (as_typed_here(folder.path()), as_typed_here(&folder.admin_kubeconfig()));
    progress.say(format!(
        "ready. Next:\n  {kubectl} --kubeconfig {kubeconfig} get nodes\n  {xebec} status --dir {dir}\n  \
         {xebec} down --dir {dir}"
    ));
}

/// A path as one would type it in the present folder; also that of a program.
fn as_typed_here(path: &Path) -> String {
    let here = std::env::current_dir().ok();
    let below = here.and_then(|here| path.strip_prefix(here).ok().map(|below| Path::new(".").join(below)));
    below.as_deref().unwrap_or(path).display().to_string()
}
