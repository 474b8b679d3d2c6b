//! The store members that `xebec jepsen` starts. Xebec and etcd take the same flags.

use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use etcd_client::Client as Etcd;
use futures::future::join_all;
use network::{Links, Namespace};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::client::{Shared, attempt, connect};
use super::proxy::{Conditions, forward};
use super::watchers::leads;
use crate::nemesis::process::Clocks;
use crate::nemesis::{Link, RESTART_WAIT, Target};
use crate::recorder::wait_until;

const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;

#[derive(Default)]
struct Process {
    child: Option<Child>,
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
}

/// A cluster of store members. Torn down on drop.
pub(super) struct Members {
    binary: PathBuf,
    is_etcd: bool,
    namespaces: Vec<Namespace>,
    processes: Mutex<Vec<Process>>,
    conditions: watch::Sender<Conditions>,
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
    pub(super) async fn start(
        binary: &Path,
        is_etcd: bool,
        count: usize,
        skews_clocks: bool,
    ) -> Result<Members> {
        let dir = tempfile::Builder::new().prefix("xebec-jepsen-").tempdir()?;
        let mut members = Members {
            binary: binary.to_owned(),
            is_etcd,
            namespaces: Vec::new(),
            processes: Mutex::new((0..count).map(|_| Process::default()).collect()),
            conditions: watch::Sender::new(Conditions::default()),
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
            let target = |port| (namespace.clone(), address(to, port));
            members.proxies.spawn(forward(
                listener,
                target(CLIENT_PORT),
                None,
                members.conditions.subscribe(),
            ));
            for from in (0..count).filter(|from| *from != to) {
                let listener = members.namespaces[from].listen(address(to, PEER_PORT)).await?;
                members.proxies.spawn(forward(
                    listener,
                    target(PEER_PORT),
                    Some((from, to)),
                    members.conditions.subscribe(),
                ));
            }
        }
        (0..count).try_for_each(|member| members.spawn(member))?;
        let is_ready = wait_until(RESTART_WAIT, async || members.all_serve().await).await;
        ensure!(is_ready, "the members did not start; the log of m1 ends with:\n{}", members.log_tail(0));
        members.processes.lock().iter_mut().for_each(|process| process.starts = 0);
        Ok(members)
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
        let mut command = Command::new(&self.binary);
        command
            .args((!self.is_etcd).then_some("store"))
            .args(["--name", &name(member), "--snapshot-count", "100", "--initial-cluster", &all.join(",")])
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
        process.child = Some(child.with_context(|| format!("failed to start {}", self.binary.display()))?);
        process.starts += 1;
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
        if is_wiped {
            if self.replace(member).await.is_none() {
                return Ok(());
            }
            self.processes.lock()[member] = Process { has_rejoined: true, ..Process::default() };
        } else if starts >= 3 {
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

    fn names(&self) -> Vec<String> {
        (0..self.namespaces.len()).map(name).collect()
    }

    fn pid(&self, member: usize) -> Result<Pid> {
        let id = self.processes.lock()[member].child.as_ref().map(Child::id);
        Ok(Pid::from_raw(id.with_context(|| format!("{} is not running", name(member)))?.cast_signed()))
    }

    fn wal_dir(&self, member: usize) -> Result<PathBuf> {
        Ok(self.data_dir(member).join(if self.is_etcd { "member/wal" } else { "log" }))
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.clocks.as_ref()
    }

    async fn partition(&self, links: &[Link]) -> Result<()> {
        self.conditions.send_modify(|conditions| conditions.blocked = links.to_vec());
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

    fn delay(&self, delay: Duration) -> Result<()> {
        self.conditions.send_modify(|conditions| conditions.delay = delay);
        Ok(())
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
                self.processes.lock().iter_mut().for_each(|process| process.starts = 0);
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
