//! The faults and procedures of drills, in terms of a simulated [`Cluster`].

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use cluster::bootstrap::multi_host::data_dir;
use cluster::status::assess_dir;
use cluster::status::verdict::Verdict;
use drill::nemesis::separate;
use drill::place::{DiskFailure, Hosts, Nodes, Processes, Repair, Signal};
use http::{Method, Uri};
use nix::errno::Errno;
use rand::rngs::StdRng;
use rest::{Api, Direct};
use serde_json::Value;
use testbed::Link;
use testbed::peer_links::PeerLinks;

use crate::cluster::{Cluster, run_on};
use crate::node::Stop;
use crate::world::disk::DiskFault;
use crate::world::{Process, net};

const SLOW_SYNC: Duration = Duration::from_millis(200);
/// Computing takes no virtual time, so this only has to cover the controllers' short timers.
const IDLE_TIME: Duration = Duration::from_millis(150);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct SimulatedNodes {
    cluster: Rc<Cluster>,
    /// The file of the last backup.
    backup: RefCell<Vec<u8>>,
    disconnected: RefCell<BTreeSet<usize>>,
}

impl SimulatedNodes {
    pub(super) fn new(cluster: Rc<Cluster>) -> SimulatedNodes {
        SimulatedNodes { cluster, backup: RefCell::default(), disconnected: RefCell::default() }
    }

    fn controllers(&self, master: usize) -> Result<Process> {
        self.cluster.node(master).controllers().context("the master has no controller process")
    }
}

#[async_trait(?Send)]
impl Processes for SimulatedNodes {
    async fn pause(&self, node: usize) -> Result<()> {
        let node = self.cluster.node(node);
        node.process().with_context(|| format!("{} is not running", node.name))?.pause();
        Ok(())
    }

    fn resume(&self, node: usize) -> Result<()> {
        if let Some(process) = self.cluster.node(node).process() {
            process.resume();
        }
        Ok(())
    }

    async fn break_disk(&self, master: usize, failure: DiskFailure) -> Result<Repair> {
        let disk = self.cluster.node(master).host.disk();
        let fault = match failure {
            DiskFailure::Slow => DiskFault::Slow(SLOW_SYNC),
            DiskFailure::Full => DiskFault::SyncFails(Errno::ENOSPC),
            DiskFailure::Error => DiskFault::SyncFails(Errno::EIO),
        };
        disk.add_fault(fault);
        Ok(Box::pin(async move { disk.remove_fault(fault) }))
    }

    fn corrupt_log(&self, master: usize, random: &mut StdRng) -> Result<String> {
        testbed::disk::flip_bit(&data_dir(self.cluster.node(master).host.dir()).join("log"), random)
    }

    fn shift_clock(&self, master: usize, seconds: i64) -> Result<()> {
        self.cluster.node(master).host.shift_wall_clock(seconds);
        Ok(())
    }
}

#[async_trait(?Send)]
impl Nodes for SimulatedNodes {
    fn names(&self) -> Vec<String> {
        self.cluster.nodes().iter().map(|node| node.name.clone()).collect()
    }

    fn urls(&self) -> Result<Vec<Uri>> {
        self.cluster.urls().iter().map(|url| Ok(url.parse()?)).collect()
    }

    fn virtual_ip(&self) -> Result<Ipv4Addr> {
        Ok(net::VIRTUAL_IP)
    }

    fn pem(&self, name: &str) -> Result<String> {
        self.cluster.pem(name)
    }

    async fn stop(&self, node: usize, signal: Signal) -> Result<()> {
        let how = if signal == Signal::SIGTERM { Stop::Terminate } else { Stop::Kill };
        self.cluster.node(node).stop(how).await;
        Ok(())
    }

    fn release(&self, node: usize) {
        self.cluster.node(node).start();
    }

    fn kill_host(&self, node: usize) -> Result<()> {
        self.cluster.node(node).power_off()
    }

    async fn wipe(&self, master: usize) -> Result<()> {
        self.cluster.wipe(&self.cluster.node(master)).await
    }

    async fn pause_controllers(&self, master: usize) -> Result<()> {
        self.controllers(master)?.pause();
        Ok(())
    }

    fn resume_controllers(&self, master: usize) -> Result<()> {
        self.controllers(master)?.resume();
        Ok(())
    }

    async fn await_idle_controllers(&self, _master: usize) -> Result<()> {
        tokio::time::sleep(IDLE_TIME).await;
        Ok(())
    }

    fn partition(&self, links: &[Link]) -> Result<()> {
        net::partition(links);
        Ok(())
    }

    fn links(&self) -> Result<&PeerLinks> {
        Ok(net::links())
    }

    async fn save_backup(&self) -> Result<()> {
        Hosts::save_backup(self, 0).await
    }

    async fn restore_backup(&self) -> Result<()> {
        let masters = self.cluster.masters();
        for master in &masters {
            master.stop(Stop::Terminate).await;
        }
        // The other masters are erased before they start again, so they are lost for good.
        let lost = masters[1..].iter().map(|master| master.name.clone()).collect();
        self.cluster.restore_backup(&masters[0], self.backup.take(), lost).await?;
        masters[0].start();
        self.cluster.rebuild_around(&masters[0]).await
    }
}

#[async_trait(?Send)]
impl Hosts for SimulatedNodes {
    fn start(&mut self, host: usize) -> Result<()> {
        self.cluster.node(host).start();
        Ok(())
    }

    async fn stop(&mut self, host: usize, signal: Signal) -> Result<()> {
        Nodes::stop(self, host, signal).await
    }

    async fn set_connected(&self, host: usize, is_connected: bool) -> Result<()> {
        let mut disconnected = self.disconnected.borrow_mut();
        if is_connected {
            disconnected.remove(&host);
        } else {
            disconnected.insert(host);
        }
        let links = disconnected.iter().flat_map(|host| separate(self.cluster.config.masters, &[*host]));
        self.partition(&Vec::from_iter(links))
    }

    async fn save_backup(&self, host: usize) -> Result<()> {
        self.backup.replace(self.cluster.save_backup(&self.cluster.node(host)).await?);
        Ok(())
    }

    async fn restore_backup(&self, host: usize) -> Result<()> {
        self.cluster.restore_backup(&self.cluster.node(host), self.backup.take(), Vec::new()).await
    }

    async fn status(&self, host: usize) -> Result<(bool, String)> {
        let host = &self.cluster.node(host).host;
        let status = run_on(host, assess_dir(host.dir())).await?;
        Ok((status.verdict == Verdict::Healthy, status.reasons.join("; ")))
    }

    async fn has_virtual_ip(&self, host: usize) -> Result<bool> {
        Ok(net::virtual_ip_holders().iter().any(|holder| holder.index() == host))
    }

    async fn request(&self, host: usize, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let api = Api::direct(&self.cluster.urls()[host], &self.cluster.tls()?, Direct::default())?;
        let reply = api.request(method, path, body, REQUEST_TIMEOUT).await?;
        ensure!(reply.status.is_success(), "{}", reply.text());
        Ok(serde_json::from_slice(&reply.body)?)
    }

    async fn last_words(&self, host: usize) -> String {
        match self.status(host).await {
            Ok((_, reasons)) => reasons,
            Err(error) => format!("{error:#}"),
        }
    }
}
