//! The store members that `xebec jepsen` starts. Xebec and etcd take the same flags.
//!
//! A member may exit only when it is stopped, or with an [`Excuse`]. Any other exit, also that of a restart, ends the run
//! with a violation.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use checker::{Finding, Verdict};
use etcd_client::Client as Etcd;
use futures::future::{join_all, try_join_all};
use network::{Links, Namespace};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::client::{Shared, attempt, connect};
use super::watchers::leads;
use crate::nemesis::power::Durable;
use crate::nemesis::process::{self, Clocks, DiskFault};
use crate::nemesis::{Excuse, Link, RESTART_WAIT, Target};
use crate::peer_links::{PeerLinks, forward_clients};
use crate::recorder::wait_until;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
/// How often a member with damaged data may refuse to start before it is replaced.
const DAMAGED_STARTS_MAX: u32 = 3;
/// How long members keep writing before a power cut, while none of their syncs returns.
const UNSYNCED_TIME: Duration = Duration::from_millis(300);
/// The workloads' writes rarely span two sectors, so further clients write values of this size around a power cut.
const TORN_VALUE_BYTES: usize = 2 << 10;
/// The number of such clients per member, and their head start, with which most syncs include one of their writes.
const TORN_WRITERS: usize = 4;
const TORN_HEAD_START: Duration = Duration::from_millis(100);

/// How members are run.
pub(super) struct Setup {
    binary: PathBuf,
    is_etcd: bool,
    count: usize,
    /// Flags in addition to names, addresses and directories.
    pub(super) flags: &'static [&'static str],
    pub(super) skews_clocks: bool,
    /// The time that is added to every sync.
    pub(super) fsync_delay: Duration,
}

impl Setup {
    /// Describes `count` members with default settings.
    pub(super) fn new(binary: &Path, is_etcd: bool, count: usize) -> Setup {
        let binary = binary.to_owned();
        Setup { binary, is_etcd, count, flags: &[], skews_clocks: false, fsync_delay: Duration::ZERO }
    }
}

#[derive(Default)]
struct Process {
    child: Option<Child>,
    /// The signal with which the child was stopped.
    signal: Option<Signal>,
    excuse: Option<Excuse>,
    /// Whether the member was added to a running cluster.
    has_rejoined: bool,
    is_wiped: bool,
    /// The number of starts since the cluster was last healthy.
    starts: u32,
}

impl Process {
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(|child| matches!(child.try_wait(), Ok(None)))
    }

    /// Returns the status with which the child has exited, unless that was expected.
    fn unexpected_exit(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        // etcd raises SIGTERM again once it has shut down.
        let is_by_signal = self.signal.is_some_and(|signal| status.signal() == Some(signal as i32));
        let is_graceful = self.signal == Some(Signal::SIGTERM) && status.success();
        (!is_by_signal && !is_graceful && self.excuse.is_none()).then_some(status)
    }
}

/// A cluster of store members. Torn down on drop.
pub(super) struct Members {
    setup: Setup,
    namespaces: Vec<Namespace>,
    processes: Mutex<Vec<Process>>,
    /// The number of processes that were started.
    starts: AtomicUsize,
    /// The first unexpected exit.
    violation: OnceLock<Verdict>,
    links: PeerLinks,
    clocks: Option<Clocks>,
    pub(super) clients: Vec<Etcd>,
    /// The run whose revisions the compaction nemesis compacts.
    pub(super) run: OnceLock<Arc<Shared>>,
    proxies: JoinSet<()>,
    dir: tempfile::TempDir,
}

fn address(member: usize, port: u16) -> SocketAddr {
    (Ipv4Addr::new(127, 0, 0, member as u8 + 1), port).into()
}

fn url(member: usize, port: u16) -> String {
    format!("http://{}", address(member, port))
}

fn name(member: usize) -> String {
    format!("m{}", member + 1)
}

impl Members {
    /// Starts the members, and waits until all of them serve.
    pub(super) async fn up(setup: Setup) -> Result<Members> {
        let members = Box::pin(Members::create(setup)).await?;
        let is_ready = members.recover(RESTART_WAIT).await.context("the members did not start")?;
        ensure!(is_ready, "the members did not start; the log of m1 ends with:\n{}", members.log_tail(0));
        Ok(members)
    }

    /// Creates the network, but starts no member.
    pub(super) async fn create(setup: Setup) -> Result<Members> {
        let dir = tempfile::Builder::new().prefix("xebec-jepsen-").tempdir()?;
        let (count, skews_clocks) = (setup.count, setup.skews_clocks);
        let mut members = Members {
            setup,
            starts: AtomicUsize::new(0),
            violation: OnceLock::new(),
            namespaces: Vec::new(),
            processes: Mutex::new((0..count).map(|_| Process::default()).collect()),
            links: PeerLinks::default(),
            clocks: skews_clocks.then(|| Clocks::build(dir.path())).transpose()?,
            clients: Vec::new(),
            run: OnceLock::new(),
            proxies: JoinSet::new(),
            dir,
        };
        for member in 0..count {
            members.namespaces.push(Namespace::create(&members.dir.path().join("netns"), &name(member))?);
            Links::open(members.namespaces.last())?.up("lo").await?;
        }
        for (to, namespace) in members.namespaces.iter().enumerate() {
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            members.clients.push(connect(&format!("http://{}", listener.local_addr()?)).await?);
            members.proxies.spawn(forward_clients(listener, namespace.clone(), address(to, CLIENT_PORT)));
            // A namespace has only a loopback interface, on which the proxy stands in for the other members.
            let peer = address(to, PEER_PORT);
            for from in (0..count).filter(|from| *from != to) {
                let listener = members.namespaces[from].listen(peer).await?;
                members.proxies.spawn(members.links.carry((from, to), listener, namespace.clone(), peer)?);
            }
        }
        Ok(members)
    }

    /// Fails if a member has exited unexpectedly.
    pub(super) fn check_exits(&self) -> Result<()> {
        for (member, process) in self.processes.lock().iter_mut().enumerate() {
            let Some(status) = process.unexpected_exit() else { continue };
            let event = match process.signal {
                Some(Signal::SIGTERM) => "did not stop cleanly",
                None if process.starts > 0 => "failed to start",
                _ => "exited by itself",
            };
            let (what, log) = (format!("{} {event} ({status})", name(member)), self.log_tail(member));
            self.violation.get_or_init(|| Verdict::violation(&what, &log));
            bail!("{what}; its log ends with:\n{log}");
        }
        Ok(())
    }

    /// Returns the verdict on all exits so far.
    pub(super) fn finding(&self) -> Finding {
        // The verdict has the error.
        let _ = self.check_exits();
        let evidence = format!("{} starts", self.starts.load(Ordering::Relaxed));
        let verdict = self.violation.get().cloned().unwrap_or(Verdict::Pass);
        Finding::new("members start, and exit only when stopped", evidence, verdict)
    }

    fn data_dir(&self, member: usize) -> PathBuf {
        self.dir.path().join(name(member))
    }

    fn log_tail(&self, member: usize) -> String {
        let log = fs::read_to_string(self.data_dir(member).with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }

    fn spawn(&self, member: usize) -> Result<()> {
        let process = &mut self.processes.lock()[member];
        let all: Vec<String> = (0..self.namespaces.len())
            .map(|each| format!("{}={}", name(each), url(each, PEER_PORT)))
            .collect();
        let (client, peer) = (url(member, CLIENT_PORT), url(member, PEER_PORT));
        let log =
            File::options().create(true).append(true).open(self.data_dir(member).with_extension("log"))?;
        let Setup { binary, is_etcd, flags, fsync_delay, .. } = &self.setup;
        let mut command = if fsync_delay.is_zero() {
            Command::new(binary)
        } else {
            process::on_slow_disk(binary, *fsync_delay)
        };
        command
            .args((!is_etcd).then_some("store"))
            .args(*flags)
            .args(["--name", &name(member), "--initial-cluster", &all.join(",")])
            .args(["--initial-cluster-state", if process.has_rejoined { "existing" } else { "new" }])
            .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer, "--data-dir"])
            .arg(self.data_dir(member))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .process_group(0);
        if let Some(clocks) = &self.clocks {
            clocks.preload(&mut command);
        }
        let child = self.namespaces[member].run(|| command.spawn())?;
        process.child =
            Some(child.with_context(|| format!("failed to start {}", command.get_program().display()))?);
        process.signal = None;
        process.excuse.take_if(|excuse| *excuse == Excuse::DiskErrors);
        process.starts += 1;
        self.starts.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    async fn all_serve(&self) -> bool {
        let serves = self.clients.iter().map(async |etcd| {
            let mut etcd = etcd.clone();
            attempt(etcd.put("health", "", None)).await?;
            attempt(etcd.get("health", None)).await?;
            attempt(etcd.status()).await.filter(|status| !status.is_learner())
        });
        join_all(serves).await.iter().all(Option::is_some)
    }

    /// Returns once the other members have applied all changes so far. etcd exits if it joins through one that has not.
    async fn await_others(&self, member: usize) -> Option<()> {
        for (_, etcd) in self.clients.iter().enumerate().filter(|(other, _)| *other != member) {
            attempt(etcd.clone().get("health", None)).await?;
        }
        Some(())
    }

    /// Tries to remove a wiped member and add it again. Returns `None` if it has to be repeated.
    async fn replace(&self, member: usize) -> Option<()> {
        let (mut etcd, peer) =
            (self.clients[(member + 1) % self.clients.len()].clone(), url(member, PEER_PORT));
        let list = attempt(etcd.member_list()).await?;
        match list.members().iter().find(|listed| listed.peer_urls().contains(&peer)) {
            // An earlier attempt has added it.
            Some(listed) if listed.client_urls().is_empty() => return Some(()),
            Some(listed) => drop(attempt(etcd.member_remove(listed.id())).await?),
            None => {}
        }
        attempt(etcd.member_add([peer], None)).await.map(drop)
    }

    /// Takes one step toward running a member that is down.
    async fn revive(&self, member: usize) -> Result<()> {
        let (is_running, is_wiped, starts) = {
            let process = &mut self.processes.lock()[member];
            (process.is_running(), process.is_wiped, process.starts)
        };
        if is_running {
            return Ok(());
        }
        self.check_exits()?;
        if is_wiped {
            if self.replace(member).await.is_none() || self.await_others(member).await.is_none() {
                return Ok(());
            }
            self.processes.lock()[member] = Process { has_rejoined: true, ..Process::default() };
        } else if starts >= DAMAGED_STARTS_MAX {
            // A member that detects damage refuses to start, and an operator would replace it.
            if let Some(run) = self.run.get() {
                run.recorder.note(format!(
                    "{} does not start and is replaced: {}",
                    name(member),
                    self.log_tail(member).lines().last().unwrap_or("")
                ));
            }
            return self.wipe(member).await;
        }
        self.spawn(member)
    }
}

impl Target for Members {
    const STALLS_BOTH_WAYS: bool = false;
    /// The default of `--max-request-bytes`, less room for the key and the headers.
    const VALUE_BYTES_MAX: usize = (1536 << 10) - 256;

    fn names(&self) -> Vec<String> {
        (0..self.namespaces.len()).map(name).collect()
    }

    fn pid(&self, member: usize) -> Result<Pid> {
        let id = self.processes.lock()[member].child.as_ref().map(Child::id);
        Ok(Pid::from_raw(id.with_context(|| format!("{} is not running", name(member)))?.cast_signed()))
    }

    fn wal_dir(&self, member: usize) -> Result<PathBuf> {
        Ok(self.data_dir(member).join(if self.setup.is_etcd { "member/wal" } else { "log" }))
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.clocks.as_ref()
    }

    async fn stop(&self, member: usize, signal: Signal) -> Result<()> {
        self.check_exits()?;
        self.processes.lock()[member].signal = Some(signal);
        process::end(self.pid(member)?, signal).await
    }

    fn start(&self, member: usize) -> Result<()> {
        // The process has ended, but a tracer may not have released it yet.
        if let Some(child) = &mut self.processes.lock()[member].child {
            child.wait()?;
        }
        self.check_exits()?;
        self.spawn(member)
    }

    fn excuse(&self, member: usize, excuse: Excuse) {
        self.processes.lock()[member].excuse = Some(excuse);
    }

    async fn cut_power(&self, random: &mut StdRng) -> Result<String> {
        self.check_exits()?;
        let members = 0..self.setup.count;
        let pids: Vec<Pid> = members.clone().map(|member| self.pid(member)).collect::<Result<_>>()?;
        let mut writers = JoinSet::<()>::new();
        for mut kv in self.clients.iter().flat_map(|etcd| vec![etcd.kv_client(); TORN_WRITERS]) {
            writers.spawn(async move {
                loop {
                    attempt(kv.put("torn", vec![b'x'; TORN_VALUE_BYTES], None)).await;
                }
            });
        }
        tokio::time::sleep(TORN_HEAD_START).await;
        try_join_all(pids.iter().copied().map(process::pause)).await?;
        // The tracers attach while the files are copied, which keeps the pause short.
        let copy = |member| Durable::copy(&self.data_dir(member));
        let copies = async { members.clone().map(copy).collect::<Result<Vec<_>>>() };
        let (hung, disks) =
            tokio::try_join!(try_join_all(pids.iter().copied().map(DiskFault::hang)), copies)?;
        pids.iter().try_for_each(|pid| process::signal(*pid, Signal::SIGCONT))?;
        tokio::time::sleep(UNSYNCED_TIME).await;
        // The syncs are released only once no member can act on their return.
        pids.iter().try_for_each(|pid| process::signal(*pid, Signal::SIGKILL))?;
        self.processes.lock().iter_mut().for_each(|process| process.signal = Some(Signal::SIGKILL));
        drop(hung);
        try_join_all(pids.iter().copied().map(process::await_exit)).await?;
        let mut losses = Vec::new();
        for (member, disk) in members.zip(disks) {
            let (lost, unsynced) = disk.tear(random)?;
            losses.push(format!("{} {lost} of {unsynced}", name(member)));
        }
        Ok(format!("unsynced sectors lost: {}", losses.join(", ")))
    }

    async fn partition(&self, links: &[Link]) -> Result<()> {
        self.links.change(|conditions| conditions.blocked = links.to_vec());
        Ok(())
    }

    async fn transfer(&self, from: usize, to: usize) -> Result<()> {
        let status = attempt(self.clients[to].clone().status()).await;
        if let Some(id) = status.and_then(|status| Some(status.header()?.member_id())) {
            // A transfer may time out, which is no fault of the store.
            attempt(self.clients[from].clone().move_leader(id)).await;
        }
        Ok(())
    }

    fn links(&self) -> Result<&PeerLinks> {
        Ok(&self.links)
    }

    async fn write_large(&self, member: usize, value: Vec<u8>) -> bool {
        Box::pin(self.clients[member].kv_client().put("large", value, None)).await.is_ok()
    }

    async fn compact(&self) -> Result<()> {
        self.run.get().context("no workload is running")?.compact(&mut self.clients[0].clone()).await;
        Ok(())
    }

    async fn leader(&self) -> Result<usize> {
        let mut leader = None;
        wait_until(RESTART_WAIT, async || {
            let terms = join_all(self.clients.iter().map(async |etcd| leads(&mut etcd.clone()).await)).await;
            leader = terms.iter().enumerate().filter_map(|(member, term)| Some(((*term)?, member))).max();
            leader.is_some()
        })
        .await;
        Ok(leader.context("the cluster has no leader")?.1)
    }

    async fn wipe(&self, member: usize) -> Result<()> {
        self.check_exits()?;
        let process = &mut self.processes.lock()[member];
        process.kill();
        process.is_wiped = true;
        Ok(fs::remove_dir_all(self.data_dir(member))?)
    }

    async fn recover(&self, limit: Duration) -> Result<bool> {
        let deadline = tokio::time::Instant::now() + limit;
        while tokio::time::Instant::now() < deadline {
            for member in 0..self.namespaces.len() {
                self.revive(member).await?;
            }
            if self.all_serve().await {
                for process in self.processes.lock().iter_mut() {
                    process.starts = 0;
                    process.excuse = None;
                }
                return Ok(true);
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(false)
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        self.processes.lock().iter_mut().for_each(Process::kill);
        for namespace in &self.namespaces {
            // `Drop` cannot report an error.
            let _ = namespace.delete();
        }
    }
}
