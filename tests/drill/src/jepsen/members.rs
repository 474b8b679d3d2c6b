//! The store members of `xebec jepsen`, and how they recover from faults.
//!
//! A member may exit only when it is stopped, or with an [`Excuse`]. Any other exit, also that of a restart, ends the run
//! with a violation.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use checker::{Finding, Verdict};
use etcd_client::Client as Etcd;
use futures::future::{join_all, try_join_all};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use testbed::clock::Clocks;
use testbed::peer_links::PeerLinks;
use testbed::power;
use testbed::process;
use testbed::store::{ClusterState, Member, Network, Program, initial_cluster, name};
use tokio::task::JoinSet;

use super::client::{Shared, attempt, connect};
use super::watchers::leads;
use crate::local::LocalProcesses;
use crate::nemesis::{Excuse, Link, RESTART_WAIT, Target};
use crate::place::Processes;
use crate::recorder::wait_until;

/// How often a member with damaged data may refuse to start before it is replaced.
const DAMAGED_STARTS_MAX: u32 = 3;
/// How much of a log an error shows.
const LOG_LINES: usize = 5;
/// The workloads' writes rarely span two sectors, so further clients write values of this size around a power cut.
const TORN_VALUE_BYTES: usize = 2 << 10;
/// The number of such clients per member, and their head start, with which most syncs include one of their writes.
const TORN_WRITERS: usize = 4;
const TORN_HEAD_START: Duration = Duration::from_millis(100);

/// How members are run.
pub(super) struct Setup {
    pub(super) program: Program,
    count: usize,
    pub(super) skews_clocks: bool,
}

impl Setup {
    /// Describes `count` members with default settings.
    pub(super) fn new(binary: &Path, is_etcd: bool, count: usize) -> Setup {
        let mut program = Program::new(binary, is_etcd);
        program.is_detached = true;
        Setup { program, count, skews_clocks: false }
    }
}

/// A member, and what the run has done to it.
struct Process {
    member: Member,
    /// The signal with which the process was stopped.
    signal: Option<Signal>,
    excuse: Option<Excuse>,
    state: ClusterState,
    is_wiped: bool,
    /// The number of starts since the cluster was last healthy.
    starts: u32,
}

impl Process {
    fn new(member: Member) -> Process {
        Process { member, signal: None, excuse: None, state: ClusterState::New, is_wiped: false, starts: 0 }
    }

    /// Returns the status with which the process has exited, unless that was expected.
    fn unexpected_exit(&mut self) -> Option<ExitStatus> {
        let status = self.member.exit_status()?;
        // etcd raises SIGTERM again once it has shut down.
        let is_by_signal = self.signal.is_some_and(|signal| status.signal() == Some(signal as i32));
        let is_graceful = self.signal == Some(Signal::SIGTERM) && status.success();
        (!is_by_signal && !is_graceful && self.excuse.is_none()).then_some(status)
    }
}

/// A cluster of store members. Torn down on drop.
pub(super) struct Members {
    setup: Setup,
    initial_cluster: String,
    processes: Mutex<Vec<Process>>,
    /// The number of processes that were started.
    starts: AtomicUsize,
    /// The first unexpected exit.
    violation: OnceLock<Verdict>,
    clocks: Option<Clocks>,
    pub(super) clients: Vec<Etcd>,
    /// The run whose revisions the compaction nemesis compacts.
    pub(super) run: OnceLock<Arc<Shared>>,
    network: Network,
    _dir: tempfile::TempDir,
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
    pub(super) async fn create(mut setup: Setup) -> Result<Members> {
        let dir = tempfile::Builder::new().prefix("xebec-jepsen-").tempdir()?;
        let clocks = setup.skews_clocks.then(|| Clocks::build(dir.path())).transpose()?;
        if let Some(clocks) = &clocks {
            setup.program.env = clocks.env();
        }
        let (network, members) = Network::create(dir.path(), setup.count).await?;
        Ok(Members {
            setup,
            initial_cluster: initial_cluster(&members),
            processes: Mutex::new(members.into_iter().map(Process::new).collect()),
            starts: AtomicUsize::new(0),
            violation: OnceLock::new(),
            clocks,
            clients: try_join_all(network.client_urls.iter().map(|url| connect(url))).await?,
            run: OnceLock::new(),
            network,
            _dir: dir,
        })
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
            let (what, log) =
                (format!("{} {event} ({status})", name(member)), process.member.log_tail(LOG_LINES));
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
        self.processes.lock()[member].member.data.clone()
    }

    fn log_tail(&self, member: usize) -> String {
        self.processes.lock()[member].member.log_tail(LOG_LINES)
    }

    fn spawn(&self, member: usize) -> Result<()> {
        let process = &mut self.processes.lock()[member];
        process.member.start(&self.setup.program, &self.initial_cluster, process.state)?;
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
        let mut etcd = self.clients[(member + 1) % self.clients.len()].clone();
        let peer = self.processes.lock()[member].member.peer_url.clone();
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
            (process.member.is_running(), process.is_wiped, process.starts)
        };
        if is_running {
            return Ok(());
        }
        self.check_exits()?;
        if is_wiped {
            if self.replace(member).await.is_none() || self.await_others(member).await.is_none() {
                return Ok(());
            }
            let process = &mut self.processes.lock()[member];
            process.state = ClusterState::Existing;
            process.excuse = None;
            process.is_wiped = false;
            process.starts = 0;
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

impl LocalProcesses for Members {
    fn pid(&self, member: usize) -> Result<Pid> {
        self.processes.lock()[member].member.pid()
    }

    fn wal_dir(&self, member: usize) -> Result<PathBuf> {
        Ok(self.data_dir(member).join(if self.setup.program.is_etcd { "member/wal" } else { "log" }))
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.clocks.as_ref()
    }
}

impl Target for Members {
    const STALLS_BOTH_WAYS: bool = false;
    /// The default of `--max-request-bytes`, less room for the key and the headers.
    const VALUE_BYTES_MAX: usize = (1536 << 10) - 256;

    fn names(&self) -> Vec<String> {
        (0..self.setup.count).map(name).collect()
    }

    fn processes(&self) -> Result<&dyn Processes> {
        Ok(self)
    }

    async fn stop(&self, member: usize, signal: Signal) -> Result<()> {
        self.check_exits()?;
        self.processes.lock()[member].signal = Some(signal);
        process::end(self.pid(member)?, signal).await
    }

    fn start(&self, member: usize) -> Result<()> {
        // The process has ended, but a tracer may not have released it yet.
        self.processes.lock()[member].member.wait()?;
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
        let dirs: Vec<PathBuf> = members.clone().map(|member| self.data_dir(member)).collect();
        self.processes.lock().iter_mut().for_each(|process| process.signal = Some(Signal::SIGKILL));
        let disks = power::cut(&pids, &dirs).await?;
        let mut losses = Vec::new();
        for (member, disk) in members.zip(disks) {
            let (lost, unsynced) = disk.tear(random)?;
            losses.push(format!("{} {lost} of {unsynced}", name(member)));
        }
        Ok(format!("unsynced sectors lost: {}", losses.join(", ")))
    }

    async fn partition(&self, links: &[Link]) -> Result<()> {
        self.network.links.change(|conditions| conditions.blocked = links.to_vec());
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
        Ok(&self.network.links)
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
        process.member.kill();
        process.is_wiped = true;
        Ok(fs::remove_dir_all(&process.member.data)?)
    }

    async fn recover(&self, limit: Duration) -> Result<bool> {
        let deadline = tokio::time::Instant::now() + limit;
        while tokio::time::Instant::now() < deadline {
            for member in 0..self.setup.count {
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
