//! The nodes of an `xebec up` cluster, whose supervisor restarts them.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use async_trait::async_trait;
use http::Uri;
use nix::unistd::Pid;
use testbed::clock::Clocks;
use testbed::local_cluster::LocalCluster;
use testbed::peer_links::PeerLinks;
use testbed::up::Up;
use testbed::{Link, process, wait_until};
use tokio::task::JoinSet;

use super::images;
use super::processes::LocalProcesses;
use crate::nemesis::Nemesis;
use crate::options::Options;
use crate::place::{Nodes, Processes, Signal};

const IDLE_WAIT: Duration = Duration::from_secs(20);

pub(crate) struct LocalNodes {
    pub(crate) cluster: LocalCluster,
    /// The time after which the kernel ends each further partition.
    pub(crate) partition_limit: Cell<Option<Duration>>,
    clocks: Option<Clocks>,
    /// The locks that keep stopped nodes down. They are dropped before `temporary`, whose supervisor would wait for them.
    holds: RefCell<BTreeMap<usize, File>>,
    /// Tears the cluster down, if it exists for this drill only.
    temporary: Option<Up>,
    /// The proxy between the masters and its tasks, if a fault of the drill needs it.
    proxy: Option<(PeerLinks, JoinSet<()>)>,
}

impl LocalNodes {
    /// Takes a running cluster, which outlives the result.
    pub(crate) fn of(cluster: LocalCluster) -> LocalNodes {
        LocalNodes {
            cluster,
            partition_limit: Cell::default(),
            clocks: None,
            holds: RefCell::default(),
            temporary: None,
            proxy: None,
        }
    }

    /// Starts masters and workers, each in its own network namespace.
    pub(super) async fn up(options: &Options) -> Result<LocalNodes> {
        let drill = &options.drill;
        let mut up = Up::temporary(&options.binary, "xebec-drill-")?;
        let mut clocks = None;
        if drill.uses(|nemesis| nemesis == Nemesis::Clock) {
            up.env = clocks.insert(Clocks::build(&up.dir().with_file_name(""))?).env();
        }
        images::provide(drill, up.dir())?;
        let masters = format!("--masters={}", drill.masters());
        let workers = format!("--workers={}", drill.workers());
        let grace = drill.node_monitor_grace_period();
        let grace = grace.map(|time| format!("--node-monitor-grace-period={}ms", time.as_millis()));
        let mut args = vec!["up", &masters, &workers, "--isolate-masters", "--detach"];
        args.extend(grace.as_deref());
        up.run(&args).await?;
        let cluster = LocalCluster::open(up.dir())?;
        let mut proxy = None;
        if drill.stalls_links() {
            let links = PeerLinks::default();
            let tasks = cluster.redirect_peers(&links).await?;
            proxy = Some((links, tasks));
        }
        Ok(LocalNodes { clocks, temporary: Some(up), proxy, ..LocalNodes::of(cluster) })
    }

    fn controllers(&self, master: usize) -> Result<Pid> {
        process::children(self.pid(master)?).pop().context("the master has no controller process")
    }

    async fn xebec(&self, args: &[&str]) -> Result<()> {
        self.temporary.as_ref().context("this drill needs a temporary cluster")?.run(args).await?;
        Ok(())
    }

    fn backup_file(&self) -> String {
        self.cluster.dir.with_file_name("backup").display().to_string()
    }
}

impl LocalProcesses for LocalNodes {
    fn pid(&self, member: usize) -> Result<Pid> {
        self.cluster.pid(member)
    }

    fn wal_dir(&self, member: usize) -> Result<PathBuf> {
        Ok(self.cluster.node_dir(member).join("data/log"))
    }

    fn clocks(&self) -> Option<&Clocks> {
        self.clocks.as_ref()
    }
}

#[async_trait(?Send)]
impl Nodes for LocalNodes {
    fn names(&self) -> Vec<String> {
        self.cluster.names()
    }

    fn urls(&self) -> Result<Vec<Uri>> {
        (0..self.cluster.masters).map(|master| self.cluster.url(master)).collect()
    }

    fn virtual_ip(&self) -> Result<Ipv4Addr> {
        Ok(self.cluster.virtual_ip.parse()?)
    }

    fn pem(&self, name: &str) -> Result<String> {
        self.cluster.pem(name)
    }

    async fn stop(&self, node: usize, signal: Signal) -> Result<()> {
        let pid = self.pid(node)?;
        self.holds.borrow_mut().insert(node, self.cluster.hold(node)?);
        process::end(pid, signal).await
    }

    fn release(&self, node: usize) {
        self.holds.borrow_mut().remove(&node);
    }

    fn kill_host(&self, node: usize) -> Result<()> {
        self.cluster.kill_host(node)
    }

    async fn wipe(&self, master: usize) -> Result<()> {
        self.pause(master).await?;
        fs::remove_dir_all(self.cluster.node_dir(master).join("data"))?;
        self.stop(master, Signal::SIGKILL).await
    }

    async fn pause_controllers(&self, master: usize) -> Result<()> {
        process::pause(self.controllers(master)?).await
    }

    fn resume_controllers(&self, master: usize) -> Result<()> {
        process::signal(self.controllers(master)?, Signal::SIGCONT)
    }

    async fn await_idle_controllers(&self, master: usize) -> Result<()> {
        let controllers = self.controllers(master)?;
        let mut idle_polls = 0;
        wait_until(IDLE_WAIT, async || {
            idle_polls = if process::is_in_state(controllers, &['S']) { idle_polls + 1 } else { 0 };
            idle_polls > 3
        })
        .await;
        Ok(())
    }

    fn partition(&self, links: &[Link]) -> Result<()> {
        self.cluster.partition(links, self.partition_limit.get())
    }

    fn links(&self) -> Result<&PeerLinks> {
        let (links, _) = self.proxy.as_ref().context("this cluster has no proxy between its masters")?;
        Ok(links)
    }

    async fn save_backup(&self) -> Result<()> {
        self.xebec(&["snapshot", "save", &self.backup_file()]).await
    }

    async fn restore_backup(&self) -> Result<()> {
        self.xebec(&["down"]).await?;
        self.xebec(&["snapshot", "restore", &self.backup_file()]).await?;
        self.xebec(&["up", "--detach"]).await
    }
}
